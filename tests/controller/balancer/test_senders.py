"""A leader moves to the node that sends most of its requests, and the rest of the balancer agrees."""

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from raftcache.controller.balancer.cluster_view import NodeHealth
from raftcache.controller.balancer.planner import plan
from tests.framework.gateway.redis_servers import RedisServers
from tests.framework.nodes.balanced_cluster import cluster, configure
from tests.framework.nodes.cluster import SHARD, InProcessCluster
from tests.framework.nodes.model_cluster import ModelCluster


def with_sender(shards: int = 1, load: int = 100, **settings: int) -> ModelCluster:
    """Returns three steady nodes. Node 1 leads shard 1, and node 2 begins to send all its requests."""
    model = ModelCluster(3, shards, **settings)
    model.settle()
    model.loads[1], model.senders[1] = load, {2: 1}
    return model


@pytest.mark.slow
@pytest.mark.parametrize(("shards", "load"), [(1, 100), (3, 100), (3, 10_000), (9, 100)])
def test_leader_moves_once_after_a_minute_and_others_make_room(shards: int, load: int) -> None:
    """Balancing evens the leaders out with other shards, and leaves the moved one alone when its load ends."""
    model = with_sender(shards, load)
    assert [] == model.run(3)
    assert [2] == [each.target for each in model.settle() if each.shard == 1]
    assert max(model.carried(led=True)) - min(model.carried(led=True)) <= 1
    model.loads.clear()
    assert [] == model.run(50)


@pytest.mark.parametrize(("load", "shares"), [(2, {2: 1}), (100, {2: 0.6, 0: 0.4}), (100, {2: 0.3, 7: 0.7})])
def test_leader_stays_without_a_main_sender(load: int, shares: dict[int, float]) -> None:
    """Few requests, a narrow majority, and a node without a replica move nothing."""
    model = with_sender(load=load)
    model.senders[1] = shares
    assert [] == model.run(20)


def test_bursts_move_nothing() -> None:
    """Loads that each last less than a minute do not add up."""
    model = with_sender()
    for load in [100, 0] * 10:
        model.loads[1] = load
        assert [] == model.run(2)


@pytest.mark.parametrize("node", [1, 2])
@pytest.mark.parametrize(
    "trouble", [{"cpu_percent": 55}, {"accepts_replicas": False}, {"health": NodeHealth.UNPROVEN}, {"suspect": True}]
)
def test_leader_stays_unless_both_nodes_are_well_and_have_time(node: int, trouble: dict[str, object]) -> None:
    """A node that is half busy, drained, slow or suspect prevents the move."""
    model = with_sender()
    model.run(3)
    view = model.next_view()
    assert any(plan(view))
    assert not any(plan(replace(view, nodes=view.nodes | {node: replace(view.nodes[node], **trouble)})))


def test_switch_and_missing_voter_prevent_the_move() -> None:
    """No leader moves while `balance.leaders` is off, or while a voter is down."""
    assert [] == with_sender(balance_leaders=False).run(20)
    model = with_sender(heal_after_ms=10**9)
    model.down = {0}
    assert [] == model.run(20)


@pytest.mark.slow
def test_wait_doubles_with_each_move_and_is_forgotten() -> None:
    """Clients that always leave the leader's node cause ever fewer transfers."""
    model = with_sender()

    def minutes_to_move() -> int:
        model.senders[1] = {model.voters[1][1]: 1}
        return next(rounds for rounds in range(200) if model.run()) // 3

    assert [1, 2, 4, 8, 16, 32, 32] == [minutes_to_move() for _ in range(7)]
    model.run(200)
    assert 1 == minutes_to_move()


def test_busy_node_does_not_keep_a_shard() -> None:
    """Balancing may take any leadership from a busy node, also the one whose requests it sends."""
    for cpu_percent, moved in ((60, 2), (90, 1)):
        model = with_sender(3)
        model.voters[1], model.cpu_percents[2] = [2, 1, 0], cpu_percent
        model.next_view()
        assert [moved] == [each.shard for each in model.settle()]


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 3])
def test_leader_leaves_a_sender_that_stays_busy_and_returns_later(shards: int) -> None:
    """Bursts move nothing. After a busy minute the leader leaves, until the sender has time to spare again."""
    model = with_sender(shards, 10_000)
    model.run(250)

    def targets(cpu_percent: int, rounds: int) -> list[int]:
        model.cpu_percents[0], model.cpu_percents[2] = 60, cpu_percent
        return [each.target for each in model.run(rounds) if each.shard == 1]

    assert [] == targets(90, 2) + targets(65, 20) + targets(90, 2)
    assert [1] == targets(90, 1)
    assert [] == targets(90, 20) + targets(55, 20)
    assert [2] == targets(40, 20)


@pytest.mark.parametrize(("shards", "sender", "others_percent"), [(1, 1, 0), (1, 2, 60), (3, 2, 0)])
def test_busy_leader_stays_where_a_move_would_not_help(shards: int, sender: int, others_percent: int) -> None:
    """Its clients may have followed it, the other nodes may have no time, or balancing would bring it back."""
    model = with_sender(shards)
    model.senders[1] = {sender: 1}
    model.settle()
    model.cpu_percents.update(dict.fromkeys(model.nodes, others_percent) | {sender: 90})
    assert [] == model.run(20)


@pytest.mark.slow
def test_sender_that_is_busy_only_as_the_leader_gets_it_ever_more_seldom() -> None:
    """In the worst case, the leader moves there and back twice an hour."""
    model, moves = with_sender(), []
    for _ in range(360):
        model.cpu_percents[2] = 90 if model.voters[1][0] == 2 else 40
        moves.append(len(model.run()))
    assert 4 == sum(moves[180:])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_leaders_come_to_rest_wherever_the_clients_are(seed: int) -> None:
    """Clients of many shards at one or two nodes neither gather the leaders there, nor make them flap under noise."""
    draw = random.Random(seed)
    model = ModelCluster(3, draw.choice([2, 3, 6, 12]))
    loads = {shard: draw.choice([0, 10, 20, 20, 40]) for shard in model.voters if shard}
    model.senders = {shard: {draw.randint(0, seed % 2): 1} for shard in loads}
    moved = []
    for _ in range(150):
        for shard, load in loads.items():
            model.loads[shard] = int(load * draw.uniform(0.7, 1.3))
        moved += [each.shard for each in model.run() if "sends most" in each.reason]
    assert len(set(moved)) == len(moved)
    assert max(model.carried(led=True)) - min(model.carried(led=True)) <= 1


def moves_of(model: ModelCluster, shard: int, rounds: int) -> list[int]:
    return [each.target for each in model.run(rounds) if each.shard == shard]


@pytest.mark.parametrize("shards", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_busy_reader_gets_the_leader_and_keeps_it_until_it_writes(shards: int) -> None:
    """The lease relieves a node that mostly reads, so its CPU use neither prevents the move nor undoes it."""
    model = with_sender(shards, 1_000)
    model.reads[1, 2], model.cpu_percents[2], model.cpu_percents[0] = 10_000, 95, 60
    assert [2] == moves_of(model, 1, 30)
    model.loads[1] = 5_000
    assert [1] == moves_of(model, 1, 30)


@pytest.mark.slow
def test_reader_gets_the_leader_while_the_preferred_node_is_down() -> None:
    """Three nodes cannot rebuild the lost replica, so the clients would otherwise miss the lease until its node returns."""
    nodes = cluster("balance.after 1s", "read-leases on", spares=0)
    preferred, leader, reader = (nodes[node] for node in nodes[1].engine.metadata.shards[SHARD].voter_nodes())
    preferred.kill()
    nodes.make_leader(leader)
    for _ in range(300):
        nodes.get(reader, b"k")
        nodes.tick()
    assert reader.leads(SHARD)


def test_busy_reader_keeps_its_shard_when_leaders_are_evened_out() -> None:
    """Balancing takes another leadership from a node that is busy with reads."""
    model = with_sender(3, 0)
    model.voters[1], model.cpu_percents[2], model.reads[1, 2] = [2, 1, 0], 90, 100
    model.next_view()
    model.next_view()
    assert [2] == [each.shard for each in model.settle()]


@pytest.mark.parametrize("reads", [{1: 5_000, 2: 5_000}, {0: 3_000, 1: 3_000, 2: 3_000}, {1: 1_000}])
def test_leader_stays_where_readers_outweigh_the_only_writer(reads: dict[int, int]) -> None:
    """Node 2 sends all writes, but not two thirds of all requests."""
    model = with_sender()
    model.reads.update({(1, node): rate for node, rate in reads.items()})
    assert [] == model.run(20)


@pytest.mark.slow
def test_reader_of_several_shards_attracts_the_one_that_it_reads_most() -> None:
    """Reads at followers count when shards are compared, so no leader follows only to be moved away again."""
    model = ModelCluster(3, 3)
    model.settle()
    model.reads.update({(1, 2): 9_000, (2, 2): 1_000, (3, 2): 7_000})
    model.cpu_percents[2] = 90
    assert [1] == [each.shard for each in model.settle() if each.target == 2]
    assert [] == model.run(100)


def preferred_under(nodes: InProcessCluster, send: Callable[[], object], ticks: int = 40) -> list[object]:
    """Calls `send` in every tick, and returns the names of the nodes that the balancer has preferred."""
    for _ in range(ticks):
        send()
        nodes.tick()
    return [event["to"] for node in nodes for event in node.observer.of("leader_preferred")]


@pytest.mark.slow
def test_leader_follows_forwarded_writes() -> None:
    """In whole nodes the leadership arrives at the sender, and its writes are no longer forwarded."""
    nodes = cluster("balance.after 1s", spares=0)
    nodes.make_leader(nodes[2])
    assert ["n3"] == preferred_under(nodes, lambda: nodes.put(nodes[3], b"k"), 200)
    forwarded = nodes[3].engine.router.forwarded
    nodes.put(nodes[3], b"k")
    assert (True, forwarded) == (nodes[3].leads(SHARD), nodes[3].engine.router.forwarded)


@pytest.mark.slow
def test_clients_that_route_to_the_leader_change_no_preference() -> None:
    """A node that leads for a while does not become the preferred one because clients have followed it."""
    nodes = cluster("balance.after 1s", spares=0)
    nodes.make_leader(nodes[3])
    assert [] == preferred_under(nodes, lambda: nodes.put(nodes[3], b"k"))


@pytest.mark.slow
@pytest.mark.parametrize(("leases", "expected"), [("off", []), ("on", ["n3"])])
def test_reads_that_a_follower_serves_attract_the_leader_only_with_leases(leases: str, expected: list[str]) -> None:
    """Without a lease they need one round trip at either node."""
    nodes = cluster("balance.after 1s", f"read-leases {leases}", spares=0)
    nodes.make_leader(nodes[2])
    assert expected == preferred_under(nodes, lambda: nodes.get(nodes[3], b"k"))


@pytest.mark.slow
def test_redis_reads_count_alike_at_a_follower_and_at_the_leader() -> None:
    """Reads that share a read index count singly in both roles, so a writer does not take the leader from them."""
    servers = RedisServers()
    nodes = servers.nodes
    nodes.make_leader(nodes[2])
    configure(nodes, "balance.after 1s", "read-leases on")
    reader, writer = servers.connect(nodes[3]), servers.connect(nodes[2])

    def send() -> None:
        reader.pipeline(*["GET k"] * 12)
        for _ in range(3):
            writer.call("SET k v")

    assert ["n3"] == preferred_under(nodes, send, 250)
    assert nodes[3].leads(SHARD)


@pytest.mark.slow
def test_sender_with_a_broken_link_gets_no_leader() -> None:
    """The clients of a node that it cannot reach would lose the shard."""
    nodes = cluster("balance.after 1s", "balance off")
    nodes.make_leader(nodes[2])
    nodes.cut(nodes[3], nodes[4])
    assert [] == preferred_under(nodes, lambda: nodes.put(nodes[3], b"k"))


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SET k v", "HINCRBY h f 1"])
@pytest.mark.parametrize(("senders", "expected"), [((3,), ["n3"]), ((2, 3), [])])
def test_redis_commands_count_for_their_node(command: str, senders: tuple[int, ...], expected: list[str]) -> None:
    """Fast paths and leader calls count once each, also at the leader's own node."""
    servers = RedisServers()
    nodes = servers.nodes
    nodes.make_leader(nodes[2])
    configure(nodes, "balance.after 1s")
    wires = [servers.connect(nodes[each]) for each in senders]
    assert expected == preferred_under(nodes, lambda: [wire.call(command) for wire in wires])


@pytest.mark.parametrize("sender", range(3))
def test_new_node_does_not_take_the_replica_of_the_main_sender(sender: int) -> None:
    """Its clients would lose their local reads, and the leader could not return."""
    model = with_sender()
    model.senders[1] = {sender: 1}
    model.run(10)
    model.grow(1)
    moves = model.run(20)
    assert 3 in [each.target for each in moves]
    assert sender not in [each.source for each in moves if each.shard == 1]
