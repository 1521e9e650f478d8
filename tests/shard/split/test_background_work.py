"""How eviction, repairs and snapshots treat the shards of a split, and what a node keeps of one that was removed."""

from collections import deque
from dataclasses import replace

import pytest

from raftcache.catalog.jobs import JobState
from raftcache.catalog.metadata import ClusterMetadata, with_setting
from raftcache.model.ids import ShardId
from raftcache.shard.cache.eviction import warmup
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Lock, ObserveLock
from raftcache.statemachine.tables.meta import ShardPhase
from tests.framework.eviction.cache import CACHE, Cache
from tests.framework.nodes.cluster import SHARD, InProcessNode, join
from tests.framework.nodes.split_cluster import HIGH_KEY, LOW_KEY, LOWER, MIDDLE, UPPER, SplitCluster
from tests.framework.nodes.watch_cluster import watching


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("policy", ["lru", "s3fifo"])
def test_children_inherit_the_eviction_order(policy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keys that were written first and read last are not the next victims in any replica of both children."""
    monkeypatch.setattr(warmup, "STEP_KEYS", 7)
    nodes, keys = SplitCluster(), [b"k%d" % number for number in range(60)]
    cache = Cache(nodes, policy, keys_max=100)
    cache.put(keys)
    nodes.tick(3)
    cache.read(keys[:20] * 2)
    nodes.tick()
    nodes.split()
    nodes.tick(3)
    for child in (LOWER, UPPER):
        cold = {key for key in keys[20:] if (slot_of(key) < MIDDLE) == (child == LOWER)}
        for node in nodes:
            order = node.replica(child).machine.table.indexes.eviction_policies[CACHE]
            assert (True, 10) == (order.has_complete_order, len(cold.intersection(order.victims(10))))


@pytest.mark.slow
def test_filling_and_closed_replicas_are_compared_and_rebuilt() -> None:
    """A replica of a filling child and one of the closed parent come back by snapshot, in the same phase. The consistency
    check then finds that all replicas agree.
    """
    nodes = SplitCluster()
    nodes.put(nodes[2], LOW_KEY)

    def rebuild(shard: ShardId, phase: ShardPhase) -> None:
        node = next(node for node in nodes if node not in (nodes.lead(shard), nodes[2]))
        old = node.replica(shard)
        node.engine.lifecycle.rebuild(old, "a test", from_peers=True)
        nodes.run()
        assert [] == node.engine.lifecycle.without_state(), "the node stays ready"
        nodes.until(lambda: node.replica(shard) is not old and node.replica(shard).machine is not None, "the snapshot")
        nodes.tick(3)
        assert (phase, nodes.machine(shard).ownership) == (
            node.replica(shard).machine.ownership.phase,
            node.replica(shard).machine.ownership,
        )

    job = nodes.begin_split()
    nodes.hold_calls = lambda call: call.kind == FORWARD.number and call.origin is nodes[2]
    nodes.until(lambda: bool(nodes.held), "the copy")
    rebuild(LOWER, ShardPhase.FILLING)
    nodes.hold_calls = lambda call: False
    assert JobState.DONE is nodes.end_of(job).state
    rebuild(SHARD, ShardPhase.CLOSED)
    for shard in (SHARD, LOWER, UPPER):
        leader = nodes.lead(shard)
        leader.engine.repair.consistency_check._begin_round(leader.replica(shard))
        nodes.tick(3)
    events = [each for node in nodes for each in node.observer.events]
    assert {SHARD, LOWER, UPPER} <= {fields["shard"] for name, fields in events if name == "replicas_agree"}
    assert not {"replicas_differ", "damage_found"} & {name for name, _ in events}
    assert b"v" == nodes.value(LOW_KEY)


def traces_of(node: InProcessNode, shard: ShardId, ids: set[int]) -> list[str]:
    """Returns the paths from the node's engine to each replica of `shard`, and to each collection with one of `ids`."""
    found, seen, queue = [], set(), deque([("engine", node.engine)])
    while queue:
        path, value = queue.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if isinstance(value, Replica):
            found += [path] * (value.shard == shard)
        elif isinstance(value, dict):
            found += [path for key in value if ids & set(key if isinstance(key, tuple) else [key])]
            queue += [(f"{path}[]", each) for each in (*value, *value.values())]
        elif isinstance(value, list | tuple | set | deque):
            found += [path] * (isinstance(value, set) and bool(ids & value))
            queue += [(f"{path}[]", each) for each in value]
        elif type(value).__module__.startswith(("raftcache.shard", "raftcache.node", "raftcache.controller")):
            names = [*getattr(value, "__dict__", ()), *getattr(value, "__slots__", ())]
            queue += [(f"{path}.{name}", getattr(value, name, None)) for name in names]
    return found


@pytest.mark.slow
@pytest.mark.interpreted
def test_nothing_is_left_of_a_removed_shard() -> None:
    """No component of a node keeps a replica of a shard that was split and removed, or an entry under its id."""
    nodes = SplitCluster()

    def prepare(metadata: ClusterMetadata) -> ClusterMetadata:
        # These ids are unlike any other number.
        return replace(with_setting(metadata, "split.retention", "3s"), next_shard=5000, next_replica=7000)

    nodes[1].engine.topology.replicated_metadata.update(prepare, lambda _: None)
    join(nodes, nodes.add(), nodes[1])
    cache = Cache(nodes, "lru", keys_max=100)
    cache.put([LOW_KEY, HIGH_KEY])
    _, shard = nodes.split()
    ids = {shard, *[placed.replica for placed in nodes[1].engine.metadata.shards[shard].replicas]}
    for node in nodes:
        watching(node)
        claim = nodes.ask(node, Lock(HIGH_KEY, 60_000)).result.claim
        nodes.ask(node, ObserveLock(HIGH_KEY, claim, 1000))
    leader = nodes.lead(shard)
    leader.engine.repair.consistency_check._begin_round(leader.replica(shard))
    leader.engine.storage.checkpointer.begin(leader.replica(shard))
    nodes.tick(3)
    nodes.split(shard, 12_000)
    nodes.until(lambda: not any(node.engine.local(shard) for node in nodes), "the shard to be removed")
    nodes.tick(40)
    assert [] == sorted({path for node in nodes for path in traces_of(node, shard, ids)})
