"""Deletes a range of keys, for `raftcache del --prefix`, `--from`, `--to` and `--all`."""

import sys

import click

from raftcache.errors import PermissionDenied
from raftcache.toolkit.connect import open_client
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, confirm
from raftcache.toolkit.output import plural, show


def delete_range(
    target: Target,
    output: str,
    *,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    everything: bool,
    yes: bool,
) -> None:
    """Deletes the keys that the options select, after a confirmation unless `yes` is set, and prints how many."""
    # An unset variable of a script must not widen the range.
    if b"" in (prefix, start, end) or [bool(prefix), bool(start or end), everything].count(True) != 1:
        raise click.UsageError(
            "specify one of --prefix, --all, or a range with --from and --to; values must not be empty"
        )
    with translate_errors(writes=True), open_client(target) as client:
        if not yes:
            try:
                keys = plural(client.count(prefix=prefix, start=start, end=end), "key")
            except PermissionDenied:
                keys = "an unknown number of keys"
            confirm(f"this deletes {keys} from namespace {target.namespace or 'default'}", yes=False)
        try:
            deleted = client.delete_range(
                prefix=prefix,
                start=b"\0" if everything else start,
                end=end,
                progress=lambda count: _status_line(f"deleting: {count:,}"),
            )
        finally:
            _status_line("")
    show(output, "delete-range", {"deleted": str(deleted)}, f"deleted {plural(deleted, 'key')}")


def _status_line(text: str) -> None:
    """Replaces the current line of standard error with `text`, if that is a terminal."""
    if sys.stderr.isatty():
        click.echo(f"\r\x1b[K{text}", nl=False, err=True)
