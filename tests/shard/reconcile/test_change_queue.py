"""Changes of the cluster metadata take turns: administrators first, and then one change of each user."""

from dataclasses import replace
from functools import partial

import pytest

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import Overloaded, Unavailable
from raftcache.shard.reconcile.change_queue import (
    ADMINISTRATORS,
    EXCLUSIVE_NS_MAX,
    WAIT_NS_MAX,
    WAITING_MAX,
    ChangeQueue,
    user_author,
)
from raftcache.shard.rpc.messages import FORWARD, QUEUE_METADATA_CHANGE, ChangeAuthor
from tests.framework.fakes.clock import ManualClock
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, InProcessNode

ADA, BOB = user_author("ada"), user_author("bob")


def change(node: InProcessNode, author: ChangeAuthor, completed: list[object]) -> None:
    """Starts a change, which appends its author or its error to `completed`."""
    node.engine.topology.replicated_metadata.update(
        lambda metadata: replace(metadata, next_replica=metadata.next_replica + 1),
        lambda outcome: completed.append(author if isinstance(outcome, ClusterMetadata) else outcome),
        author=author,
    )


def test_administrators_go_first_and_users_take_turns() -> None:
    """No change fails, although there are more of them than one has attempts. A read waits for none of them."""
    nodes, completed = InProcessCluster(1), []
    node = nodes.lead(CATALOG)
    for author in [*[ADA] * 12, BOB, ADMINISTRATORS]:
        change(node, author, completed)
    node.engine.topology.replicated_metadata.read(lambda _: completed.append("read"))
    nodes.run()
    assert ["read", ADA, ADMINISTRATORS, ADA, BOB, *[ADA] * 10] == completed


@pytest.mark.slow
@pytest.mark.parametrize("author", [ADMINISTRATORS, BOB])
def test_a_distant_node_succeeds_beside_rivals_on_other_nodes(author: ChangeAuthor) -> None:
    """It has no replica of the catalog, and the other nodes start changes during each of its round trips."""
    nodes, completed, rivals = InProcessCluster(4), [], []
    nodes.make_leader(nodes[1], CATALOG)
    nodes.hold_calls = lambda call: call.kind == FORWARD.number and call.origin is nodes[4]
    change(nodes[4], author, completed)
    nodes.until(lambda: bool(nodes.held), "the first read")
    while nodes.held:
        for rival in (1, 2):
            change(nodes[rival], ADA, rivals)
        nodes.run()
        nodes.let_go(nodes.held.pop(0))
        nodes.run()
    assert ([author], {ADA}) == (completed, set(rivals))


@pytest.mark.slow
def test_a_change_proceeds_if_the_leader_has_no_queue() -> None:
    """A leader of the previous release does not serve the RPC."""
    nodes, completed = InProcessCluster(3), []
    del nodes.make_leader(nodes[1], CATALOG).server.env.rpc._handlers[QUEUE_METADATA_CHANGE.number]
    change(nodes[2], ADA, completed)
    nodes.run()
    assert [ADA] == completed


def test_the_queue_is_bounded_in_length_and_time() -> None:
    """A change that never ends lets the next one start, and those that wait for too long fail without effect."""
    clock, outcomes = ManualClock(), {}
    queue = ChangeQueue(clock)
    for number in range(WAITING_MAX + 2):
        queue.add((1, number), ADA, partial(outcomes.__setitem__, number))
    assert (Overloaded, {0: None}) == (type(outcomes.pop(WAITING_MAX + 1)), outcomes)
    clock.advance_ns(EXCLUSIVE_NS_MAX)
    queue.tick()
    queue.remove((1, 0))
    assert {0: None, 1: None} == outcomes
    clock.advance_ns(WAIT_NS_MAX)
    queue.tick()
    assert {Unavailable} == {type(outcomes[number]) for number in range(2, WAITING_MAX + 1)}


def test_a_finished_change_of_another_node_holds_up_no_other() -> None:
    """The leader's queue is told of its end, so the next change needs no tick."""
    nodes, completed = InProcessCluster(2), []
    nodes.make_leader(nodes[1], CATALOG)
    for node, author in (nodes[2], ADA), (nodes[1], BOB):
        change(node, author, completed)
        nodes.run()
    assert [ADA, BOB] == completed
