"""Events in a cluster: reasons, copies, lost nodes, and the times of problems."""

import pytest

from raftcache.node.admin.event_replication import STORE_EVENTS, EventReplicator, event_peers
from raftcache.node.outages import DOWN_SECONDS, OutageReporter
from raftcache.node.status import ProcessFindings
from raftcache.telemetry.events import LIMIT_MAX, EventFilter, JournalEvent
from raftcache.telemetry.journal import BYTES_MAX, EventJournal
from raftcache.telemetry.problem_times import ProblemTimes
from tests.framework.nodes.cluster import CATALOG, SHARD, InProcessCluster, InProcessNode, RecordedRpc, administer
from tests.framework.nodes.metadata import cluster_info


class Journals:
    """Four nodes with journals; three of them are event peers."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self.nodes = InProcessCluster(4, init=False)
        kept = event_peers(self.nodes.init(1))
        self.peers = [self.nodes[node] for node in kept]
        (self.other,) = set(self.nodes) - set(self.peers)
        self.of: dict[InProcessNode, EventJournal] = {}
        self._copies: dict[InProcessNode, EventReplicator] = {}
        for node in self.nodes:
            self.attach(node, bytes_max)

    def attach(self, node: InProcessNode, bytes_max: int = BYTES_MAX) -> None:
        assert node.server is not None
        self.of[node] = EventJournal(
            node.node, "n", node.clock.wall_ms, run=f"{node.node}.{node.generation}", bytes_max=bytes_max
        )
        self._copies[node] = EventReplicator(node.server, self.of[node])

    def copy(self, rounds: int = 1) -> list[RecordedRpc]:
        """Returns the requests of the last round."""
        for _ in range(rounds):
            before = len(self.nodes.calls)
            for node, copies in self._copies.items():
                if node.server is not None:
                    copies.tick()
            self.nodes.run()
        return [call for call in self.nodes.calls[before:] if call.kind == STORE_EVENTS.number]

    def ask(self, node: InProcessNode) -> tuple[list[JournalEvent], list[str]]:
        found = administer(self.nodes, node.administration.diagnostics.events(EventFilter(limit=LIMIT_MAX)))
        return found.events, found.silent_nodes


def test_a_storm_without_a_quorum_outlives_the_node_that_reported_it() -> None:
    """A thousand events are copied to the last event peer in one request, and outlive the node that recorded them."""
    journals = Journals()
    last, *lost = journals.peers
    for node in lost:
        node.crash()
    for shard in range(1000):
        journals.of[journals.other].record("leader_elected", {"shard": shard})
    assert 1 == len(journals.copy())
    journals.other.crash()
    events, silent = journals.ask(last)
    assert (list(range(1000)), 3) == ([shard for event in events for shard in event.shards], len(silent))


def test_events_outlive_all_who_first_kept_them() -> None:
    """An event peer that comes back empty gets the history from the others, and nothing is listed twice."""
    journals = Journals()
    journals.of[journals.other].record("damage_found", {})
    journals.copy(3)
    journals.other.crash()
    for node in journals.peers:
        node.crash()
        node.start()
        journals.attach(node)
        journals.of[node].record("node_started", {})
        journals.copy(4)
    assert ["damage_found", *3 * ["node_started"]] == sorted(event.name for event in journals.ask(node)[0])


@pytest.mark.slow
def test_a_page_that_gets_lost_is_sent_again() -> None:
    """Only one page of events is in flight to each event peer, and a lost one is sent again."""
    journals = Journals()
    journals.nodes.hold_calls = lambda call: call.kind == STORE_EVENTS.number
    journals.of[journals.other].record("disk_low", {})
    assert [3, 0] == [len(journals.copy()), len(journals.copy())]
    journals.nodes.hold_calls = lambda call: False
    journals.nodes.tick(21)
    journals.copy()
    assert [1, 1, 1] == [len(journals.of[node].lines()) for node in journals.peers]


def test_an_outage_is_reported_once_and_a_short_one_not_at_all() -> None:
    """The events name the member, so they stay readable after its removal."""
    nodes = InProcessCluster(3)
    reporter = OutageReporter(nodes[1].server)
    for seconds in (DOWN_SECONDS, 60):
        nodes[3].crash()
        for _ in range(seconds):
            reporter.tick()
        nodes[3].start()
        nodes.tick()
        reporter.tick()
    assert ["n3"] == [each["peer"] for each in nodes[1].observer.of("node_down")]
    assert [{"peer": "n3", "seconds": 60}] == nodes[1].observer.of("node_up")


def test_full_journals_come_to_rest() -> None:
    """Full journals stop exchanging events, instead of sending each other what they have dropped."""
    journals = Journals(bytes_max=2000)
    for number in range(20):
        for node, journal in journals.of.items():
            node.clock.advance_ms(1)
            journal.record(
                ("disk_low", "disk_slow", "state_lost")[number * node.node % 3], {"reason": "x" * number * 7}
            )
        assert journals.copy()
    assert [] == journals.copy(6)


@pytest.mark.slow
def test_elections_say_why() -> None:
    """Election events give their reason for a start, a leader transfer and both sides of a partition."""
    nodes = InProcessCluster(3)

    def reasons(node: InProcessNode, name: str) -> list[object]:
        return [fields["reason"] for fields in node.observer.of(name) if fields["shard"] == SHARD]

    first = nodes.lead()
    assert ["this replica has not heard from a leader since it started"] == reasons(first, "leader_elected")
    administer(nodes, first.administration.transfer_leader(SHARD, None))
    second = nodes.lead()
    assert ["an operator requested it"] == reasons(first, "leader_transfer_started")
    assert [] == reasons(first, "leader_stepped_down")
    assert [f"n{first.node} transferred its leadership"] == reasons(second, "leader_elected")
    nodes.isolate(second)
    nodes.until(lambda: bool(reasons(second, "leader_stepped_down")), "the leader to give up")
    assert ["no majority responded"] == reasons(second, "leader_stepped_down")
    assert f"the leader on n{second.node} stopped responding" == reasons(nodes.lead(), "leader_elected")[-1]


def test_leader_that_finds_its_successor_in_office_has_not_stepped_down() -> None:
    """A leader that gets a vote request and its successor's first entry together does not report that it stepped
    down.
    """
    nodes = InProcessCluster(3)
    nodes.make_leader(nodes[1])
    nodes.until(nodes.caught_up, "the first entry")
    nodes[2].replica().election.role = nodes[1].replica().raft.role
    nodes.put(nodes[1], b"k")
    nodes.run()
    assert [] == nodes[2].observer.of("leader_stepped_down")


@pytest.mark.slow
def test_a_problem_dates_from_its_latest_beginning() -> None:
    """A problem's start time is that of its latest onset, not of an earlier one or of the status request."""
    nodes = InProcessCluster(3)
    nodes.lead(CATALOG)
    node = nodes.lead()
    onsets = ProblemTimes(node.clock.wall_ms)
    node.observer.event = lambda name, **fields: onsets.record(name, fields)  # type: ignore[method-assign]
    for node.memory_free in (0, 1 << 40, 0):
        nodes.tick()
    began_ms = node.clock.wall_ms()
    nodes.isolate(node)
    nodes.tick(60)
    response = node.server.status()
    response.findings = ProcessFindings(notices={"b'key' is odd": "of_a_newer_release"}, since_ms=onsets.since_ms)
    found = {each.code: each for each in cluster_info(node.engine.metadata, {node.node: response}).findings}
    assert began_ms == found["memory_full"].since_ms
    assert began_ms < found["quorum_lost"].since_ms <= began_ms + 4000
    assert "raftcache help quorum-lost" in found["quorum_lost"].advice
    assert found["node_notice"].text.endswith("<hidden> is odd")
