"""The write set of one command: its buffered writes, laid over the shard's keys.

Rules of this file:
- Nothing is written before `commit`, and there only once the command can no longer be refused. So a refused command
  changes nothing.
- A command sees its own writes, sees no expired key, and reads no record twice.
- A command is refused as soon as the values that it reads and writes exceed a constant. All replicas refuse it alike.
"""

from dataclasses import replace

from raftcache.errors import BatchTooLarge
from raftcache.model.ids import Revision
from raftcache.statemachine.model.collection_records import PAGES, id_of_root, page_prefix
from raftcache.statemachine.model.lease_records import LeasedKey
from raftcache.statemachine.model.limits import COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.model.requester import Requester
from raftcache.statemachine.model.results import KeyEntry
from raftcache.statemachine.model.slots import slot_in
from raftcache.statemachine.model.splices import apply_splices
from raftcache.statemachine.model.ttl import EXPIRY_MS_MAX, FOREVER, Lifetime, TtlKind, lifetime_after_use
from raftcache.statemachine.tables import leases
from raftcache.statemachine.tables.changes import ChangeKind
from raftcache.statemachine.tables.eviction import count_use
from raftcache.statemachine.tables.keys import KeyTable
from raftcache.statemachine.tables.pages import DELETED_AT_ONCE_MAX, PageDeleter


class WriteSet:
    """One command's view of one namespace. It buffers the writes, and `commit` applies them at one revision."""

    def __init__(self, keys: KeyTable, namespace: int, value_bytes_max: int = COMMAND_VALUE_BYTES_CEILING) -> None:
        self._keys = keys
        self._namespace = namespace
        self.revision = Revision(keys.revision + 1)
        """The revision that the command's writes get, if there are any: the shard's revision plus 1."""
        self.writes: dict[bytes, bytes | None] = {}
        """The new value of each written key, in the order of the operations. None means that the key is deleted."""
        self.collections: set[bytes] | None = None
        """The keys in `writes` whose new values are the roots of collections, or None if there are none."""
        self.unversioned: set[bytes] | None = None
        """The keys in `collections` that only lose expired fields, or None if there are none."""
        self.touches = False
        """Whether the command sets or removes the TTL of a key. It then takes a revision, so that watches can report it."""
        self._touched_keys: set[bytes] | None = None
        self._notes: dict[bytes, bytes] | None = None
        self._pages: list[tuple[bytes, bytes]] = []
        """The key and the new content of each page of a collection that is written."""
        self._freed: list[tuple[bytes, list[int]]] = []
        """The `page_prefix` of each collection that frees pages, with their ascending numbers."""
        self.lifetimes: dict[bytes, Lifetime] = {}
        """The new lifetime of each key that is written, or that only gets another TTL."""
        self._stored: dict[bytes, KeyEntry | None] = {}
        """The stored entry of each key that the command has read; None if the key is absent or expired."""
        self._value_bytes = 0
        """Bytes of the values that were read, and of those that are to be written."""
        self._value_bytes_max = value_bytes_max
        self._fence: tuple[bytes, bytes] | None = None
        """The key and value of the record in which `commit` saves the command's fencing token, if any."""

    @property
    def revision_after(self) -> Revision:
        """The shard's revision after `commit`: one more than before if the command writes or touches any key."""
        return self.revision if self.writes or self.touches else Revision(self.revision - 1)

    def get(self, key: bytes) -> KeyEntry | None:
        """Returns the key's entry with this command's earlier writes applied, or None if the key is absent or expired.

        Raises: `BatchTooLarge` if the values that the command has read and written exceed the limit.
        """
        if key in self._stored:
            entry = self._stored[key]
        else:
            entry = self._keys.stored(key, self._namespace)
            if entry is not None:
                self._count_value_bytes(entry.value)  # An expired value was read too.
                entry = self._keys.if_alive(entry)
            self._stored[key] = entry
        lifetime = self.lifetimes.get(key)
        if lifetime is None:
            return entry
        if key not in self.writes:
            assert entry is not None, f"{key[:80]!r} got a lifetime, and is absent"
            entry = replace(entry, ttl_ms=0)
        elif (value := self.writes[key]) is None:
            return None
        elif entry is None:
            entry = KeyEntry(key, value, 1, self.revision, self.revision)
        else:
            entry = KeyEntry(key, value, entry.version + 1, entry.create_revision, self.revision)
        entry.lease, entry.expiry_ms, entry.sliding_ms = lifetime.lease, lifetime.expiry_ms, lifetime.sliding_ms
        entry.unix_ms = lifetime.unix_ms
        return self._keys.if_alive(entry)

    def key_set_tag(self) -> bytes:
        """Returns a tag that changes whenever the pinned namespace gains or loses a key. It ignores the buffered
        writes. See `NamespaceTable.key_set_tag_of`.
        """
        return self._keys.namespaces.key_set_tag_of(self._namespace)

    def lifetime(self, ttl_ms: int, kind: TtlKind, entry: KeyEntry | None) -> Lifetime:
        """Converts a write's TTL to an expiry in shard time. `TtlKind.KEEP` takes it from the current `entry`."""
        now_ms = self._keys.clock.time_ms
        if kind is TtlKind.KEEP and entry is not None:
            return lifetime_after_use(entry, now_ms)
        if kind is TtlKind.FIXED or kind is TtlKind.KEEP:
            return self._keys.fixed_lifetime(ttl_ms, self._namespace)
        if kind is TtlKind.SLIDING:
            return Lifetime(now_ms + ttl_ms, ttl_ms)
        if kind is TtlKind.UNTIL or kind is TtlKind.EXACT:
            expiry_ms = max(1, now_ms + ttl_ms - self._keys.clock.time_of_day_ms)
            return (
                Lifetime(expiry_ms) if kind is TtlKind.UNTIL else Lifetime(min(expiry_ms, EXPIRY_MS_MAX), 0, 0, ttl_ms)
            )
        return FOREVER

    def leased_lifetime(self, ttl_ms: int, kind: TtlKind, entry: KeyEntry | None, lease: int) -> Lifetime:
        """Like `lifetime`, for a key that is attached to `lease` unless that is 0. Such a key gets no default TTL."""
        own = self.lifetime(ttl_ms, kind, entry)
        if not lease:
            return own
        if not ttl_ms and (kind is TtlKind.FIXED or (kind is TtlKind.KEEP and entry is None)):
            return Lifetime(0, 0, lease)
        return Lifetime(own.expiry_ms, own.sliding_ms, lease, own.unix_ms)

    def require_lease(self, lease: int, requester: Requester) -> None:
        """Raises `LeaseExpired` if `lease` is not 0, and is gone or belongs to another user than `requester`."""
        if lease:
            leases.require_usable(self._keys, lease, requester)

    def check_fence(self, key: bytes, name: bytes, token: int) -> None:
        """Checks the fencing `token` of the lock `name` against the highest one that the slot of `key` has seen.

        The commit stores the token as the new highest one.

        Raises: `Fenced` if the slot has seen a higher token.
        """
        self._fence = leases.check_fence(self._keys, slot_in(self._namespace, key), self._namespace, name, token)

    def put(self, key: bytes, value: bytes | None, lifetime: Lifetime = FOREVER) -> None:
        """Records a write of `key` for the commit. A `value` of None deletes the key, which must exist.

        Raises: `BatchTooLarge` if the values that the command has read and written exceed the limit.
        """
        assert key not in self.writes, f"a command writes {key[:80]!r} twice"
        self._count_value_bytes(value or b"")
        self.writes[key] = value
        self.lifetimes[key] = lifetime

    def annotate(self, key: bytes, note: bytes) -> None:
        """Gives the change of `key` a `Change.note`."""
        if self._notes is None:
            self._notes = {}
        self._notes[key] = note

    def annotate_all(self, notes: dict[bytes, bytes]) -> None:
        """Sets the notes of all keys. One that has no change counts as created and deleted, which takes a revision."""
        self._notes = notes
        self.touches = self.touches or not notes.keys() <= self.lifetimes.keys()

    def put_collection(self, key: bytes, root: bytes, lifetime: Lifetime, freed: list[int]) -> None:
        """Buffers a write that makes `key` hold the collection with the encoded `root`, which no longer uses the pages
        with the ascending numbers `freed`. The command must not read the key afterwards. It raises as `put` does.
        """
        self.put(key, root, lifetime)
        self.collections = self.collections or set()
        self.collections.add(key)
        if freed:
            self._freed.append((page_prefix(slot_in(self._namespace, key), id_of_root(root)), freed))

    def splice_page(self, key: bytes, splices: bytes) -> None:
        """Buffers a change of the page under `key`. Raises: as `put` does; `InvalidRequest` if `splices` do not fit."""
        stored = self._keys.stored(key, PAGES)
        old = b"" if stored is None else stored.value
        new = apply_splices(old, splices)
        self._count_value_bytes(old if len(old) > len(new) else new)
        self._pages.append((key, new))

    def set_lifetime(self, key: bytes, lifetime: Lifetime) -> None:
        """Records a new TTL or lease for an existing key, without changing its version or revisions.

        Raises: `BatchTooLarge` if the values that the command has read and written exceed the limit.
        """
        entry = self._stored.get(key)
        if entry is not None and key not in self.lifetimes:
            self._count_value_bytes(entry.value)  # Its record is written anew.
        self.lifetimes[key] = lifetime

    def touch(self, key: bytes) -> None:
        """Marks the new lifetime of `key` as a client's change, as opposed to a renewal."""
        self._touched_keys = self._touched_keys or set()
        self._touched_keys.add(key)
        self.touches = True

    def _count_value_bytes(self, value: bytes) -> None:
        self._value_bytes += len(value)
        if self._value_bytes > self._value_bytes_max:
            raise BatchTooLarge(
                f"the old and new values of the transaction's keys exceed {self._value_bytes_max} bytes in total: "
                "split the transaction. Nothing was changed"
            )

    def commit(self) -> None:
        """Applies the writes at one revision. Raises: `InvalidRequest`, without effect, if a key's lease is full."""
        self._check_leases()
        writes, lifetimes = self.writes, self.lifetimes
        self._keys.notes = self._notes
        if self._keys.indexes.eviction_policies:
            for key, entry in self._stored.items():
                if entry is not None and key not in lifetimes:
                    count_use(self._keys, entry, self._namespace, in_log=True)
        if writes:
            each = [lifetimes[key] for key in writes]
            self._keys.write(
                list(writes),
                list(writes.values()),
                self._namespace,
                together=True,
                lifetimes=each,
                collections=self.collections,
                unversioned=self.unversioned,
            )
        elif self.touches:
            self._keys.next_revision()
        self._write_pages()
        self._write_lifetimes()
        if self._notes is not None and self.touches:
            for key in self._notes:
                if key not in lifetimes:  # The command has created and deleted this key.
                    self._keys.report(ChangeKind.TOUCHED, self._namespace, key, None, None)
        self._keys.notes = None
        if self._fence is not None:
            leases.store_fence(self._keys, *self._fence)

    def _write_pages(self) -> None:
        """Stores the changed pages of collections, and deletes the pages that they no longer use."""
        for key, page in self._pages:
            self._keys.put_record(key, PAGES, page)
        if self._freed:
            deleter = PageDeleter(self._keys, DELETED_AT_ONCE_MAX)
            for prefix, numbers in self._freed:
                deleter.free(prefix, numbers)

    def _write_lifetimes(self) -> None:
        """Rewrites the records of the keys that keep their values, and only get another TTL or lease."""
        for key, lifetime in self.lifetimes.items():
            if key not in self.writes:
                is_touched = self._touched_keys is not None and key in self._touched_keys
                kind = ChangeKind.TOUCHED if is_touched else ChangeKind.TTL_CHANGED
                self._keys.set_lifetime(key, self._namespace, lifetime, kind)

    def _check_leases(self) -> None:
        """Checks that each lease that gains keys can hold them. Raises: `InvalidRequest`."""
        joining: dict[int, list[LeasedKey]] = {}
        for key, lifetime in self.lifetimes.items():
            if lifetime.lease and ((entry := self._stored.get(key)) is None or entry.lease != lifetime.lease):
                joining.setdefault(lifetime.lease, []).append((self._namespace, key))
        for lease, keys in joining.items():
            leases.check_capacity(self._keys, lease, keys)
