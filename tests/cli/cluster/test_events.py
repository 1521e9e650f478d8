"""`raftcache events` and the console's events, against a cluster in this process."""

import itertools
import json
from collections import Counter

import pytest

from raftcache.node.admin.event_replication import EventReplicator
from raftcache.server.http.console.cluster import fetch_events
from raftcache.telemetry.journal import EventJournal
from raftcache.toolkit.exits import ExitCode
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.cli.shell import Run
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.cluster import InProcessCluster, administer

DEATH = {"peer_unreachable": 1, "node_down": 1}


@pytest.fixture
def nodes(monkeypatch: pytest.MonkeyPatch, run: Run) -> InProcessCluster:
    """A cluster whose nodes all remember the death of n3, and 300 stalls of n1 after it."""
    servers = RedisServers(3, shards=1)
    serve_admin_calls(servers, monkeypatch)
    journal = EventJournal(1, "n1", itertools.count(1).__next__, run="a")
    journal.record("peer_unreachable", {"peer": 3, "error": "Connection refused"})
    journal.record("node_down", {"peer": "n3"})
    for _ in range(300):
        journal.record("loop_stalled", {})
        journal.end_round()
    for node in servers.nodes:
        EventReplicator(node.server, journal)
    return servers.nodes


def test_the_command_and_the_console_filter_alike(nodes: InProcessCluster, run: Run) -> None:
    """Without a filter, the stalls do not hide the death."""
    for query, shown, omitted in (
        ({}, DEATH | {"loop_stalled": 5}, {"loop_stalled": 295}),
        ({"event": "loop_stalled"}, {"loop_stalled": 100}, {"loop_stalled": 200}),
        ({"level": "error"}, {"node_down": 1}, {}),
        ({"node": "n3"}, DEATH, {}),
        ({"search": "N3"}, DEATH, {}),
        ({"search": "refused"}, {"peer_unreachable": 1}, {}),
    ):
        printed = run("events", "-ojson", *(f"--{name}={value}" for name, value in query.items())).stdout
        for found in (json.loads(printed), administer(nodes, fetch_events(nodes[1].server, query))):
            assert (shown, omitted) == (Counter(each["event"] for each in found["events"]), found["omitted"])


def test_the_command_says_what_it_leaves_out(nodes: InProcessCluster, run: Run) -> None:
    """The option that it names shows the rest."""
    assert "295 loop_stalled; --limit 5000" in run("events").stderr
    assert [302, 2] == [run("events", each).stdout.count("\n") for each in ("--limit=5000", "--exclude=loop_stalled")]
    assert "node_down" in run("events", "--event=loop_stalled", "--event=node_down").stdout
    assert ExitCode.USAGE == run("events", "--search", "x" * 201).exit_code
