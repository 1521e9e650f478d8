"""`raftcache scan`: prints keys in key order, as they arrive."""

import json
from collections.abc import Iterable

import click

from raftcache.cli.data.keys import consistency_option, entry_document, printable_value
from raftcache.client import Entry
from raftcache.client.model.options import Consistency
from raftcache.toolkit.connect import complete_key, open_client, redis_hint
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, keys_options, text_bytes
from raftcache.toolkit.output import (
    JSON,
    bytes_document,
    note,
    output_is_unicode,
    output_option,
    printable,
    show,
)

LIMIT = 1_000
"""The default of `--limit`, which keeps a plain scan from printing a million keys. It is the client's page size."""


@click.command()
@click.argument("words", metavar="[PREFIX]", nargs=-1, shell_complete=complete_key)
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Same as PREFIX.")
@click.option("--from", "start", type=text_bytes, metavar="KEY", help="Start at this key.")
@click.option("--to", "end", type=text_bytes, metavar="KEY", help="End before this key.")
@click.option(
    "--limit",
    type=click.IntRange(0),
    default=LIMIT,
    show_default=True,
    help="Maximum number of keys; 0 means no limit.",
)
@click.option("--keys-only", is_flag=True, help="Do not show values.")
@click.option("--count", "only_count", is_flag=True, help="Show only the number of keys.")
@click.option("--random", "only_random", is_flag=True, help="Show one random key; exit code 3 if there is none.")
@consistency_option
@keys_options
@output_option
def scan(
    words: tuple[str, ...],
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    limit: int,
    keys_only: bool,
    only_count: bool,
    only_random: bool,
    consistency: Consistency,
    target: Target,
    output: str,
) -> None:
    """List keys and values, in key order.

    A scan is not a consistent snapshot of all shards, so a concurrent write may appear in one part of the output but
    not in another. The table escapes bytes that are not text, while JSON output preserves them exactly. For a Redis
    collection, the type is shown instead of a value.

    \b
    raftcache scan
    raftcache scan user: --limit 20
    raftcache scan --from a --to b --keys-only
    raftcache scan user: --count
    raftcache scan user: --limit 0 -o json | jq -r '.entries[].key.text'
    """

    prefix = _one_prefix(words, prefix)
    if only_random:
        if (prefix, start, end) != (None, None, None) or only_count or limit != LIMIT or consistency == "stale":
            raise click.UsageError("--random cannot be combined with a range, --count, --limit or a stale read")
        _print_random_key(target, output)
        return
    if prefix is not None and (start is not None or end is not None):
        raise click.UsageError("specify either a prefix or a range with --from and --to")
    with translate_errors(writes=False), open_client(target, consistency) as client:
        if only_count:
            found = client.count(prefix=prefix, start=start, end=end)
            show(output, "count", {"count": str(found)}, str(found))
        else:
            # One more than wanted tells whether there are more.
            entries = client.scan(
                prefix=prefix, start=start, end=end, limit=limit + 1 if limit else None, keys_only=keys_only
            )
            found = _print_entries(entries, limit, keys_only, output)
    if not found and (hint := redis_hint(target)):
        note(hint)


def _one_prefix(words: tuple[str, ...], prefix: bytes | None) -> bytes | None:
    """Returns the prefix from the argument or from `--prefix`, if any. Raises: `UsageError` if there are several."""
    if len(words) > 1 or (words and prefix is not None):
        raise click.UsageError("specify only one prefix, either as PREFIX or with --prefix")
    return text_bytes(words[0]) if words else prefix


def _print_random_key(target: Target, output: str) -> None:
    """Prints a random key of the namespace. Raises: `CliError` if it is empty."""
    with translate_errors(writes=False), open_client(target) as client:
        key = client.random_key()
    document = {"key": None if key is None else bytes_document(key)}
    show(output, "random-key", document, printable(key) if key is not None else None)
    if key is None:
        raise CliError("there are no keys", code=ExitCode.NOT_FOUND)


def _print_entries(entries: Iterable[Entry], limit: int, keys_only: bool, output: str) -> int:
    """Prints up to `limit` entries (0: all) as they arrive, since they may not fit in memory. Returns their number."""
    shown, more = 0, False
    if output == JSON:
        click.echo('{"schema": "raftcache.scan/v1", "entries": [', nl=False)
    for entry in entries:
        if limit and shown == limit:
            more = True
            break
        if output == JSON:
            document = entry_document(entry)
            assert document is not None
            if keys_only:
                document.pop("value", None)
            click.echo((", " if shown else "") + json.dumps(document, ensure_ascii=not output_is_unicode()), nl=False)
        else:
            # A tab, not columns that line up: they cannot before the last key is known.
            click.echo(printable(entry.key) + ("" if keys_only else f"\t{printable_value(entry)}"))
        shown += 1
    if output == JSON:
        click.echo(f'], "count": "{shown}", "more": {json.dumps(more)}}}')
    elif more:
        note(f"there are more than {limit} keys; use --limit 0 to show all")
    elif not shown:
        note("no keys")
    return shown
