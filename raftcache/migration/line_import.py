"""Imports JSON lines in the format of `lines` into a namespace."""

from collections.abc import Iterable, Iterator
from functools import cache

from raftcache.client.sync_client import Client
from raftcache.config.settings import VALUE_BYTES_CEILING
from raftcache.errors import ConfigError, RaftCacheError
from raftcache.formats.text import decode_text
from raftcache.migration.databases import check_no_evictions, has_databases, is_database, prepare_namespace
from raftcache.migration.keys.collection_writer import KeyTtl
from raftcache.migration.keys.namespace_commands import NamespaceCommands
from raftcache.migration.keys.value_writer import BATCH_KEYS_MAX
from raftcache.migration.lines import KeyLine, parse_line
from raftcache.migration.loader import NamespaceLoader
from raftcache.migration.report import MigrationReport
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import TOO_LARGE, TOO_LARGE_HINT, to_cli_error, translate_errors
from raftcache.toolkit.options import Target
from raftcache.toolkit.output import note, plural, printable, show


def import_lines(lines: Iterable[bytes], source: str, target: Target, output: str, *, yes: bool) -> None:
    """Runs an `Importer` on the file `source`, and prints its counts. Raises: `CliError`, also if a line or key was left out."""
    report = MigrationReport(shows_progress=False)
    namespace = target.namespace or "default"
    with translate_errors(writes=True), open_client(target) as client, AdminClient(target) as admin:
        evicted_before = prepare_namespace(admin, target, yes=yes)
        importer = Importer(client, NamespaceCommands(admin, target.namespace), report)
        importer.run(_parse_lines(lines, source))
        if not is_database(namespace) and (report.elements or (not target.namespace and has_databases(admin))):
            note("Redis clients see only the namespaces redis-N: for database 0, import with --namespace redis-0")
    imported, expired = importer.loader.written, report.expired
    skipped = f"; skipped {plural(expired, 'expired key')}" if expired else ""
    document = {"imported": str(imported), "expired": str(expired), "namespace": namespace}
    show(output, "import", document, f"imported {plural(imported, 'key')} into namespace {namespace}{skipped}")
    check_no_evictions(target, evicted_before)
    report.raise_if_lost()


def _parse_lines(lines: Iterable[bytes], source: str) -> Iterator[KeyLine | Exception | None]:
    """Yields the input of `Importer.run`. Raises: `CliError` if the first line shows that the file is of another kind."""
    for number, line in enumerate(lines, 1):
        try:
            text = decode_text(line, source, first_line=number)
            if number == 1 and text.lstrip().startswith("["):
                hint = "nothing was imported; convert it with: jq -c '.[]' FILE | raftcache import"
                raise CliError(f"{source} is a JSON array, but the import needs one object per line", hint=hint)
            yield parse_line(text) if text.strip() else None
        except (ConfigError, ValueError, RecursionError) as error:
            if number == 1 and b'"key"' not in line:
                hint = "nothing was imported; FILE must be uncompressed JSON lines, or an RDB file"
                raise CliError(f"line 1: {error}", hint=hint) from error
            yield error


class Importer:
    """Passes the lines of an export to a `NamespaceLoader`. It keeps the lines of one key in order, notices a missing
    part of a collection, and reports each error with its line. The key of such a line stays unchanged.
    """

    def __init__(self, client: Client, commands: NamespaceCommands, report: MigrationReport) -> None:
        self.loader = NamespaceLoader(client, commands, report, self._on_refused)
        self._report = report
        self._default_ttl_ms = cache(commands.default_ttl_ms)
        self._recent: dict[bytes, tuple[int, int | None]] = {}
        """Maps each key read since the last flush to its line number, and to its length if it is a plain value. A key
        that appears again forces a flush, so that its lines are written in order.
        """
        self._previous: CollectionPart | None = None
        """The collection part that was read last, or None if no further part of that collection is expected."""
        self._left_out: bytes | None = None
        """The key of a collection that was reported as incomplete. Its remaining parts cause no further errors."""

    def run(self, lines: Iterable[KeyLine | Exception | None]) -> None:
        """Imports `lines`, among which None stands for a blank line, and an exception for a malformed one.

        Raises: `CliError` for a failure that is not about one key, as when the namespace is full.
        """
        number = 0
        try:
            for number, line in enumerate(lines, 1):
                if isinstance(line, Exception):
                    self._reject_line(number, line)
                elif line is not None:
                    try:
                        self._add(number, line)
                    except ValueError as error:
                        self._reject_line(number, error)
            self._check_order(number + 1, None)
            self._flush()
        except KeyboardInterrupt:
            self.loader.collections.abandon()
            raise
        except RaftCacheError as error:
            failure = to_cli_error(error, writes=True)
            first, _ = next(iter(self._recent.values()), (number, None))
            hint = f"the import stopped at line {first} or later, and is safe to repeat\n{failure.hint}"
            raise CliError(failure.message, code=failure.code, hint=hint) from error

    def _reject_line(self, number: int, reason: object) -> None:
        """Reports line `number`, and drops the unfinished collection, to which it may belong."""
        previous, self._previous = self._previous, None
        self.loader.collections.abandon()
        lost = ""
        if previous is not None:
            self._left_out, lost = previous.key, f"; left out the {previous.type} {printable(previous.key[:80])}"
        self._report.reject(CliError(f"line {number}: {reason}{lost}"))

    def _add(self, number: int, line: KeyLine) -> None:
        """Imports or buffers line `number`. Raises: `ValueError` if it is invalid."""
        content = line.content
        part = content if isinstance(content, CollectionPart) else None
        self._check_order(number, part)
        if part is not None and part.key == self._left_out:
            return
        if isinstance(content, bytes) and len(content) > VALUE_BYTES_CEILING:
            self._reject_large_value(number, len(content))
            return
        if part is None or not part.number:
            if line.key in self._recent or len(self._recent) >= BATCH_KEYS_MAX:
                self._flush()
            self._recent[line.key] = number, len(content) if isinstance(content, bytes) else None
        if part is not None and part.more:
            ttl = KeyTtl()
        else:
            ttl = KeyTtl(self._default_ttl_ms() or None) if line.has_default_ttl else KeyTtl(at_ms=line.expire_at_ms)
        self.loader.write(line.key, content, ttl, line.sliding_ttl_ms)

    def _check_order(self, number: int, part: CollectionPart | None) -> None:
        """Rejects an unfinished collection that `part` does not continue. None stands for a plain value or the end.

        Raises: `ValueError` if the parts before `part` are missing.
        """
        if (previous := self._previous) is not None:
            if part is None or (part.key, part.type, part.number) != (previous.key, previous.type, previous.number + 1):
                self._reject_line(number, f"part {previous.number + 1} is missing")
        if part is None or not part.number or self._previous is not None:
            self._previous, self._left_out = (part if part is not None and part.more else None), None
        elif part.key != self._left_out:
            self._left_out = part.key
            raise ValueError(
                f"a line before part {part.number} of the {part.type} {printable(part.key[:80])} is missing"
            )

    def _flush(self) -> None:
        self.loader.flush()
        self._recent.clear()

    def _on_refused(self, key: bytes, error: RaftCacheError) -> None:
        (number, size), failure = self._recent[key], to_cli_error(error)
        if size is not None and isinstance(error, TOO_LARGE):
            self._reject_large_value(number, size)
        else:
            place = f"key {printable(key[:80])}" if size is None else f"line {number}"
            self._report.reject(CliError(f"{place}: {error.message}", code=failure.code, hint=failure.hint))

    def _reject_large_value(self, number: int, size: int) -> None:
        message = f"line {number}: the value has {size} bytes, more than limits.value_bytes_max allows"
        self._report.reject(CliError(message, code=ExitCode.USAGE, hint=TOO_LARGE_HINT))
