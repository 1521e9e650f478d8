"""`raftcache export` and `raftcache import`: the keys of one namespace as JSON lines, through the ordinary client.

    {"key": {"text": "user:1"}, "value": {"b64": "/w=="}, "expire_at_ms": 1798761600000}

`expire_at_ms` is a time of day, or null for never. Without the field, an imported key gets its namespace's default TTL.
"""

import base64
import json
import math
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from functools import partial
from typing import IO, TYPE_CHECKING

import click

from raftcache.cli.toolkit.connect import open_client
from raftcache.cli.toolkit.exits import CliError
from raftcache.cli.toolkit.failures import to_cli_error, translate_errors
from raftcache.cli.toolkit.options import Target, keys_options, text_bytes
from raftcache.cli.toolkit.output import JSON, bytes_document, note, output_option, plural, write_json
from raftcache.clock import NS_PER_MS, SystemClock
from raftcache.errors import InvalidRequest, RaftCacheError

if TYPE_CHECKING:
    from raftcache.client.model.ops import Operation
    from raftcache.client.model.results import PutResult
    from raftcache.client.sync_client import Client

BATCH_LINES = 500
BATCH_BYTES = 1 << 20
"""With `BATCH_LINES`, the size of one batch of an import: a quarter of the bytes and half of the operations that a node
accepts by default.
"""
LINE_BYTES_MAX = 128 << 20
"""The longest line that is read. It fits the largest value with every byte escaped as six."""
PROBE_EXPIRY_MS = 4_102_444_800_000
"""The expiry time (the year 2100) of the temporary key from whose TTL an import learns the cluster's clock."""
FIELDS = {"key", "value", "expire_at_ms"}


@click.command()
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Only keys that begin with it.")
@keys_options
def export(prefix: bytes | None, target: Target) -> None:
    """Write keys as JSON lines.

    Exports one namespace, in key order. It is a scan, not a snapshot: `raftcache backup save` makes those. Keys with a lease are left
    out, and a sliding TTL becomes a fixed one. Here --timeout is the time for each request.

    \b
    raftcache export > keys.jsonl
    raftcache export --namespace sessions --prefix user: | gzip > users.jsonl.gz
    """
    clock, exported, leased = SystemClock(), 0, 0
    with translate_errors(writes=False), open_client(target) as client:
        for page in client._scan_pages(prefix):
            fetched_ms = clock.wall_ms()  # TTLs count from here, however long the output blocks.
            for entry in page:
                if entry.lease:
                    leased += 1
                    continue
                at_ms = None if entry.ttl == math.inf else fetched_ms + round(entry.ttl * 1000)
                line = {"key": bytes_document(entry.key), "value": bytes_document(entry.value), "expire_at_ms": at_ms}
                click.echo(json.dumps(line))
                exported += 1
    note(f"exported {plural(exported, 'key')}" + (f"; left out {leased:,} with a lease" if leased else ""))


@click.command("import")
@click.argument("source", metavar="[FILE|URL]", default="-")
@click.option("--resume", default="", metavar="TOKEN", help="Continue an import from Redis that printed TOKEN.")
@keys_options
@output_option
def import_keys(source: str, resume: str, target: Target, output: str) -> None:
    """Read keys from JSON lines or Redis.

    Takes what `raftcache export` writes, from FILE or standard input, and overwrites keys that exist. Lines that have expired are
    skipped. It is not atomic, and may be repeated. Here --timeout is the time for each request.

    From redis[s]://[USER@]HOST[:PORT][/N] it copies the strings of database N with their TTLs, by default to the namespace
    redis-N, where Redis clients find them. It asks for the password of USER, unless that is in REDISCLI_AUTH. This needs the extra `redis`.

    \b
    raftcache import keys.jsonl
    raftcache import redis://localhost:6379/0
    zcat users.jsonl.gz | raftcache import --namespace sessions
    echo '{"key": "greeting", "value": "hello"}' | raftcache import --namespace staging
    """
    if source.startswith(("redis://", "rediss://")):
        from raftcache.cli.data.redis_import import import_redis

        import_redis(source, resume, target, output)
    elif "://" in source:
        # The error for a missing file would quote the URL, with its password.
        raise click.UsageError("a URL begins with redis:// or rediss://")
    elif resume:
        raise click.UsageError("--resume is for an import from Redis")
    else:
        _import_lines(click.File("rb")(source, ctx=click.get_current_context()), target, output)


class _ExpiryCheck:
    """Decides which lines of an import have expired. The local clock may be wrong, so it asks for the cluster's time
    before it drops the first line.
    """

    def __init__(self, client: "Client") -> None:
        self._client = client
        self._clock = SystemClock()
        self._offset_ms: int | None = None
        """The cluster's time of day minus the local monotonic time, once it is known."""

    def has_expired(self, at_ms: int) -> bool:
        """Whether this time of day, in milliseconds since 1970, has passed. Raises: `RaftCacheError`."""
        if self._offset_ms is None:
            if at_ms > self._clock.wall_ms():
                return False
            self._offset_ms = self._cluster_time_ms() - self._clock.monotonic_ns() // NS_PER_MS
        return at_ms <= self._offset_ms + self._clock.monotonic_ns() // NS_PER_MS

    def _cluster_time_ms(self) -> int:
        """Returns the cluster's time in milliseconds since 1970. No call returns it, so it is computed from the TTL of
        a temporary key that expires at a known time.
        """
        from raftcache.client.model.ops import get, put
        from raftcache.client.model.results import Entry

        key = f"raftcache-import-clock:{uuid.uuid4().hex}"
        probe = put(key, b"", ttl=datetime.fromtimestamp(PROBE_EXPIRY_MS / 1000, UTC))
        _, entry = self._client.txn(then=[probe, get(key)]).results
        self._client.delete(key)
        assert isinstance(entry, Entry), "the transaction reads the key that it has written"
        return PROBE_EXPIRY_MS - round(entry.ttl * 1000)


def _import_lines(file: IO[bytes], target: Target, output: str) -> None:
    """Writes the keys in a file of JSON lines into the cluster in batches, skips those that have expired, and prints
    both counts. Raises: `CliError` that names the first line that fails.
    """
    imported = expired = 0
    with translate_errors(writes=True), open_client(target) as client:
        for batch in _read_batches(file, _ExpiryCheck(client).has_expired):
            puts = {number: put for number, put in batch.items() if put is not None}
            for number, outcome in zip(puts, client.batch(list(puts.values())), strict=True):
                if isinstance(outcome, RaftCacheError):
                    code = to_cli_error(outcome, writes=True).code
                    hint = "the lines before it are imported, and perhaps some after it"
                    raise CliError(f"line {number}: {outcome.message}", code=code, hint=hint)
            imported += len(puts)
            expired += len(batch) - len(puts)
    if output == JSON:
        write_json("import", {"imported": str(imported), "expired": str(expired)})
    else:
        click.echo(
            f"imported {plural(imported, 'key')}" + (f"; skipped {plural(expired, 'expired key')}" if expired else "")
        )


def _read_batches(
    file: IO[bytes], has_expired: Callable[[int], bool]
) -> "Iterator[dict[int, Operation[PutResult] | None]]":
    """Parses JSON lines and yields batches that map line numbers to puts, or to None for an expired line. Raises:
    `CliError` at a bad line, after yielding all lines before it.
    """
    batch: dict[int, Operation[PutResult] | None] = {}
    size = 0
    for number, line in enumerate(iter(partial(file.readline, LINE_BYTES_MAX), b""), 1):
        if line.isspace():
            continue
        try:
            batch[number] = _parse_line(line, has_expired)
        except (ValueError, RecursionError, InvalidRequest) as error:
            yield batch
            hint = (
                "the lines before it are imported"
                if number > 1
                else "nothing is imported; FILE must be uncompressed JSON lines"
            )
            raise CliError(f"line {number}: {error}", hint=hint) from error
        size += len(line)
        if len(batch) >= BATCH_LINES or size >= BATCH_BYTES:
            yield batch
            batch, size = {}, 0
    yield batch


def _parse_line(line: bytes, has_expired: Callable[[int], bool]) -> "Operation[PutResult] | None":
    """Returns the put operation for one JSON line, or None if its key has expired. Raises: `ValueError`,
    `InvalidRequest`.
    """
    from raftcache.client.model.ops import put
    from raftcache.statemachine.model.ttl import TtlKind, check_ttl

    fields = json.loads(line)
    if not isinstance(fields, dict) or not {"key", "value"} <= fields.keys() <= FIELDS:
        raise ValueError('a line is an object with "key", "value" and perhaps "expire_at_ms"')
    key, value, at_ms = _parse_bytes(fields["key"]), _parse_bytes(fields["value"]), fields.get("expire_at_ms")
    if at_ms is None:
        return put(key, value, ttl=math.inf if "expire_at_ms" in fields else None)
    if not isinstance(at_ms, int):
        raise ValueError('"expire_at_ms" is a whole number or null')
    check_ttl(at_ms, TtlKind.UNTIL)
    return None if has_expired(at_ms) else put(key, value, ttl=datetime.fromtimestamp(at_ms / 1000, UTC))


def _parse_bytes(field: object) -> bytes:
    """Returns the bytes of a key or value in an imported line: a string, `{"text": ...}` or `{"b64": ...}`. Raises:
    `ValueError`.
    """
    match field:
        case str(text) | {"text": str(text)}:
            return text.encode()
        case {"b64": str(encoded)}:
            return base64.b64decode(encoded, validate=True)
        case _:
            raise ValueError('keys and values are "...", {"text": "..."} or {"b64": "..."}')
