"""`--verify` of `raftcache import` and `export`: compares a Redis with the cluster, and changes neither.

Both sides are read by the same commands, and each key is reduced to a digest, so a collection may have any size. A key that
seems to differ is read again for a few seconds, because a writer may have changed it between the two reads, or a follower
may not have applied the change yet.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain, islice
from typing import Any

from raftcache.client.sync_client import Client
from raftcache.clock import SystemClock
from raftcache.errors import InvalidRequest
from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.keys.collection_reader import (
    UnreadableKey,
    read_parts,
    read_small,
)
from raftcache.migration.keys.namespace_commands import Command, ErrorReply, NamespaceCommands, RunCommands
from raftcache.migration.libraries import LIST_LIBRARIES, code_by_name, hidden_libraries
from raftcache.migration.markers import HELD_DEADLINE_MS, MARKER_PREFIX
from raftcache.migration.remote import RemoteRedis, reject_raftcache, reject_same_cluster
from raftcache.migration.report import LOSSES_SHOWN, PROGRESS_EVERY_NS
from raftcache.rdb.hyperloglog import registers_of
from raftcache.rdb.parts import COLLECTION_TYPES, CollectionPart, StreamMetadata
from raftcache.toolkit import signals
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import bytes_document, note, plural, printable, show

PAGE_KEYS = 160
"""How many keys are read together. Each takes three of the 512 commands that a call to the cluster may have."""
SHORT_STRING_BYTES_MAX = 64 << 10
"""A longer string is read in ranges, so that a page needs little memory."""
TOLERANCE_MS = 1000
"""By how much two deadlines may differ. A plain import copies TTLs as durations, which start a little later."""
RECHECK_PAUSES_SECONDS = (0.2, 0.5, 1.0, 2.0)
DIFFERENCES_MAX = 1000
"""The comparison ends after about this many keys that differ."""
SAMPLE_PAGES = 2
"""How many pages of each side's keys a sample takes from each database."""
_DAY_MS = 86_400_000

_clock = SystemClock()


@dataclass(slots=True)
class KeyFingerprint:
    """What is compared of a key."""

    type: str
    """The reply of TYPE, which is `none` if the key is absent."""
    deadline_ms: tuple[int, int] | None = None
    """The earliest and the latest time at which the key may expire, by this machine's clock, or None if it has no TTL."""
    digest: int = 0
    expiring_fields: dict[int, int] = field(default_factory=dict)
    """The deadline of each hash field that has one, by the digest of its name and value. `digest` leaves these fields out,
    because they may expire between the reads of the two sides.
    """
    groups_digest: int = 0
    pending_digest: int = 0
    error: str = ""
    """Why the key cannot be read."""
    is_unread: bool = False
    """Whether the value is too large for a sample, so that only the key's type and TTL are known."""


@dataclass(frozen=True, slots=True)
class Difference:
    """A key or a function library that is not the same on both sides. For a library, `database` is None."""

    database: int | None
    name: bytes
    reason: str

    def __str__(self) -> str:
        subject = "the library" if self.database is None else f"database {self.database}: the key"
        return f"{subject} {printable(self.name[:200])} {self.reason}"


def verify_redis(remote: RemoteRedis, target: Target, output: str, *, command: str) -> None:
    """Compares `remote` with the cluster `target`, and prints the result. `command` is `import` or `export`.

    Raises: `CliError` unless they are equal.
    """
    with translate_errors(writes=False), AdminClient(target) as admin:
        info = remote.info()
        if command == "import":
            reject_raftcache(info)
        elif "raftcache_version" in info:
            reject_same_cluster(info, NamespaceCommands(admin, "").info())
        if remote.is_cluster_node(info):
            raise CliError(
                "this is a node of a Redis Cluster, which --verify cannot compare", code=ExitCode.PRECONDITION
            )
        run = Verification(remote, admin, target, DatabaseMapping.of(target, remote.database))
        run.run()
    differing, changing = run.differing, run.changing
    lines = [*map(str, differing + changing), f"compared {plural(run.keys, 'key')}"]
    lines[-1] += "" if differing or changing else f": raftcache has the same data as {run.other_name}"
    document = {"keys": str(run.keys), "differing": _documents(differing), "changing": _documents(changing)}
    show(output, f"{command}-verify", document, "\n".join(lines))
    if run.held_deadlines:
        note("an import with --follow is running; keys that expire soon get their real TTLs only when it finishes")
    if differing:
        more = " or more" * (len(differing) >= DIFFERENCES_MAX)
        raise CliError(f"found {plural(len(differing), 'difference')}{more}")
    if changing:
        hint = "no other key differs; stop the writers to compare these too"
        raise CliError(f"{plural(len(changing), 'key')} kept changing, and could not be compared", hint=hint)


def _documents(differences: list[Difference]) -> list[dict[str, object]]:
    return [
        {"database": each.database, "name": bytes_document(each.name), "reason": each.reason} for each in differences
    ]


class _DatabaseReader:
    """Reads the keys of one database on one side. It is a `CollectionSource`."""

    def __init__(self, run: RunCommands, before_read: Callable[[], None], *, is_sample: bool) -> None:
        """With `is_sample`, it reads no value that takes several commands."""
        self._is_sample = is_sample
        self._run = run
        self._before_read = before_read

    def read(self, commands: list[Command]) -> list[Any]:
        self._before_read()
        try:
            return self._run(commands) if commands else []
        except InvalidRequest as error:  # The replies may be too large together.
            return [ErrorReply(error.message)] if len(commands) == 1 else [self.read([each])[0] for each in commands]

    def watch(self, key: bytes) -> Callable[[], bool]:
        """Reports no change, because a key that has changed while it was read differs, and is then read again."""
        return lambda: False

    def fingerprints(self, keys: list[bytes]) -> dict[bytes, KeyFingerprint]:
        """Returns the fingerprint of each key. It reads small values together."""
        found: dict[bytes, KeyFingerprint] = {}
        for at in range(0, len(keys), PAGE_KEYS):
            found |= self._page_fingerprints(keys[at : at + PAGE_KEYS])
        return found

    def _types_and_deadlines(self, keys: list[bytes]) -> tuple[dict[bytes, KeyFingerprint], list[bytes]]:
        """Returns a fingerprint with only the type and deadline of each key, and the keys whose string one GET can read."""
        asked_ms = _clock.wall_ms()
        replies = self.read([[name, key] for key in keys for name in (b"TYPE", b"PTTL", b"STRLEN")])
        answered_ms, found, short_strings = _clock.wall_ms(), dict[bytes, KeyFingerprint](), list[bytes]()
        for key, kind, ttl_ms, length in zip(keys, replies[::3], replies[1::3], replies[2::3], strict=True):
            if error := next((each for each in (kind, ttl_ms) if isinstance(each, Exception)), None):
                found[key] = KeyFingerprint("unknown", error=str(error))
                continue
            found[key] = KeyFingerprint(
                kind.decode(), (asked_ms + ttl_ms, answered_ms + ttl_ms) if ttl_ms >= 0 else None
            )
            if kind == b"string" and isinstance(length, int) and length <= SHORT_STRING_BYTES_MAX:
                short_strings.append(key)
        return found, short_strings

    def _page_fingerprints(self, keys: list[bytes]) -> dict[bytes, KeyFingerprint]:
        found, short_strings = self._types_and_deadlines(keys)
        values = dict(zip(short_strings, self.read([[b"GET", key] for key in short_strings]), strict=True))
        small = read_small(self, {key: each.type for key, each in found.items() if each.type in COLLECTION_TYPES})
        for key, fingerprint in found.items():
            try:
                if isinstance(value := values.get(key), bytes):
                    fingerprint.digest = _digest([registers_of(value) or value])
                elif self._is_sample and key not in small:
                    fingerprint.is_unread = True
                elif fingerprint.type in ("string", *COLLECTION_TYPES):
                    kind = "bitmap" if fingerprint.type == "string" else fingerprint.type
                    _add_parts(fingerprint, small[key] if key in small else read_parts(self, key, kind))
            except UnreadableKey as error:
                fingerprint.error = str(error)
        return found


def _digest(words: Iterable[object]) -> int:
    return int.from_bytes(hashlib.blake2b(repr(words).encode(), digest_size=12).digest())


def _add_parts(fingerprint: KeyFingerprint, parts: Iterable[CollectionPart]) -> None:
    """Adds the elements of a collection to `fingerprint`. Their order counts only in the types that have one."""
    for part in parts:
        for element in part.elements:
            if part.type == "zset":
                fingerprint.digest += _digest([element[0], float(element[1]) + 0.0])  # The sum turns -0 into 0.
            elif part.type == "hash" and len(element) == 3:
                fingerprint.expiring_fields[_digest(element[:2])] = int(element[2])
            elif part.type in ("set", "hash"):
                fingerprint.digest += _digest(element)
            else:
                fingerprint.digest = _digest([fingerprint.digest, element])
        if part.stream is not None:
            _add_stream_state(fingerprint, part.stream)


def _add_stream_state(fingerprint: KeyFingerprint, state: StreamMetadata) -> None:
    """Adds what Redis replicates exactly. Its own replicas, too, may differ in idle times, delivery counts, the lag of a
    group, and consumers without pending entries.
    """
    fingerprint.digest = _digest([fingerprint.digest, state.last_id])
    for group in state.groups:
        fingerprint.groups_digest += _digest([group.name, group.last_id])
        fingerprint.pending_digest += sum(_digest([group.name, each.id, each.consumer]) for each in group.pending)


class Verification:
    """One comparison of a Redis with the cluster. Its methods raise `CliError` and `RaftCacheError`."""

    def __init__(self, remote: RemoteRedis, admin: AdminClient, target: Target, mapping: DatabaseMapping) -> None:
        self.keys = 0
        """The number of Redis' keys that have been compared."""
        self.differing: list[Difference] = []
        self.changing: list[Difference] = []
        """The keys that were never equal, but changed at least once between two reads."""
        self.held_deadlines = 0
        """How often a deadline was accepted because a running follower holds it."""
        self.other_name = "Redis"
        self._is_followed = False
        """Whether a follower is writing to the current database of the cluster."""
        self._remote = remote
        self._admin = admin
        self._target = target
        self._mapping = mapping
        self._remote_lead_ms = 0
        """How far Redis' clock is ahead of this machine's."""
        self._is_sample = False
        self._shown_ns = _clock.monotonic_ns()

    def run(self, *, is_sample: bool = False) -> None:
        """Compares the libraries, and all keys or a sample. A sample takes about as long for any amount of data."""
        info, self._is_sample = self._remote.info(), is_sample
        if "raftcache_version" in info:
            self.other_name = "the other cluster"
        if "server_time_usec" in info:
            self._remote_lead_ms = int(info["server_time_usec"]) // 1000 - _clock.wall_ms()
        sizes = self._remote.database_sizes(info)
        if sizes is None and self._mapping.only is None:
            raise CliError("cannot list Redis' databases", hint="allow INFO, or specify a database in the URL")
        existing = self._mapping.existing(self._admin)
        if self._mapping.only is None:
            self._compare_libraries()
        for database in sorted(filter(self._mapping.includes, {*existing, *(sizes or [self._mapping.only or 0])})):
            name, namespace = self._mapping.namespace(database), existing.get(database)
            self._is_followed = namespace is not None and namespace.sealed
            with open_client(replace(self._target, namespace=name)) if namespace else nullcontext() as client:
                self._compare_database(database, client, is_empty=sizes is not None and database not in sizes)

    def raise_if_different(self) -> None:
        """Raises `CliError`, which names the first differences, unless `run` has found the two sides equal."""
        if found := self.differing + self.changing:
            hint = "\n".join([*map(str, found[:LOSSES_SHOWN]), "--verify in place of --follow lists all differences"])
            raise CliError("the copy differs from its source", hint=hint)

    def _compare_libraries(self) -> None:
        theirs = code_by_name(self._remote.try_call(*LIST_LIBRARIES))
        ours = code_by_name(*NamespaceCommands(self._admin, "").read([LIST_LIBRARIES]))
        for name in sorted(theirs.keys() | ours.keys()):
            if theirs.get(name) != ours.get(name):
                reason = _MISSING if name not in ours else _EXTRA if name not in theirs else "has different code"
                self.differing.append(Difference(None, name, reason))
        self.differing += [Difference(None, *each) for each in (hidden_libraries(self._admin) or {}).items()]

    def _compare_database(self, database: int, client: Client | None, *, is_empty: bool) -> None:
        """Compares one database. `client` belongs to its namespace, and is None if that does not exist. `is_empty` says that
        Redis has listed no keys in it, perhaps because it has fewer databases.
        """
        try:
            self._remote.select(database)
            read_redis: RunCommands = self._remote.read
        except CliError as error:
            if not is_empty or error.code is ExitCode.UNAVAILABLE:
                raise
            read_redis = _read_empty_database
        commands = NamespaceCommands(self._admin, self._mapping.namespace(database))
        reader = partial(_DatabaseReader, before_read=self._maybe_show_progress, is_sample=self._is_sample)
        theirs, ours = reader(read_redis), reader(commands.read if client else _read_empty_database)
        pages_max = SAMPLE_PAGES if self._is_sample else None
        suspects: list[bytes] = []
        pages = self._their_pages(theirs), self._own_pages(theirs, client)
        for keys in chain.from_iterable(islice(each, pages_max) for each in pages):
            expected, found = theirs.fingerprints(keys), ours.fingerprints(keys)
            suspects += [key for key in keys if self._difference(expected[key], found[key])]
            if len(suspects) >= DIFFERENCES_MAX:
                self._recheck(database, suspects, (theirs, ours))
                suspects = []
            if len(self.differing) >= DIFFERENCES_MAX:
                break
        if suspects:
            self._recheck(database, suspects, (theirs, ours))

    def _their_pages(self, theirs: _DatabaseReader) -> Iterator[list[bytes]]:
        """Yields Redis' keys. No page is empty."""
        cursor = None
        while cursor != b"0":
            (reply,) = theirs.read([[b"SCAN", cursor or b"0", b"COUNT", b"%d" % (PAGE_KEYS - 10)]])
            if isinstance(reply, Exception):
                raise CliError(f"cannot list Redis' keys: {reply}")
            cursor, keys = reply
            self.keys += len(keys)
            if keys:
                yield keys

    def _own_pages(self, theirs: _DatabaseReader, client: Client | None) -> Iterator[list[bytes]]:
        """Yields, for each page of the cluster's keys, those that Redis lacks, except a running follower's marker."""
        own_keys = (entry.key for entry in client.scan(keys_only=True)) if client else iter(())
        while keys := list(islice(own_keys, PAGE_KEYS)):
            exists = theirs.read([[b"EXISTS", key] for key in keys])
            absent = [key for key, count in zip(keys, exists, strict=True) if count != 1]
            yield [key for key in absent if not (self._is_followed and key.startswith(MARKER_PREFIX))]

    def _recheck(
        self,
        database: int,
        keys: list[bytes],
        readers: tuple[_DatabaseReader, _DatabaseReader],
    ) -> None:
        """Reads `keys` again until they are equal, and reports the others as differing or as changing."""
        history: dict[bytes, list[tuple[KeyFingerprint, KeyFingerprint]]] = {key: [] for key in keys}
        for seconds in RECHECK_PAUSES_SECONDS:
            signals.sleep(seconds if history else 0)
            expected, found = (reader.fingerprints(list(history)) for reader in readers)
            for key in list(history):
                history[key].append((expected[key], found[key]))
                if not self._difference(expected[key], found[key]):
                    del history[key]
        for key, (*earlier, last) in history.items():
            if any(
                not old.error and self._difference(old, new)
                for pair in earlier
                for old, new in zip(pair, last, strict=True)
            ):
                self.changing.append(Difference(database, key, "kept changing, and could not be compared"))
            else:
                self.differing.append(Difference(database, key, self._difference(*last)))

    def _difference(self, expected: KeyFingerprint, found: KeyFingerprint) -> str:
        """Returns how the key in the cluster differs from that in Redis, as a phrase without its subject, or ""."""
        if error := expected.error or found.error:
            return f"cannot be read: {error}"
        if expected.type != found.type:
            if "none" in (expected.type, found.type):
                return _MISSING if found.type == "none" else _EXTRA
            return f"is a {expected.type} in {self.other_name}, but a {found.type} in raftcache"
        if not self._is_same_deadline(expected.deadline_ms, found.deadline_ms):
            return f"has {_describe_ttl(expected)} in {self.other_name}, but {_describe_ttl(found)} in raftcache"
        if expected.is_unread or found.is_unread:
            return ""
        if not self._have_same_fields(expected.expiring_fields, found.expiring_fields):
            return "has a field with a different TTL or value"
        if expected.digest != found.digest:
            return "has a different value"
        if expected.groups_digest != found.groups_digest:
            return "has different consumer groups"
        return "has different pending entries" if expected.pending_digest != found.pending_digest else ""

    def _have_same_fields(self, expected: dict[int, int], found: dict[int, int]) -> bool:
        """Compares two `KeyFingerprint.expiring_fields`. A field that has expired by now may be missing on one side."""
        expired_ms = _clock.wall_ms() + self._remote_lead_ms + TOLERANCE_MS
        for name in expected.keys() | found.keys():
            theirs, ours = expected.get(name), found.get(name)
            if theirs and ours:
                if not self._is_same_deadline((theirs, theirs), (ours, ours)):
                    return False
            elif (theirs or ours or 0) > expired_ms:
                return False
        return True

    def _is_same_deadline(self, expected: tuple[int, int] | None, found: tuple[int, int] | None) -> bool:
        if expected is None or found is None:
            return expected == found
        if max(expected[0] - found[1], found[0] - expected[1]) <= TOLERANCE_MS:
            return True
        if abs(found[0] - HELD_DEADLINE_MS) < _DAY_MS and self._is_followed:
            self.held_deadlines += 1
            return True
        return False

    def _maybe_show_progress(self) -> None:
        if (now_ns := _clock.monotonic_ns()) - self._shown_ns >= PROGRESS_EVERY_NS and not self._is_sample:
            self._shown_ns = now_ns
            note(f"compared {plural(self.keys, 'key')} so far")


_MISSING, _EXTRA = "is missing in raftcache", "exists only in raftcache"


def _read_empty_database(commands: list[Command]) -> list[Any]:
    """Returns the replies of a database without keys to the commands that a comparison sends it."""
    replies = {b"SCAN": [b"0", []], b"TYPE": b"none", b"PTTL": -2, b"STRLEN": 0, b"EXISTS": 0}
    return [replies[command[0]] for command in commands]


def _describe_ttl(fingerprint: KeyFingerprint) -> str:
    if fingerprint.deadline_ms is None:
        return "no TTL"
    return f"a TTL of {(fingerprint.deadline_ms[0] - _clock.wall_ms()) / 1000:,.0f} s"
