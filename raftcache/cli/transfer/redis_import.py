"""`raftcache import redis://...`: copies the keys of one database of a running Redis.

Rules of this file:
- The position is Redis' SCAN cursor, which advances only when all keys before it are written. A cursor is valid for one
  run of one Redis, so the token for `--resume` also has a checksum of that run, the database and the namespace.
- A TTL is copied as a duration, so no two clocks have to agree. A TTL beyond 100 years is shortened, as on the Redis
  port.
- Exit code 0 means that the whole database has arrived. A key that is left out, evicted or copied in part fails the
  command, after all others are copied. The token carries the number of named keys into the next run.
- A hash with TTLs on its fields is left out, because its copy would keep those fields for ever.
"""

import math
import re
import zlib
from collections import Counter
from dataclasses import asdict, dataclass, replace
from itertools import compress

from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import note, plural, show
from raftcache.cli.transfer.collection_reader import UnreadableKey, first_read, read_parts, whole_collection
from raftcache.cli.transfer.collection_writer import CollectionTtl, CollectionWriter
from raftcache.cli.transfer.databases import check_no_evictions, eviction_count, prepare_namespace
from raftcache.cli.transfer.namespace_commands import NamespaceCommands
from raftcache.cli.transfer.parts import COLLECTION_TYPES, CollectionPart
from raftcache.cli.transfer.redis_source import NO_TTL, RedisSource, open_source
from raftcache.client.model.ops import Operation, put
from raftcache.client.model.results import PutResult
from raftcache.client.sync_client import Client
from raftcache.clock import NS_PER_MS, NS_PER_SECOND, SystemClock
from raftcache.errors import InvalidRequest, PermissionDenied, RaftCacheError
from raftcache.statemachine.model.ttl import TTL_MS_MAX

PAGE_KEYS = 250
"""The COUNT of each SCAN. It is small because Redis holds the values of one page in its output buffer."""
BATCH_BYTES = 1 << 20
LOSSES_SHOWN = 20
"""How many skipped or incomplete keys are printed for each cause. The limit is per cause, so that a frequent cause does
not hide the others.
"""
PROGRESS_EVERY_NS = 2 * NS_PER_SECOND
_HAS_FIELD_TTLS = "its fields have TTLs, which raftcache lacks; in Redis, HPERSIST them and let the whole key expire"


@dataclass(slots=True)
class ImportCounts:
    """The numbers of keys in one run of an import, by outcome. A key that SCAN returns twice counts twice."""

    imported: int = 0
    expired: int = 0
    other_types: int = 0
    refused: int = 0


def import_redis(url: str, resume: str, target: Target, output: str, *, yes: bool) -> None:
    """Copies the keys of the Redis database at `url` into the cluster `target`, and prints a summary. `resume` is
    the token of an interrupted run, or empty.

    Raises: `CliError`, also if some keys were left out, evicted or copied in part.
    """
    with translate_errors(writes=True), open_source(url, target.timeout) as source:
        info = source.info()
        target = replace(target, namespace=target.namespace or f"redis-{source.database}")
        checksum = zlib.crc32(f"{info.get('run_id')} {source.database} {target.namespace}".encode())
        token_prefix = f"{checksum:08x}-"
        position = re.fullmatch(rf"{token_prefix}([0-9]+)-([0-9]+)", resume or f"{token_prefix}0-0")
        if position is None:
            raise CliError(
                "the token belongs to another import, or Redis has restarted",
                code=ExitCode.PRECONDITION,
                hint="begin again, without --resume",
            )
        if resume and "run_id" not in info:
            note("without INFO a restart of Redis cannot be seen: if it has restarted, begin again without --resume")
        others = source.other_databases(info)
        if source.is_cluster_node(info):
            others = {}
            note("this is one node of a Redis Cluster: import from each of its masters")
        with open_client(target) as client, AdminClient(target) as admin:
            prepare_namespace(admin, target.namespace, yes=yes or bool(resume))
            evicted_before = eviction_count(target)
            copier = _RedisCopier(source, client, NamespaceCommands(admin, target.namespace))
            counts = copier.run(token_prefix, cursor=position[1], losses=int(position[2]))
        _note_differences(copier, source, others)
        if libraries := int(info.get("number_of_libraries", 0)):
            note(f"left out: the function libraries of this Redis ({libraries:,}); raftcache has EVAL, but no FCALL")
        _report_result(counts, others, target.namespace, output)
        check_no_evictions(target, evicted_before)
        if copier.losses:
            raise CliError(
                f"{plural(copier.losses, 'key')} could not be imported whole", hint="all other keys are imported"
            )


def _note_differences(copier: "_RedisCopier", source: RedisSource, others: dict[int, int] | None) -> None:
    """Prints what the import changed or left out. `others` has the key counts of Redis' other databases, if known."""
    if copier.cut_ttls:
        note(f"shortened {plural(copier.cut_ttls, 'TTL')} to 100 years")
    if not source.can_watch:
        note("a large collection may have changed unnoticed while it was read: this user may not call WATCH and MULTI")
    if others is None:
        note("other databases may have keys: this user may call neither INFO, nor SELECT and DBSIZE")
    elif others:
        listed = ", ".join(f"database {number} with {plural(size, 'key')}" for number, size in others.items())
        note(f"left out: {listed}; to import one, end the URL with its number, as in /{min(others)}")


def _report_result(counts: ImportCounts, others: dict[int, int] | None, namespace: str, output: str) -> None:
    """Prints the summary of an import. `others` maps Redis' other databases to their numbers of keys, if known."""
    left = None if others is None else {str(number): str(size) for number, size in others.items()}
    text = (
        f"imported {plural(counts.imported, 'key')} into namespace {namespace}; "
        f"skipped {plural(counts.other_types, 'key')} of other types and {plural(counts.expired, 'expired key')}"
    )
    document = {name: str(count) for name, count in asdict(counts).items()} | {"other_databases": left}
    show(output, "import", document, text)


class _RedisCopier:
    """Scans one Redis database, and writes its keys into the cluster page by page."""

    def __init__(self, source: RedisSource, client: Client, commands: NamespaceCommands) -> None:
        self.cut_ttls = 0
        self.losses = 0
        """The number of keys that were left out or copied in part, including those of the runs that this one resumes."""
        self._losses_by_kind = Counter[str]()
        self._source = source
        self._collections = CollectionWriter(commands, lambda key, error: self._refuse(key, error.message))
        self._client = client
        self._clock = SystemClock()
        self._counts = ImportCounts()

    def run(self, token_prefix: str, *, cursor: str, losses: int) -> ImportCounts:
        """Copies all keys from the SCAN `cursor` on, and returns the counts. `losses` is the number of keys that
        earlier runs left out or copied in part.

        Its progress notes print a token for `--resume`, which begins with `token_prefix`.
        """
        self.losses = losses
        total, shown_ns = self._source.try_call(b"DBSIZE"), self._clock.monotonic_ns()
        of_total = f" of about {total:,}" if isinstance(total, int) else ""
        try:
            while True:
                reached, keys = self._source.call(b"SCAN", cursor.encode(), b"COUNT", b"%d" % PAGE_KEYS)
                self._copy_page(keys)
                cursor, losses = reached.decode(), self.losses
                if cursor == "0":
                    return self._counts
                if self._clock.monotonic_ns() - shown_ns >= PROGRESS_EVERY_NS:
                    shown_ns = self._clock.monotonic_ns()
                    read = sum(asdict(self._counts).values())
                    note(f"read {read:,}{of_total} keys (--resume {token_prefix}{cursor}-{losses})")
        except (CliError, RaftCacheError, KeyboardInterrupt):
            note(
                f"stopped after {plural(self._counts.imported, 'key')}; continue with --resume {token_prefix}{cursor}-{losses}"
            )
            raise

    def _copy_page(self, keys: list[bytes]) -> None:
        """Reads the values and TTLs of one SCAN page from Redis, and writes its keys into the cluster."""
        batch: dict[bytes, Operation[PutResult]] = {}
        size, asked_ns = 0, self._clock.monotonic_ns()
        no_strings: list[bytes] = []
        for key, value, ttl_ms in self._source.read_strings(keys):
            if isinstance(value, CliError):
                self._refuse(key, value.message)
                continue
            if size + len(value or b"") > BATCH_BYTES:
                self._write_batch(batch)
                batch, size = {}, 0
            left_ms = math.inf if ttl_ms == NO_TTL else ttl_ms - (self._clock.monotonic_ns() - asked_ns) // NS_PER_MS
            if left_ms <= 0:  # Also PTTL's -2: the key is gone.
                self._counts.expired += 1
            elif value is None:
                no_strings.append(key)
            else:
                if ttl_ms != NO_TTL and left_ms > TTL_MS_MAX:
                    left_ms, self.cut_ttls = TTL_MS_MAX, self.cut_ttls + 1
                try:
                    batch[key] = put(key, value, ttl=left_ms / 1000)
                    size += len(key) + len(value)
                except (InvalidRequest, ValueError) as error:
                    self._refuse(key, str(error))
        self._write_batch(batch)
        written = self._collections.written
        for key, type_name in zip(no_strings, self._source.types(no_strings), strict=True):
            if type_name in COLLECTION_TYPES:
                self._copy_collection(key, type_name)
            elif type_name == "none":
                self._counts.expired += 1
            else:
                self._counts.other_types += 1
                self._count_loss(type_name, f"left out {key[:80]!r}: its type is {type_name}")
        self._collections.flush()
        self._counts.imported += self._collections.written - written

    def _copy_collection(self, key: bytes, type_name: str) -> None:
        """Copies one collection part by part, with the TTL that it has in Redis after its last part was read."""
        first, ttl_ms = self._source.read([first_read(key, type_name), [b"PTTL", key]])
        whole = whole_collection(key, type_name, first)
        try:
            for part in read_parts(self._source, key, type_name) if whole is None else whole:
                if whole is None and not part.more:
                    ttl_ms = self._source.call(b"PTTL", key)
                if not part.more and ttl_ms != NO_TTL and ttl_ms <= 0:
                    break
                if type_name == "hash":
                    field_ttls = self._source.field_ttls(key, [field for field, _ in part.elements])
                    if any(each >= 0 for each in field_ttls):
                        self._refuse(key, _HAS_FIELD_TTLS, kind="field TTLs")
                        self._collections.abandon()
                        return
                    # The other fields have expired or were deleted since they were read.
                    part.elements = list(compress(part.elements, [each == NO_TTL for each in field_ttls]))
                    if not (part.elements or part.number or part.more):
                        break
                self._collections.write(part, CollectionTtl(None if ttl_ms == NO_TTL else min(ttl_ms, TTL_MS_MAX)))
                if not part.more:
                    self._note_losses(part, ttl_ms)
                    return
            self._counts.expired += 1
        except UnreadableKey as error:
            self._refuse(key, f"Redis says: {error}")
        self._collections.abandon()

    def _note_losses(self, last: CollectionPart, ttl_ms: int) -> None:
        """Records it if a collection was not copied exactly. `last` is its last part, and `ttl_ms` its TTL in Redis."""
        self.cut_ttls += ttl_ms > TTL_MS_MAX
        name = f"the {last.type} {last.key[:80]!r}"
        if last.changed:
            self._count_loss("changed", f"{name} changed while it was read; stop the writers, and import again")
        elif last.groups:
            self._count_loss("groups", f"{name} is copied without its {plural(last.groups, 'consumer group')}")

    def _write_batch(self, batch: dict[bytes, Operation[PutResult]]) -> None:
        """Writes a batch of puts. An invalid or forbidden one is counted as refused; any other error is raised."""
        for key, outcome in zip(batch, self._client.batch(list(batch.values())), strict=True):
            if isinstance(outcome, InvalidRequest | PermissionDenied):
                self._refuse(key, str(outcome))
            elif isinstance(outcome, RaftCacheError):
                raise outcome
            else:
                self._counts.imported += 1

    def _refuse(self, key: bytes, reason: str, *, kind: str = "refused") -> None:
        """Counts a key that cannot be imported."""
        self._counts.refused += 1
        self._count_loss(kind, f"refused {key[:80]!r}: {reason}")

    def _count_loss(self, kind: str, text: str) -> None:
        """Counts a key that was left out or copied in part. It prints `text` for the first few losses of each `kind`."""
        self.losses += 1
        self._losses_by_kind[kind] += 1
        if self._losses_by_kind[kind] <= LOSSES_SHOWN:
            note(text)
