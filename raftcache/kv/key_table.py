"""The keys of one shard: the only place that reads and writes their records.

Rules of this file:
- `write` is the one way to change a key. Whatever depends on every change hangs there: the state hash, the fingerprints
  that prove absence, and the list of changes for subscribers (`changes.py`);
- no stored record is overwritten unverified: its hash leaves the state hash, and must be the one that went in.

Invariant: `revision` rises by 1 with each write, and once for all writes of one transaction.
"""

from collections.abc import Sequence

from xxhash import xxh3_64_digest

from raftcache.ids import Revision, Slot
from raftcache.kv.changes import Change
from raftcache.kv.fingerprints import Fingerprints
from raftcache.kv.layout import (
    DEFAULT_NAMESPACE,
    DEFAULT_PREFIX,
    HASH_BYTES,
    RECORD_BYTES_MIN,
    RECORD_HEAD,
    RECORD_VERSION,
    damaged,
    data_prefix,
    decode_record,
)
from raftcache.kv.memtable import Memtable
from raftcache.kv.results import KeyEntry
from raftcache.kv.slots import SLOT_COUNT, slot_of
from raftcache.kv.state_hash import PAGE_SLOTS, StateHash

_ALL_SLOTS = b"\1" * SLOT_COUNT


class KeyTable:
    """See the module."""

    def __init__(self, records: Memtable, hashes: StateHash, revision: Revision) -> None:
        self.records = records
        self.hashes = hashes
        self.fingerprints = Fingerprints(records)
        self.revision = revision
        """Of the last write."""
        self.owned = _ALL_SLOTS
        """One byte per slot: 1 where the shard owns it. Only the default namespace is divided into slots."""
        self.has_foreign = False
        """Whether there are records in slots that the shard does not own, which scans must skip."""
        self.changes: list[Change] | None = None
        """Those of the entry that is being applied; None while nobody wants them."""

    def own(self, ranges: Sequence[tuple[Slot, Slot]]) -> None:
        """From here on the shard owns the slots `[lo, hi)` of each range."""
        owned = bytearray(SLOT_COUNT)
        for lo, hi in ranges:
            owned[lo:hi] = b"\1" * (hi - lo)
        self.owned = bytes(owned)
        self.has_foreign = any(not owned[slot] for slot in self.hashes.counts())

    def get(self, key: bytes, namespace: int = DEFAULT_NAMESPACE) -> KeyEntry | None:
        """The key as stored. Raises: `Corruption`, also where the records hide a key; `UnsupportedVersion`."""
        record_key = (DEFAULT_PREFIX if namespace == DEFAULT_NAMESPACE else data_prefix(namespace)) + key
        record = self.records.get(record_key)
        if record is None:
            self.fingerprints.check_absent(record_key)
            return None
        return decode_record(record_key, record)

    def write(
        self,
        keys: Sequence[bytes],
        values: Sequence[bytes | None],
        namespace: int = DEFAULT_NAMESPACE,
        *,
        together: bool = False,
        slots: Sequence[Slot] | None = None,
    ) -> list[int]:
        """Write `values` under `keys`, in order; None removes the key, which must be there.

        Each write has a revision of its own, or all have one `together`. `slots` are those of the keys, if they are known. Returns the positions of keys in slots that the
        shard does not own; they are not written. Raises: as `get`.

        Everything is inlined, because a node spends most of its CPU time here.
        """
        records, changes, active = self.records, self.changes, self.records.active
        digest, pack, unpack, number = xxh3_64_digest, RECORD_HEAD.pack, RECORD_HEAD.unpack_from, int.from_bytes
        prefix, owned = DEFAULT_PREFIX, self.owned
        if namespace != DEFAULT_NAMESPACE:
            prefix, owned = data_prefix(namespace), _ALL_SLOTS
        revision = self.revision + 1 if together else self.revision
        grown = 0
        refused: list[int] = []
        for position, key in enumerate(keys):
            slot = slot_of(key) if slots is None else slots[position]
            if not owned[slot]:
                refused.append(position)
                continue
            if not together:
                revision += 1
            record_key = prefix + key
            seed = len(record_key)
            value = values[position]
            old = active.get(record_key)
            if old is None:
                old = records.below(record_key)
                if old is None:
                    self.fingerprints.add(record_key)
                elif digest(record_key + old[:-HASH_BYTES], seed) != old[-HASH_BYTES:] or len(old) < RECORD_BYTES_MIN:
                    raise damaged(record_key, old)
                records.admit(record_key)
            else:
                grown -= len(old)
            page, at = self.hashes.touch(slot // PAGE_SLOTS), slot % PAGE_SLOTS
            if old is None:
                assert value is not None, f"{key[:80]!r} is removed, and was not there"
                page.counts[at] += 1
                total = page.sums[at]
                head = pack(RECORD_VERSION, 0, revision, revision, 1)
            else:
                version, flags, created, _, writes = unpack(old)
                if version != RECORD_VERSION or flags:
                    decode_record(record_key, old)  # Raises for a newer release's record.
                total = page.sums[at] - number(old[-HASH_BYTES:])
                head = pack(RECORD_VERSION, 0, created, revision, writes + 1)
            if value is None:
                self.fingerprints.remove(record_key)
                page.counts[at] -= 1
                active[record_key] = None
                records.removed += 1
                page.sums[at] = total
            else:
                body = head + value
                sealed = digest(record_key + body, seed)
                record = body + sealed
                active[record_key] = record
                grown += len(record)
                page.sums[at] = total + number(sealed)
            if changes is not None:
                replaced = 0 if old is None else RECORD_HEAD.unpack_from(old)[3]
                changes.append(Change(namespace, key, replaced, revision, value))  # type: ignore[arg-type]
        records.active_bytes += grown
        self.revision = revision  # type: ignore[assignment] # a call of `Revision` costs as much as the digest
        return refused
