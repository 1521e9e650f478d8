"""`raftcache watch`: prints one line for each change of a key, as it happens."""

from itertools import islice

import click

from raftcache.cli.data.keys import entry_document, printable_value
from raftcache.client.model.results import EventKind
from raftcache.client.sync_client import Client
from raftcache.client.watch import Event
from raftcache.errors import Compacted
from raftcache.toolkit.connect import complete_key, require_cluster
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, keys_options, text_bytes
from raftcache.toolkit.output import JSON, bytes_document, note, output_option, printable, show, write_json


@click.command()
@click.argument("key", type=text_bytes, required=False, shell_complete=complete_key)
@click.option("--prefix", type=text_bytes, metavar="TEXT", help="Watch all keys with this prefix.")
@click.option("--from", "start", type=text_bytes, metavar="KEY", help="Start at this key.")
@click.option("--to", "end", type=text_bytes, metavar="KEY", help="End before this key.")
@click.option("--position", metavar="TOKEN", help="Continue where an earlier watch ended.")
@click.option("--previous", is_flag=True, help="Show the previous value too.")
@click.option(
    "--only",
    "kinds",
    type=click.Choice(["put", "delete", "expired", "evicted"]),
    multiple=True,
    help="Show only this kind of event. May be repeated.",
)
@click.option("--events", type=click.IntRange(0), metavar="N", help="Exit after N events; 0 prints only the position.")
@keys_options
@output_option
def watch(
    key: bytes | None,
    prefix: bytes | None,
    start: bytes | None,
    end: bytes | None,
    position: str | None,
    previous: bool,
    kinds: tuple[EventKind, ...],
    events: int | None,
    target: Target,
    output: str,
) -> None:
    """Show changes to keys as they happen.

    You can watch KEY, a prefix, a range, or all keys. Each line contains the kind of event, the key, the value and,
    with --previous, the previous value, separated by tabs. The watch resumes automatically if a node fails. When the
    command exits, it prints a position that you can pass to --position to continue.

    \b
    raftcache watch config/mode
    raftcache watch --prefix session: --only expired --previous
    raftcache watch --prefix config/ --events 1 -o json
    """
    if (key is not None) + (prefix is not None) + (start is not None or end is not None) > 1:
        raise click.UsageError("specify only one of KEY, --prefix, or a range with --from and --to")
    require_cluster(target)
    with (
        translate_errors(writes=False),
        Client(**target.client_arguments(), routing="gateway") as client,
        client.watch(
            key,
            prefix=prefix,
            start=start,
            end=end,
            position=position,
            previous=previous,
            kinds=kinds,
            timeout=target.timeout,
        ) as changes,
    ):
        if events == 0:
            show(output, "position", {"position": changes.position}, changes.position)
            return
        advice = ""
        try:
            for event in islice(changes, events):
                if output == JSON:
                    _print_event_json(event, changes.position)
                else:
                    _print_event_line(event)
        except Compacted as error:
            advice = f"list the keys again, then: --position {error.position}"
            raise
        finally:
            note(advice or f"to continue: --position {changes.position}")


def _print_event_line(event: Event) -> None:
    values = ["" if entry is None else printable_value(entry) for entry in (event.entry, event.previous)]
    click.echo("\t".join([event.kind, printable(event.key), *values]).rstrip("\t"))


def _print_event_json(event: Event, position: str) -> None:
    """Prints one change of a watched key as a line of JSON, with the `position` from which a watch can resume."""
    write_json(
        "event",
        {
            "kind": event.kind,
            "key": bytes_document(event.key),
            "shard": event.shard,
            "revision": str(event.revision),
            "entry": entry_document(event.entry),
            "previous": entry_document(event.previous),
            "position": position,
        },
    )
