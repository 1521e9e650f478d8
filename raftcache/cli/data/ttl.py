"""`raftcache ttl`: shows, changes or removes the TTL of a key."""

import math
from datetime import datetime

import click

from raftcache.cli.data.keys import keys_not_found
from raftcache.toolkit.connect import complete_key, open_client, redis_hint
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import (
    Target,
    TextCommand,
    key_option,
    keys_options,
    take_key,
)
from raftcache.toolkit.output import JSON, bytes_document, output_option, show, write_json
from raftcache.toolkit.ttl_options import parse_ttl, sliding_option


@click.command(cls=TextCommand)
@click.argument("words", metavar="KEY", nargs=-1, shell_complete=complete_key)
@key_option
@click.option("--set", "new", type=parse_ttl, metavar="TTL", help="Give the key this TTL; `never` removes it.")
@sliding_option
@keys_options
@output_option
def ttl(
    words: tuple[str, ...],
    key_b64: bytes | None,
    new: float | datetime | None,
    sliding: bool,
    target: Target,
    output: str,
) -> None:
    """Show or change the time to live (TTL) of a key.

    Prints the remaining seconds, or `never`, without renewing a sliding TTL. --set does not change the value or the
    version of the key. The exit code is 3 if the key does not exist.

    \b
    raftcache ttl session:7
    raftcache ttl session:7 --set 30m --sliding
    raftcache ttl offer --set 2030-01-01T00:00Z
    raftcache ttl offer --set never
    """
    left = list(words)
    key = take_key(left, key_b64)
    if left or (sliding and new is None):
        raise click.UsageError("specify one key; to change its TTL, run `raftcache ttl KEY --set TTL`")
    if new is not None:
        _touch(key, new, target, output, sliding=sliding)
        return
    with translate_errors(writes=False), open_client(target) as client:
        seconds = client.ttl(key)
    if output == JSON:
        finite = None if seconds == math.inf else seconds
        write_json("ttl", {"key": bytes_document(key), "found": seconds is not None, "ttl_seconds": finite})
    elif seconds is not None:
        click.echo("never" if seconds == math.inf else f"{seconds:.3f}")
    if seconds is None:
        raise keys_not_found([key], redis_hint(target))


def _touch(key: bytes, new: float | datetime, target: Target, output: str, *, sliding: bool) -> None:
    """Gives `key` the TTL `new` (infinity removes it), and prints the result. Raises: `CliError` for a missing key."""
    with translate_errors(writes=True), open_client(target) as client:
        found = client.touch(key, new, sliding=sliding)
    show(output, "touch", {"key": bytes_document(key), "found": found}, "ok" if found else None)
    if not found:
        raise keys_not_found([key], redis_hint(target))
