"""`raftcache ttl`, `touch` and `persist`: show, change and remove the TTL of a key."""

import math
from datetime import datetime

import click

from raftcache.cli.data.keys import keys_not_found
from raftcache.cli.toolkit.connect import complete_key, open_client, redis_hint
from raftcache.cli.toolkit.failures import translate_errors
from raftcache.cli.toolkit.options import (
    Target,
    TextCommand,
    key_option,
    keys_options,
    reject_extra_arguments,
    take_key,
)
from raftcache.cli.toolkit.output import JSON, bytes_document, output_option, write_json
from raftcache.cli.toolkit.ttl_options import parse_ttl, sliding_option


@click.command(cls=TextCommand)
@click.argument("words", metavar="KEY", nargs=-1, shell_complete=complete_key)
@key_option
@keys_options
@output_option
def ttl(words: tuple[str, ...], key_b64: bytes | None, target: Target, output: str) -> None:
    """Show how long a key has left to live.

    Prints seconds, or `never`. Exit code 3: the key does not exist. A sliding TTL is not renewed.

    \b
    raftcache ttl session:7
    """
    left = list(words)
    key = take_key(left, key_b64)
    reject_extra_arguments(left)
    with translate_errors(writes=False), open_client(target) as client:
        seconds = client.ttl(key)
    if output == JSON:
        finite = None if seconds == math.inf else seconds
        write_json("ttl", {"key": bytes_document(key), "found": seconds is not None, "ttl_seconds": finite})
    elif seconds is not None:
        click.echo("never" if seconds == math.inf else f"{seconds:.3f}")
    if seconds is None:
        raise keys_not_found([key], redis_hint(target))


@click.command(cls=TextCommand)
@click.argument("words", metavar="KEY TTL", nargs=-1, shell_complete=complete_key)
@key_option
@sliding_option
@keys_options
@output_option
def touch(words: tuple[str, ...], key_b64: bytes | None, sliding: bool, target: Target, output: str) -> None:
    """Give a key another TTL.

    Its value and version stay. Exit code 3: the key does not exist.

    \b
    raftcache touch session:7 30m --sliding
    raftcache touch offer 2030-01-01T00:00Z
    """
    left = list(words)
    key = take_key(left, key_b64)
    if not left:
        raise click.UsageError("Missing argument 'TTL', such as 30s or 7d.")
    new = parse_ttl(left.pop(0))
    reject_extra_arguments(left)
    _touch(key, new, target, output, sliding=sliding)


@click.command(cls=TextCommand)
@click.argument("words", metavar="KEY", nargs=-1, shell_complete=complete_key)
@key_option
@keys_options
@output_option
def persist(words: tuple[str, ...], key_b64: bytes | None, target: Target, output: str) -> None:
    """Remove the TTL of a key.

    Exit code 3: the key does not exist.

    \b
    raftcache persist offer
    """
    left = list(words)
    key = take_key(left, key_b64)
    reject_extra_arguments(left)
    _touch(key, math.inf, target, output, sliding=False)


def _touch(key: bytes, new: float | datetime, target: Target, output: str, *, sliding: bool) -> None:
    """Gives `key` the TTL `new` (infinity removes it), and prints the result. Raises: `CliError` if the key does not
    exist.
    """
    with translate_errors(writes=True), open_client(target) as client:
        found = client.touch(key, new, sliding=sliding)
    if output == JSON:
        write_json("touch", {"key": bytes_document(key), "found": found})
    elif found:
        click.echo("ok")
    if not found:
        raise keys_not_found([key], redis_hint(target))
