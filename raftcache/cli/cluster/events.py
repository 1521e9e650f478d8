"""`raftcache events`: what has happened in the cluster, and why."""

import difflib
import time
from collections import Counter
from typing import Any

import click

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.terminal import output_width, red, terminal_size, visible_length, wrap, yellow
from raftcache.clock import SystemClock
from raftcache.telemetry.events import LIMIT_DEFAULT, LIMIT_MAX, REPEATS_DEFAULT
from raftcache.telemetry.journal import JOURNALED_EVENTS
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError
from raftcache.toolkit.failures import translate_errors
from raftcache.toolkit.options import Target, parse_seconds, target_options
from raftcache.toolkit.output import (
    JSON,
    Document,
    as_document,
    format_timestamp,
    note,
    output_option,
    printable,
    write_json,
)

FOLLOW_SECONDS = 1.0
LATE_MS = 60_000
"""How much older than the newest event an event may be and still be shown by `--follow`. Events of different nodes
arrive out of order.
"""
SHARDS_SHOWN_MAX = 8
NAME_CHARS = 18
"""The width of the column of event names. Most names are shorter."""


def _parse_since(text: str) -> int:
    """Parses a duration, and returns the time that long ago in milliseconds since 1970. Raises: `BadParameter`."""
    if not (seconds := parse_seconds(text)):
        raise click.BadParameter(f"{text!r} is not a duration; write 30s, 10m or 7d")
    return max(0, SystemClock().wall_ms() - int(seconds * 1000))


def _parse_event_name(text: str) -> str:
    """Returns `text` if it names a kind of event that the cluster records. Raises: `BadParameter`."""
    if text not in JOURNALED_EVENTS:
        near = difflib.get_close_matches(text, JOURNALED_EVENTS, cutoff=0.5)
        hint = f"did you mean {' or '.join(near)}?" if near else "see `raftcache help metrics-and-events`"
        raise click.BadParameter(
            f"the cluster does not record an event named {text!r}; {hint} (`raftcache help changelog` lists renamed events)"
        )
    return text


@click.command()
@target_options
@output_option
@click.option(
    "--since",
    "since_ms",
    type=_parse_since,
    metavar="DURATION",
    help="Only events within this period, such as 10m, 2h or 7d.",
)
@click.option("--level", type=click.Choice(["info", "warning", "error"]), help="Only events at least this severe.")
@click.option(
    "--event", "names", type=_parse_event_name, multiple=True, metavar="NAME", help="Only this event; may be repeated."
)
@click.option(
    "--exclude",
    "excluded_names",
    type=_parse_event_name,
    multiple=True,
    metavar="NAME",
    help="Exclude this event; may be repeated.",
)
@click.option("--search", metavar="TEXT", help="Only events with this text in their name or details.")
@click.option("--node", metavar="NODE", help="Only events from or about this node, which may be a former member.")
@click.option("--shard", type=click.IntRange(0, 2**32 - 1), metavar="SHARD", help="Only events of this shard.")
@click.option(
    "--limit", type=click.IntRange(1, LIMIT_MAX), metavar="N", help="Show the newest N events, including all repeats."
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
def events(target: Target, output: str, follow: bool, **conditions: Any) -> None:
    """Show what has happened in the cluster, and why.

    Lists events such as elections, jobs, detected corruption and membership changes, oldest first. The cluster keeps a
    few thousand events, including events from former nodes. The command works without a quorum.

    By default, it shows up to 100 events, and only the five newest occurrences of a repeated event, so that frequent
    events do not hide rare ones. Use --event or --limit to see all occurrences.

    \b
    raftcache events --since 1h --level warning
    raftcache events --shard 1 --event leader_elected
    raftcache events --search flush
    raftcache events --follow -o json | jq '.events[]'
    """
    request = admin_pb2.ListEventsRequest(**conditions)
    if not request.limit:
        request.repeats_max = LIMIT_DEFAULT if request.names else REPEATS_DEFAULT
    found = _list_events(target, request)
    if found.silent_nodes:
        note(f"no response from {', '.join(found.silent_nodes)}: their latest events may be missing")
    _print_events(found, output)
    if found.omitted and not request.limit and output != JSON:
        counts = ", ".join(f"{count:,} {name}" for name, count in Counter(found.omitted).most_common())
        note(f"older events not shown: {printable(counts.encode())}; --limit {LIMIT_MAX} shows them")
    if follow:
        _follow(target, request, found, output)
    elif not found.events and output != JSON:
        note("no such events")


def _follow(
    target: Target, request: admin_pb2.ListEventsRequest, shown: admin_pb2.ListEventsResponse, output: str
) -> None:
    """Prints new events until it is interrupted. `shown` holds those that are already printed."""
    seen = {(event.time_ms, event.id) for event in shown.events}
    # What the first listing has left out stays out.
    omitted_until = dict.fromkeys(shown.omitted, max(seen, default=(0, "")))
    omitted_until |= {event.name: (event.time_ms, event.id) for event in shown.events if event.name in shown.omitted}
    request.limit, request.repeats_max = LIMIT_MAX, 0
    while True:
        time.sleep(FOLLOW_SECONDS)
        newest_ms = min(max(seen, default=(0, ""))[0], SystemClock().wall_ms())
        request.since_ms = max(request.since_ms, newest_ms - LATE_MS)
        seen = {each for each in seen if each[0] >= request.since_ms}
        try:
            found = _list_events(target, request)
        except CliError as failure:
            note(f"raftcache: {failure.message}")
            continue
        new = {
            key: event
            for event in found.events
            if (key := (event.time_ms, event.id)) > omitted_until.get(event.name, (0, "")) and key not in seen
        }
        seen.update(new)
        if new:
            _print_events(admin_pb2.ListEventsResponse(events=new.values(), silent_nodes=found.silent_nodes), output)


def _list_events(target: Target, request: admin_pb2.ListEventsRequest) -> admin_pb2.ListEventsResponse:
    """Asks a node for the recorded cluster events that match `request`. Raises: `CliError`."""
    with translate_errors(writes=False), AdminClient(target) as admin:
        return admin.query(request)


def _print_events(found: admin_pb2.ListEventsResponse, output: str) -> None:
    if output == JSON:
        write_json("events", as_document(found, events=[event_document(event) for event in found.events]))
    else:
        for event in found.events:
            click.echo(event_text(event, fit=terminal_size() is not None))


def event_text(event: admin_pb2.ClusterEvent, *, fit: bool = False) -> str:
    """Formats an event as one styled line. With `fit`, a line that is too long for the terminal is wrapped."""
    details = [f"{event.count} times"] if event.count > 1 else []
    if event.shards:
        more = ",..." if len(event.shards) > SHARDS_SHOWN_MAX else ""
        details.append(f"shard={','.join(map(str, event.shards[:SHARDS_SHOWN_MAX]))}{more}")
    details += [f"{name}={value}" for name, value in sorted(event.fields.items()) if name != "reason" and value]
    if reason := event.fields.get("reason"):
        details.append(f"({reason})")
    level = {"warning": yellow, "error": red}.get(event.level, str)(f"{event.level:7}")
    time_text = click.style(format_timestamp(event.time_ms), dim=True)
    source = f"{printable(event.node_name.encode())}  {click.style(printable(event.name.encode()), bold=True)}"
    head, rest = f"{time_text}  {level}  {source}", printable(" ".join(details).encode())
    line = f"{head}{' ' * (NAME_CHARS - len(event.name))}  {rest}".rstrip()
    if not fit or visible_length(line) <= output_width():
        return line
    if visible_length(head) > output_width():
        head, rest = f"{time_text}  {level}", f"{click.unstyle(source)}  {rest}"
    return f"{head}\n{wrap(rest, prefix='    ')}"


def event_document(event: admin_pb2.ClusterEvent) -> Document:
    """Returns an event as a JSON document."""
    return as_document(
        event,
        omit=("time_ms", "name", "node_name"),
        time=format_timestamp(event.time_ms),
        event=event.name,
        node=event.node_name,
        node_id=str(event.node),
    )
