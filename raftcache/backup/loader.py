"""Copies the stored records of saved shards into a cluster. Both kinds of restore and the conversion use it.

A backup has the pages of collections apart from their keys, and mixed with those of other namespaces. So a shard with
such collections is read twice: first for the keys, and then for the pages. In between, a temporary database remembers
which key owns which pages, so the memory does not depend on their number.

Each shard's requests are sent one after the other, and always in the same order. So if the first record of a request is
in the cluster, all earlier requests have succeeded. That is how an interrupted load resumes without any saved progress.
"""

import sqlite3
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, chain, groupby, pairwise
from operator import add, itemgetter
from typing import NamedTuple

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import PermissionDenied, RaftCacheError
from raftcache.formats.feature_level import BASE, peer_level_min
from raftcache.statemachine.loading import BATCH_RECORDS_MAX, count_lasting, loadable, paged_collections
from raftcache.statemachine.model.collection_records import GARBAGE, PAGES, decode_ranges, parse_page_key
from raftcache.statemachine.model.layout import (
    HASH_BYTES,
    data_prefix,
    decode_record,
    namespace_of,
    value_offset,
)
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.storage.backup.stream import BackupShardHeader, Columns
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import TOO_LARGE, TOO_LARGE_HINT
from raftcache.toolkit.options import Target
from raftcache.toolkit.progress import TransferProgress
from raftcache.toolkit.reporter import Reporter

THREADS = 4
"""The number of shards that are processed at once, so that decoding overlaps with waiting for the store and the
cluster.
"""
REQUEST_BYTES_MAX = 512 << 10
"""The most bytes of keys and records in one request, unless it has a single record."""
REPORT_TIMEOUT_SECONDS = 2.0

LoadRequest = admin_pb2.LoadRecordsRequest


@dataclass(slots=True, frozen=True)
class ShardRecords:
    """The saved state of one shard."""

    head: BackupShardHeader
    read: Callable[[], Iterable[Columns]]
    """Returns the records in key order, each time from the start. Those of unwanted namespaces may be missing."""

    def estimate_records(self, numbers: Iterable[int]) -> int:
        """Returns about how many records a load of the namespaces with these `numbers` goes through."""
        if self.head.keys is None:
            return self.head.records
        keys = sum(self.head.keys.get(number, 0) for number in numbers)
        return keys + self.head.page_records if keys else 0


class LoadedKeys(NamedTuple):
    """The number of keys that a load has sent, or has skipped because an earlier run had sent them."""

    total: int
    lasting: int
    """The keys without any TTL, all of which must be in the cluster afterwards."""


@dataclass(slots=True, kw_only=True)
class RecordLoader:
    """Loads some namespaces of saved shards into the cluster `target`, whose id is `cluster`."""

    target: Target
    cluster: int
    backup: int
    numbers: dict[int, int]
    """Maps the number of each namespace to load to the number of the namespace that gets its records."""
    temporary_name: str = ""
    """The name of the one namespace that gets the records, or "" for the restore of a whole cluster."""
    resumes: bool = False
    """Whether an earlier run may have loaded some of the same records."""
    before_request: Callable[[AdminClient], None] = lambda _: None
    """Several threads call this before each request that loads records. It may end the load by raising an error."""

    def load(
        self, shards: Sequence[ShardRecords], label: str, reporter: Reporter, *, bytes_per_second: int = 0
    ) -> LoadedKeys:
        """Loads the records of `shards`, and returns the counts of the keys among them.

        Raises: `CliError`, `RaftCacheError`, and what reading a shard raises.
        """
        records = sum(shard.estimate_records(self.numbers) for shard in shards)
        progress, counts = reporter.progress(label, records, bytes_per_second=bytes_per_second), list[LoadedKeys]()
        progress.on_percent = self.report_progress
        progress.run([partial(self._load_shard, shard, progress, counts) for shard in shards], threads=THREADS)
        return LoadedKeys(sum(each.total for each in counts), sum(each.lasting for each in counts))

    def report_progress(self, percent: int) -> None:
        """Tells the cluster how much has been sent. A failure is ignored, because the load does not depend on it."""
        briefly = replace(self.target, timeout=min(self.target.timeout, REPORT_TIMEOUT_SECONDS))
        report = admin_pb2.ReportRestoreProgressRequest(
            backup=self.backup, percent=percent, namespace=self.temporary_name
        )
        with suppress(CliError, RaftCacheError), AdminClient(briefly) as admin:
            admin.send(report)

    def _load_shard(self, shard: ShardRecords, progress: TransferProgress, counts: list[LoadedKeys]) -> None:
        keys, lasting, left = 0, 0, shard.estimate_records(self.numbers)
        requests = load_requests(shard, self.numbers, partial(progress.pause, 0))
        with AdminClient(self.target, self.cluster) as admin:
            for request, following in pairwise(chain(requests, [None])):
                assert request is not None, "only the last item is None"
                size = 0
                if not (self.resumes and following is not None and self._has_begun(admin, following)):
                    size = self._send(admin, request)
                if not request.owners:
                    keys, lasting = keys + len(request.keys), lasting + count_lasting(list(request.records))
                left -= len(request.keys)
                progress.advance(records=len(request.keys), size=size)
        progress.advance(records=max(0, left))
        counts.append(LoadedKeys(keys, lasting))

    def _has_begun(self, admin: AdminClient, request: LoadRequest) -> bool:
        """Returns whether the first record of `request` is in the cluster."""
        probe = LoadRequest(
            backup=self.backup,
            whole_cluster=not self.temporary_name,
            namespace_number=request.namespace_number,
            keys=request.keys[:1],
            owners=request.owners[:1],
            probe=True,
        )
        return admin.call_with_retries(probe).loaded

    def _send(self, admin: AdminClient, request: LoadRequest) -> int:
        """Sends `request` until it has succeeded, and returns its size in bytes."""
        self.before_request(admin)
        request.backup, request.whole_cluster = self.backup, not self.temporary_name
        try:
            admin.call_with_retries(request)
        except TOO_LARGE as error:
            size = max(len(record) - value_offset(record) - HASH_BYTES for record in request.records)
            message = f"there is a value of {size} bytes, more than this cluster's limits.value_bytes_max allows"
            raise CliError(message, code=ExitCode.USAGE, hint=TOO_LARGE_HINT) from error
        return request.ByteSize()


def check_may_load(admin: AdminClient, action: str) -> admin_pb2.GetClusterResponse:
    """Returns the status of the cluster. Raises `CliError` if the user's rights or the nodes do not allow a load.
    `action` names the command in that error, such as "a restore".
    """
    try:
        cluster = admin.with_retries(admin.cluster)
        require_loading_nodes(cluster, action)
        admin.call_with_retries(LoadRequest())  # An empty request loads nothing, but needs the same rights.
    except PermissionDenied as error:
        message = f"{action} needs the role admin, because it writes stored records"
        raise CliError(message, code=ExitCode.PERMISSION, hint="specify an administrator with --user") from error
    return cluster


def require_loading_nodes(cluster: admin_pb2.GetClusterResponse, action: str) -> None:
    """Raises `CliError` if an older release serves `cluster` at level 1. Such a node begins a restore, which locks the
    clients out, and then refuses the records.
    """
    if cluster.feature_level >= BASE:
        return
    for node in cluster.nodes:
        if node.alive and node.feature_level < peer_level_min(cluster.feature_level):
            raise CliError(
                f"{action} needs a newer cluster: {node.name} runs {node.version} at feature level "
                f"{cluster.feature_level}; nothing was changed",
                code=ExitCode.PRECONDITION,
                hint="upgrade the cluster (see `raftcache help upgrade`); until then, use the `raftcache` command of "
                "release 0.5.0",
            )


def load_requests(
    shard: ShardRecords, numbers: dict[int, int], on_block: Callable[[], None] = lambda: None
) -> Iterator[LoadRequest]:
    """Yields the requests that load some namespaces of a shard, without their `backup`. `numbers` is as for
    `RecordLoader`. It calls `on_block` whenever it has read some records.

    Keys with a lease are left out. Expired keys are included, because the cluster decides about them by its own clocks.
    """
    owned = bytearray(SLOT_COUNT)
    for lo, hi in shard.head.ranges:
        owned[lo:hi] = b"\1" * (hi - lo)
    with _temporary_file_errors(), closing(_PageOwners()) as owners:
        for number, keys, records in _by_namespace(shard, on_block):
            if number in numbers:
                keys, records = loadable(number, keys, records, bytes(owned))
                owners.add_collections(numbers[number], paged_collections(number, keys, records))
                yield from _requests(numbers[number], [keys, records], shard.head.day_offset_ms)
            elif number == GARBAGE:
                owners.add_garbage(keys, records)
        for number, keys, records in _by_namespace(shard, on_block) if owners else ():
            if number > PAGES:
                break
            if number == PAGES:
                for target, columns in owners.select_pages(keys, records).items():
                    yield from _requests(target, columns)


@contextmanager
def _temporary_file_errors() -> Iterator[None]:
    """Turns SQLite's errors into `OSError`, after which a restore can be resumed."""
    try:
        yield
    except sqlite3.OperationalError as error:
        raise OSError(
            f"a temporary file cannot be written: {error}; set TMPDIR to a directory with more free space"
        ) from error


def _by_namespace(shard: ShardRecords, on_block: Callable[[], None]) -> Iterator[tuple[int, list[bytes], list[bytes]]]:
    """Yields `(namespace number, record keys, records)` for each run of records of one namespace."""
    for keys, records in shard.read():
        on_block()
        lo = 0
        while lo < len(keys):
            number = namespace_of(keys[lo])
            hi = bisect_left(keys, data_prefix(number) + b"\xff" * 512, lo + 1)
            yield number, keys[lo:hi], records[lo:hi]
            lo = hi


def _requests(number: int, columns: list[list[bytes]], day_offset_ms: int = 0) -> Iterator[LoadRequest]:
    """Divides records among requests. `columns` has their keys, the records and, if they are pages, their owners."""
    keys, records, *owners = columns
    ends = list(accumulate(map(add, map(len, keys), map(len, records)), initial=0))
    lo = 0
    while lo < len(keys):
        hi = min(lo + BATCH_RECORDS_MAX, max(lo + 1, bisect_right(ends, ends[lo] + REQUEST_BYTES_MAX) - 1))
        yield LoadRequest(
            namespace_number=number,
            keys=keys[lo:hi],
            records=records[lo:hi],
            owners=owners[0][lo:hi] if owners else (),
            day_offset_ms=day_offset_ms,
        )
        lo = hi


class _PageOwners:
    """Knows which key owns the pages with a given `page_prefix`, and which of those pages it no longer uses.

    SQLite keeps the tables in a few megabytes of memory, and beyond that in a temporary file that has no name.
    """

    def __init__(self) -> None:
        # An abandoned generator may close it in another thread.
        self._database = sqlite3.connect("", check_same_thread=False)
        self._database.execute("CREATE TABLE owners (prefix BLOB PRIMARY KEY, number INTEGER, key BLOB)")
        self._database.execute("CREATE TABLE garbage (prefix BLOB, ranges BLOB)")
        self._database.execute("CREATE INDEX by_prefix ON garbage (prefix)")
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def close(self) -> None:
        self._database.close()

    def add_collections(self, number: int, collections: list[tuple[bytes, bytes]]) -> None:
        """Adds the `(page prefix, stored key)` of collections that are loaded into the namespace `number`."""
        rows = [(prefix, number, key) for prefix, key in collections]
        self._database.executemany("INSERT OR IGNORE INTO owners VALUES (?, ?, ?)", rows)
        self._count += len(rows)

    def add_garbage(self, record_keys: list[bytes], records: list[bytes]) -> None:
        entries = map(decode_record, record_keys, records)
        rows = [(parse_page_key(entry.key)[0], entry.value) for entry in entries]
        self._database.executemany("INSERT INTO garbage VALUES (?, ?)", rows)

    def select_pages(self, record_keys: list[bytes], records: list[bytes]) -> dict[int, list[list[bytes]]]:
        """Returns the keys, records and owners of those pages that are in use, by the namespace of their owner."""
        selected: dict[int, list[list[bytes]]] = {}
        keys = [key[len(data_prefix(PAGES)) :] for key in record_keys]
        parsed = ((*parse_page_key(key), key, record) for key, record in zip(keys, records, strict=True))
        for prefix, pages in groupby(parsed, key=itemgetter(0)):
            found = self._database.execute("SELECT number, key FROM owners WHERE prefix = ?", [prefix]).fetchone()
            if found is None:
                continue
            unused = self._unused_bounds(prefix)
            columns = selected.setdefault(found[0], [[], [], []])
            for _, page_number, key, record in pages:
                if not bisect_right(unused, page_number) % 2:
                    for column, item in zip(columns, (key, record, found[1]), strict=True):
                        column.append(item)
        return selected

    def _unused_bounds(self, prefix: bytes) -> list[int]:
        """Returns the ascending bounds of the ranges of a collection's unused pages, which do not overlap."""
        rows = self._database.execute("SELECT ranges FROM garbage WHERE prefix = ?", [prefix])
        return sorted(bound for (ranges,) in rows for span in decode_ranges(ranges) for bound in span)
