"""`raftcache import redis://...`: copies the keys of one database of a running Redis.

Rules of this file:
- The position is Redis' SCAN cursor, which advances only when all keys before it are written. A cursor is valid for one
  run of one Redis, so the token for `--resume` also has a checksum of that run, the database and the namespace.
- A TTL is copied as a duration, so no two clocks have to agree. A TTL beyond 100 years is shortened, as on the Redis
  port.
- No key is lost silently. One that is refused or evicted fails the command, after all others are copied.
- Everything that is left out is reported: the types of modules, consumer groups, and other databases.
"""

import math
import zlib
from collections import Counter
from dataclasses import asdict, dataclass, replace

import click

from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError, ExitCode
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import Target
from raftcache.cli.toolkit.output import JSON, note, plural, write_json
from raftcache.cli.transfer.collection_reader import UnreadableKey, first_read, read_parts, whole_collection
from raftcache.cli.transfer.collection_writer import CollectionTtl, CollectionWriter
from raftcache.cli.transfer.databases import create_missing_database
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
REFUSALS_SHOWN = 20
PROGRESS_EVERY_NS = 2 * NS_PER_SECOND


@dataclass(slots=True)
class ImportCounts:
    """The keys that one run of a Redis import has imported, skipped or had refused. A key that SCAN returns twice
    counts twice.
    """

    imported: int = 0
    expired: int = 0
    other_types: int = 0
    refused: int = 0


def import_redis(url: str, resume: str, target: Target, output: str) -> None:
    """Copies the keys of the Redis database at `url` into the cluster `target`, and prints a summary. `resume` is
    the token of an interrupted run, or empty.

    Raises: `CliError`, also if some keys were refused or evicted, or if a collection changed while it was read.
    """
    with translate_errors(writes=True), open_source(url, target.timeout) as source:
        info = source.info()
        target = replace(target, namespace=target.namespace or f"redis-{source.database}")
        checksum = zlib.crc32(f"{info.get('run_id')} {source.database} {target.namespace}".encode())
        token_prefix = f"{checksum:08x}-"
        if resume and not resume.startswith(token_prefix):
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
            create_missing_database(admin, target.namespace)
            evicted_before = _eviction_count(target)
            copy = _RedisCopier(source, client, NamespaceCommands(admin, target.namespace))
            counts = copy.run(token_prefix, resume.removeprefix(token_prefix) or "0")
        _note_differences(copy, source, others)
        _report_result(counts, others, target.namespace, _eviction_count(target) - evicted_before, output)
        if copy.changed:
            message = f"{plural(copy.changed, 'collection')} may lack or repeat elements"
            raise CliError(message, hint="all other keys are right; stop the writers, and import again")


def _eviction_count(target: Target) -> int:
    """Returns how many keys the target's namespace has evicted so far, plus one if it is over its quota and about to
    evict. It returns 0 to a user who may not see the statistics.
    """
    with AdminClient(target) as admin:
        (found,) = admin.namespaces(target.namespace)
    keys_max, bytes_max = found.settings.keys_max, found.settings.bytes_max
    return found.evictions + (0 < keys_max < found.keys or 0 < bytes_max < found.used_bytes)


def _note_differences(copy: "_RedisCopier", source: RedisSource, others: dict[int, int] | None) -> None:
    """Prints notes on what the import shortened or left out: TTLs, keys of other types, consumer groups and other
    databases.

    `others` maps each other database to its number of keys. It is None if Redis refused to tell.
    """
    if copy.cut_ttls:
        note(f"shortened {plural(copy.cut_ttls, 'TTL')} to 100 years")
    if copy.skipped_types:
        note("left out by type: " + ", ".join(f"{count:,} {name}" for name, count in copy.skipped_types.most_common()))
    if copy.groups:
        note(f"left out: {plural(copy.groups, 'consumer group')} of streams")
    if not source.can_watch:
        note("a large collection may have changed unnoticed while it was read: this user may not call WATCH and MULTI")
    if others is None:
        note("other databases may have keys: this user may call neither INFO, nor SELECT and DBSIZE")
    elif others:
        listed = ", ".join(f"database {number} with {plural(size, 'key')}" for number, size in others.items())
        note(f"left out: {listed}; to import one, end the URL with its number, as in /{min(others)}")


def _report_result(
    counts: ImportCounts, others: dict[int, int] | None, namespace: str, evicted: int, output: str
) -> None:
    """Prints the summary of an import from Redis into `namespace`, in the format `output`. `others` has the number of
    keys in each other Redis database, or is None if unknown. `evicted` is above 0 if the namespace has evicted keys
    meanwhile, or is about to.

    Raises: `CliError` if keys were evicted or refused.
    """
    if output == JSON:
        left = None if others is None else {str(number): str(size) for number, size in others.items()}
        write_json("import", {name: str(count) for name, count in asdict(counts).items()} | {"other_databases": left})
    else:
        click.echo(
            f"imported {plural(counts.imported, 'key')} into namespace {namespace}; "
            f"skipped {plural(counts.other_types, 'key')} of other types and {plural(counts.expired, 'expired key')}"
        )
    if evicted > 0:
        hint = f"to keep all: raftcache namespace set {namespace} --max-bytes SIZE, and import again"
        raise CliError("the namespace is full, and has evicted keys meanwhile", hint=hint)
    if counts.refused:
        raise CliError(f"{plural(counts.refused, 'key')} could not be imported", hint="all other keys are imported")


class _RedisCopier:
    """Scans one Redis database, and writes its keys into the cluster page by page."""

    def __init__(self, source: RedisSource, client: Client, commands: NamespaceCommands) -> None:
        self.skipped_types = Counter[str]()
        """The number of keys that were skipped because of their type, by the name of their type."""
        self.cut_ttls = 0
        self.groups = 0
        """The number of consumer groups that the copied streams have in Redis."""
        self.changed = 0
        """The number of collections that changed while they were read."""
        self._source = source
        self._collections = CollectionWriter(commands, lambda key, error: self._refuse(key, error.message))
        self._client = client
        self._clock = SystemClock()
        self._counts = ImportCounts()

    def run(self, token_prefix: str, cursor: str) -> ImportCounts:
        """Copies all keys from the SCAN `cursor` on, and returns the counts. Its progress notes give `token_prefix` and
        the cursor as the token for `--resume`.
        """
        total, shown_ns = self._source.try_call(b"DBSIZE"), self._clock.monotonic_ns()
        of_total = f" of about {total:,}" if isinstance(total, int) else ""
        try:
            while True:
                reached, keys = self._source.call(b"SCAN", cursor.encode(), b"COUNT", b"%d" % PAGE_KEYS)
                self._copy_page(keys)
                cursor = reached.decode()
                if cursor == "0":
                    return self._counts
                if self._clock.monotonic_ns() - shown_ns >= PROGRESS_EVERY_NS:
                    shown_ns = self._clock.monotonic_ns()
                    read = sum(asdict(self._counts).values())
                    note(f"read {read:,}{of_total} keys (--resume {token_prefix}{cursor})")
        except (CliError, RaftCacheError, KeyboardInterrupt):
            note(f"stopped after {plural(self._counts.imported, 'key')}; continue with --resume {token_prefix}{cursor}")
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
                self.skipped_types[type_name] += 1
        self._collections.flush()
        self._counts.imported += self._collections.written - written

    def _copy_collection(self, key: bytes, type_name: str) -> None:
        """Reads one collection from Redis and writes it part by part. The copy gets the TTL that the key has in Redis
        after its last part was read.
        """
        first, ttl_ms = self._source.read([first_read(key, type_name), [b"PTTL", key]])
        whole = whole_collection(key, type_name, first)
        try:
            for part in read_parts(self._source, key, type_name) if whole is None else whole:
                if whole is None and not part.more:
                    ttl_ms = self._source.call(b"PTTL", key)
                if not part.more and ttl_ms != NO_TTL and ttl_ms <= 0:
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
        """Counts how the copy of a collection differs from the original: a shortened TTL, consumer groups that were
        left out, or a change while it was read. `last` is its last part, and `ttl_ms` its TTL in Redis.
        """
        self.cut_ttls += ttl_ms > TTL_MS_MAX
        self.groups += last.groups
        self.changed += last.changed
        if last.changed and self.changed <= REFUSALS_SHOWN:
            note(f"the {last.type} {last.key[:80]!r} changed while it was read")

    def _write_batch(self, batch: dict[bytes, Operation[PutResult]]) -> None:
        """Writes a batch of puts, by key. An invalid key or value, or a key that the user may not write, is counted as
        refused; any other error is raised.
        """
        for key, outcome in zip(batch, self._client.batch(list(batch.values())), strict=True):
            if isinstance(outcome, InvalidRequest | PermissionDenied):
                self._refuse(key, str(outcome))
            elif isinstance(outcome, RaftCacheError):
                raise outcome
            else:
                self._counts.imported += 1

    def _refuse(self, key: bytes, reason: str) -> None:
        """Counts a key that cannot be imported, and prints the reason for the first few."""
        self._counts.refused += 1
        if self._counts.refused <= REFUSALS_SHOWN:
            note(f"refused {key[:80]!r}: {reason}")
