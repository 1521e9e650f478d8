"""The liveness phase: a majority heals, the rest stays down or cut off, and every shard must commit again within a
bound.

After the last fault a follower waits at most two election timeouts (Thesis §9.3), and a split vote costs another round.
A replica may have to be rebuilt, and a log repaired one rejected `Append` at a time. Requests wait for a leader until
the node's timeout, and a client retries after its own. The bound of twelve simulated seconds is ten times an election
timeout; the time that seeds really need is reported.

The majority may include a replica that has lost its state. The shard must still commit, if another replica has a state
and their logs together continue it. A shard need not commit if its leader has made its majority depend on the other
nodes before it could notice that they are gone, for example by promoting a learner there.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from raftcache.clock import NS_PER_MS
from raftcache.errors import OutcomeUnknown, Overloaded, RaftCacheError
from raftcache.model.ids import CATALOG_SHARD, NodeId, ShardId
from raftcache.raft.log_repair import OPEN_END
from raftcache.raft.quorum import majority_of
from raftcache.shard.replica.replica import Replica
from raftcache.shard.request import Reply, Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import Put
from tests.simulation.checkers.convergence import run_until
from tests.simulation.world.event_kinds import EventKind

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

BOUND_MS = 12_000
TIMEOUT_NS = 500 * NS_PER_MS
"""The timeout of a probe's first attempts. It grows, because in a slow world a write waits longer behind those of the
clients.
"""
TIMEOUT_NS_MAX = 2_000 * NS_PER_MS


def heal_a_majority(world: World) -> int:
    """Heals a majority of the nodes, and runs until every shard has committed a write. Returns the milliseconds that
    took, or -1.
    """
    core = choose_core(world)
    for node in world.nodes.values():
        if node.node not in core and world.plan.left_out == "down":
            node.held_down = True
            if node.server is not None:
                node.end("left out", "kill", 1)
    world.heal(core)
    waiting, without_majority = start_probes(world), set[int]()
    raft = world.plan.settings.raft
    noticed_ns = world.now_ns + 2 * raft.election_timeout_ticks * raft.tick_ns

    def have_committed() -> bool:
        if world.now_ns <= noticed_ns:
            without_majority.update(_shards_without_majority(world))
        return not waiting()

    took = run_until(world, have_committed, bound_ms=BOUND_MS)
    if took < 0 and not world.problems and (further_ms := _refill_ms(world) + _catch_up_ms(world)):
        more = run_until(world, have_committed, bound_ms=further_ms)
        took = -1 if more < 0 else BOUND_MS + more
    if took < 0 and not world.problems:
        excused = (without_majority & _shards_without_majority(world)).union(
            each for each in (CATALOG_SHARD, *world.splits.needed()) if _needs_an_absent_state(each, core, world)
        )
        if stuck := [
            shard for shard in waiting() if shard not in excused and world.splits.parents.get(shard) not in excused
        ]:
            world.fail(
                "liveness", f"{sorted(core)} are healed for {BOUND_MS} ms, and shards {stuck} have not committed"
            )
        else:
            world.checker.count("shards that needed an absent node")
    return took


def start_probes(world: World) -> Callable[[], list[int]]:
    """Starts a write to every shard, and returns a function that lists the shards that have yet to commit."""
    probes = [Probe(world, shard) for shard in world.splits.owners()]
    for probe in probes:
        probe.send()

    def waiting() -> list[int]:
        shards = [world.shard_of(probe.key) for probe in probes if not probe.answered]
        return shards if _catalog_committed(world) else [CATALOG_SHARD, *shards]

    return waiting


def _healed_replicas(world: World) -> list[Replica]:
    engines = [engine for node in world.healed if (engine := world.nodes[node].engine) is not None]
    return [replica for engine in engines for replica in engine.replicas.values()]


def _shards_without_majority(world: World) -> set[int]:
    """Returns the shards in which a healed replica knows a configuration whose majority needs another node.

    Unlike in `_keeps_majority`, a replica that is in no node's log counts as present, because its loss is no excuse.
    """
    absent = {
        each for node in world.nodes.values() if node.node not in world.healed for each in world.replicas_of(node)
    }
    return {
        replica.shard
        for replica in _healed_replicas(world)
        for half in (replica.raft.configuration.voters, replica.raft.configuration.voters_outgoing)
        if half and len(set(half) - absent) < majority_of(len(half))
    }


def _refill_ms(world: World) -> int:
    """Returns the further time that damaged logs need in a world in which they fetch only one entry in each tick, and
    the time for an election after that. It is 0 in other worlds, and if no log is known to lack entries.
    """
    settings = world.plan.settings
    missing = [
        max(0, floor[1] - replica.raft.last_index)
        for replica in _healed_replicas(world)
        if (floor := replica.raft.vote_floor) is not None and floor[1] != OPEN_END
    ]
    if settings.raft.committed_bytes_max_per_ready > 1 or not missing:
        return 0
    return 2 * max(missing) * settings.raft.tick_ns // NS_PER_MS + BOUND_MS // 2


def _catch_up_ms(world: World) -> int:
    """Returns the further time that lagging followers need in a world in which each round trip carries one entry. It
    allows a tick for each entry, and is 0 in other worlds.
    """
    raft = world.plan.settings.raft
    if raft.append_bytes_max > 1 or raft.inflight_messages_max > 1:
        return 0
    last_indexes: dict[ShardId, list[int]] = {}
    for replica in _healed_replicas(world):
        last_indexes.setdefault(replica.shard, []).append(replica.raft.last_index)
    return max((max(each) - min(each) for each in last_indexes.values()), default=0) * raft.tick_ns // NS_PER_MS


def choose_core(world: World) -> frozenset[NodeId]:
    """Returns the nodes to heal: all but a minority, such that every known configuration keeps its majorities and each
    group can elect a leader.
    """
    draw = random.Random(f"core {world.seed}")
    able = [node.node for node in world.nodes.values() if not node.condemned]
    if world.plan.left_out == "none" or len(able) < len(world.nodes):
        return frozenset(able)
    out = draw.sample(able, draw.randint(1, max(1, (len(able) - 1) // 2)))
    if world.plan.flips_node not in (0, *out) and world.nodes[NodeId(world.plan.flips_node)].flipped_segment >= 0:
        # The entries that its log has lost may be on one other node only, so no group should depend on it.
        out = [NodeId(world.plan.flips_node)]
    if world.plan.planner:
        out = [node for node in able if world.nodes[node].lost_ns]
    while out:
        core = frozenset(able) - set(out)
        if all(_keeps_majority(half, core, world) for half in _halves(world)) and all(
            _somebody_can_win(shard, core, world) for shard in (CATALOG_SHARD, *world.splits.needed())
        ):
            return core
        out.pop()
    return frozenset(able)


def _halves(world: World) -> set[tuple[int, ...]]:
    configurations = [
        each
        for node in world.nodes.values()
        for replica in world.replicas_of(node)
        for each in world.checker.configurations(replica)
    ]
    return {half for each in configurations for half in (each.voters, each.voters_outgoing) if half}


def _keeps_majority(half: tuple[int, ...], core: frozenset[NodeId], world: World) -> bool:
    inside = sum(any(replica in world.replicas_of(world.nodes[node]) for node in core) for replica in half)
    return inside >= majority_of(len(half))


def _somebody_can_win(shard: ShardId, core: frozenset[NodeId], world: World) -> bool:
    """Returns whether a replica on the `core` nodes can win an election with only their votes (Raft §5.4.1).

    A majority alone does not ensure that. A learner may have the newest log without knowing that it was promoted. Then
    the others need its vote and do not get it, and it does not campaign itself.

    The vote of a replica without a state counts however long its log is, because it offers that log to the candidate.
    """
    inside = {replica for node in core for replica in world.replicas_of(world.nodes[node])}
    known = {replica: found for replica, found in world.checker.last_known_logs(shard).items() if replica in inside}
    for candidate, (end, configuration) in known.items():
        halves = [half for half in (configuration.voters, configuration.voters_outgoing) if half]
        willing = {voter for voter in known if known[voter][0] <= end or world.checker.is_stateless(voter)}
        votes = [len(willing.intersection(half)) for half in halves]
        if any(candidate in half for half in halves) and all(
            count >= majority_of(len(half)) for count, half in zip(votes, halves, strict=True)
        ):
            return True
    return False


def _needs_an_absent_state(shard: ShardId, core: frozenset[NodeId], world: World) -> bool:
    """Returns whether a replica on the `core` nodes has lost its state, and with it committed entries that no other
    replica there has, in its state or its log.
    """
    engines = [world.nodes[node].engine for node in core]
    replicas = [replica for engine in engines if engine is not None and (replica := engine.local(shard)) is not None]

    def continues(lost: Replica, holder: Replica) -> bool:
        start = lost.log.start_index
        return start <= holder.log.start_index or holder.log.term(start) == lost.log.term(start)

    return len(core) < len(world.nodes) and any(
        lost.raft.snapshot_wanted
        and (not lost.state.was_outdated or all(each.machine is None for each in replicas))
        and not any(continues(lost, each) for each in replicas if each.machine is not None)
        for lost in replicas
    )


def _catalog_committed(world: World) -> bool:
    """Returns whether a healed node leads the catalog and has committed an entry in its own term. No probe writes to
    the catalog.
    """
    for node in world.healed:
        engine = world.nodes[node].engine
        replica = engine.local(CATALOG_SHARD) if engine is not None else None
        if replica is not None and replica.is_leader and replica.raft.committed_in_own_term():
            return True
    return False


@dataclass(slots=True, eq=False)
class Probe:
    """Writes to a key of one shard until it succeeds, there or in the child to which a split has moved the key."""

    world: World
    shard: int
    answered: bool = False
    key: bytes = field(init=False)
    _random: random.Random = field(init=False)
    _attempt: int = 0
    _timeout_ns: int = TIMEOUT_NS
    _node: SimulatedNode | None = None

    def __post_init__(self) -> None:
        self._random = random.Random(f"probe {self.world.seed} {self.shard}")
        self.key = self._key()

    def send(self) -> None:
        if self.answered:
            return
        self._attempt += 1
        attempt = self._attempt
        self.world.after(self._timeout_ns + 100 * NS_PER_MS, lambda: self._again(attempt), kind=EventKind.CLIENT)
        nodes = [node for node in self.world.reachable() if node.engine is not None]
        if not nodes:
            return
        node = self._node = self._random.choice(nodes)
        key = self.key
        request = Request(None, Put(key, b"probe"), slot_of(key), node.clock.monotonic_ns() + self._timeout_ns)
        self.world.submit(node, request, self)

    def _again(self, attempt: int) -> None:
        if attempt == self._attempt:
            self.send()

    def _key(self) -> bytes:
        for number in range(10_000):
            key = b"probe%d" % number
            if self.world.shard_of(key) == self.shard:
                return key
        raise AssertionError(f"no key lies in shard {self.shard}")

    def deliver(self, replies: list[Reply]) -> None:
        # All attempts share this sink, so the replies may belong to several.
        for reply in replies:
            if isinstance(reply.result, Overloaded):
                # It shared an entry with others' values, which did not fit. Clients try again soon; so must the probe.
                self.world.after(
                    self._random.randint(1, 50) * NS_PER_MS, partial(self._again, self._attempt), kind=EventKind.CLIENT
                )
            elif isinstance(reply.result, OutcomeUnknown):
                self._timeout_ns = min(self._timeout_ns * 3 // 2, TIMEOUT_NS_MAX)
            elif not isinstance(reply.result, RaftCacheError):
                self.answered = True
                assert self._node is not None, "an answer to nobody's question"
                self.world.checker.written(self._node, reply.shard, reply.index)
