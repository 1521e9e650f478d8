"""Random sequences of requests, faults and rebuilds.

Every request gets exactly one reply, at most a tick after its deadline. A definite error means that the request had no
effect and never will.
"""

from collections import Counter
from dataclasses import dataclass, field
from random import Random

import pytest

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, OutcomeUnknown
from raftcache.model.ids import ShardId
from raftcache.shard.request import Consistency
from raftcache.shard.rpc.messages import FORWARD
from raftcache.statemachine.operations import Increment, IncrementResult, Scan, WriteResult
from tests.framework.nodes.cluster import SHARD, InProcessCluster, InProcessNode, PendingRequest, RecordedRpc

STEPS = 250
SEEDS = range(12)
KEYS = [b"k%d" % number for number in range(5)]


@dataclass
class Run:
    """A cluster and its random requests and faults, for one seed."""

    seed: int
    random: Random = field(init=False)
    nodes: InProcessCluster = field(init=False)
    asked: list[tuple[InProcessNode, int, PendingRequest]] = field(default_factory=list)
    """Through which node, in which of its runs."""
    streams: dict[tuple[int, int, bytes], list[PendingRequest]] = field(default_factory=dict)
    """The ordered writes of one key through one run of a node."""
    forgets: bool = False
    """Queues lose what they hold now and then, as if by a bug."""

    def __post_init__(self) -> None:
        self.random = Random(self.seed)
        draw = self.random
        self.nodes = InProcessCluster(
            4,
            shards=2,
            seed=self.seed,
            batches_in_flight_max=draw.choice([1, 2, 4]),
            entry_commands_max=draw.choice([1, 3, 100]),
            read_rounds_in_flight_max=draw.choice([1, 4]),
            in_flight_requests_max=draw.choice([8, 20_000]),
            leader_timeout_ms=draw.choice([200, 2_000]),
            sync_inline_below_us=draw.choice([-1, 1_000]),
            log_bytes_per_checkpoint=draw.choice([500, 1 << 30]),
        )

    def up(self) -> list[InProcessNode]:
        return [node for node in self.nodes if node.server is not None]

    def submit(self, count: int) -> None:
        draw, nodes = self.random, self.nodes
        node = draw.choice(self.up())
        timeout_ns = draw.choice([50, 500, 3_000]) * NS_PER_MS
        ordered = draw.random() < 0.5
        for _ in range(count):
            key = draw.choice(KEYS)
            match draw.randrange(6):
                case 0:
                    asked = nodes.get(node, key, timeout_ns=timeout_ns, run=False)
                case 1:
                    asked = nodes.get(node, key, timeout_ns=timeout_ns, run=False, consistency=Consistency.STALE)
                case 2:
                    asked = nodes.ask(node, Scan(b"", None), timeout_ns=timeout_ns, run=False, shard=SHARD)
                case 3:
                    asked = nodes.ask(node, Increment(b"n" + key), timeout_ns=timeout_ns, run=False)
                case _:
                    asked = nodes.put(node, key, timeout_ns=timeout_ns, run=False, ordered=ordered)
                    if ordered:
                        self.streams.setdefault((node.node, node.generation, key), []).append(asked)
            self.asked.append((node, node.generation, asked))

    def step(self) -> None:  # noqa: C901 - one branch for each random event
        draw, nodes = self.random, self.nodes
        if self.forgets and draw.random() < 0.05:
            self.forget()
        match draw.randrange(22):
            case 0:
                victim = draw.choice(list(nodes))
                if victim.server is None:
                    victim.start()
                elif len(self.up()) > 2:
                    victim.crash()
            case 1:
                nodes.isolate(draw.choice(list(nodes)))
            case 2 | 3:
                nodes.heal()
            case 4:
                nodes.cut(*draw.sample(list(nodes), 2))
            case 5:
                replica = draw.choice([r for n in self.up() for r in n.engine.replicas.values()])
                owner = next(n for n in self.up() if replica in n.engine.replicas.values())
                owner.engine.lifecycle.rebuild(replica, "as a test")
            case 6:
                for node in self.up():
                    for replica in node.engine.replicas.values():
                        if replica.is_leader and not replica.raft.lead_transferee:
                            node.engine.core.leader_transfers.transfer(replica)
                            return
            case 7:
                share = draw.random()
                nodes.hold_calls = lambda call: self.holds(call, share)
            case 8:
                share = draw.random()
                nodes.lose_answers = lambda call: call.kind == FORWARD.number and draw.random() < share
            case 9:
                self.let_go()
            case 10:
                node = draw.choice(self.up())
                node.scheduler.hold = not node.scheduler.hold
            case 11:
                node = draw.choice(self.up())
                node.disk_free = draw.choice([0, 1 << 40])
            case 12 | 13 | 14:
                self.tick(draw.randrange(1, 6))
            case 15 | 16:
                nodes.run()
            case _:
                self.submit(draw.randrange(1, 8))

    def tick(self, count: int) -> None:
        """Time passes, and nobody waits past a deadline."""
        for _ in range(count):
            self.nodes.tick()
            for node, generation, asked in self.asked:
                if node.generation == generation and asked.request.deadline_ns <= node.clock.monotonic_ns():
                    assert asked.replies, f"seed {self.seed}: no reply in time to {asked.request}"

    def forget(self) -> None:
        """Some queue of some node is empty, and nobody who stood in it has been told."""
        node = self.random.choice(self.up())
        replica = self.random.choice(list(node.engine.replicas.values()))
        queues = (
            node.engine.router.parked.by_shard,
            replica.writes._queue,
            replica.writes._proposed,
            replica.reads.rounds._queue,
            replica.reads.rounds._rounds,
            replica.reads.rounds._confirmed,
            replica.reads._readable,
        )
        self.random.choice(queues).clear()  # type: ignore[attr-defined]

    def holds(self, call: RecordedRpc, share: float) -> bool:
        """Requests wait at random, but none overtakes another on the same connection: the transport sees to that."""
        if call.kind != FORWARD.number:
            return False
        behind = any((each.origin, each.target) == (call.origin, call.target) for each in self.nodes.held)
        return behind or self.random.random() < share

    def let_go(self) -> None:
        held, self.nodes.held = self.nodes.held, []
        for call in held:
            self.nodes.let_go(call)

    def finish(self) -> None:
        nodes = self.nodes
        never: object = lambda call: False  # noqa: E731
        nodes.hold_calls = nodes.lose_answers = never  # type: ignore[assignment]
        nodes.heal()
        for node in nodes:
            if node.server is None:
                node.start()
            node.scheduler.hold = False
            node.disk_free = 1 << 40
        self.let_go()
        self.tick(60)

    def check_errors(self) -> None:
        """Nobody is told "unknown" but who has a write in flight, and definite errors are true: the counters show what was done."""
        done, unknown = Counter[bytes](), Counter[bytes]()
        for *_, asked in self.asked:
            request, result = asked.request, asked.replies[0].result if asked.replies else None
            in_flight = request.started and request.operation.writes()
            if isinstance(result, (OutcomeUnknown, DeadlineExpired)):
                assert in_flight == isinstance(result, OutcomeUnknown), f"seed {self.seed}: {result!r} to {request}"
            if isinstance(request.operation, Increment):
                done[request.operation.key] += isinstance(result, IncrementResult)
                # Without a reply its node has crashed.
                unknown[request.operation.key] += result is None or isinstance(result, OutcomeUnknown)
        for key in done:
            entry = self.nodes.get(self.nodes.lead(), key).result.entry  # type: ignore[attr-defined]
            counted = int(entry.value) if entry is not None else 0
            assert done[key] <= counted <= done[key] + unknown[key], f"seed {self.seed}: {key!r} is {counted}"


@pytest.mark.slow
@pytest.mark.parametrize("forgets", [False, True])
@pytest.mark.parametrize("seed", SEEDS)
def test_every_request_gets_one_true_reply_in_time(seed: int, forgets: bool) -> None:
    """Under random crashes, partitions, lost responses, disk faults and leader transfers, each request gets one correct
    reply in time.
    """
    run = Run(seed, forgets=forgets)
    for _ in range(STEPS):
        run.step()
    run.finish()
    run.check_errors()
    for node in run.nodes:
        requests = node.engine.pending
        assert (0, 0) == (len(requests), requests.bytes.total), f"seed {seed}: node {node.node} leaks"
        assert not any(node.engine.router.parked.by_shard.values())
        for replica in node.engine.replicas.values():
            assert 0 == len(replica.writes), f"seed {seed}: {replica.writes._proposed}"
            assert "" == replica.stopped
    for stream, writes in run.streams.items():
        done = [each.result.revision for each in writes if each.replies and isinstance(each.result, WriteResult)]
        assert sorted(done) == done, f"seed {seed}: {stream} was reordered"
    run.nodes.until(lambda: run.nodes.caught_up() and run.nodes.caught_up(ShardId(2)), "all to be level")


@pytest.mark.slow
def test_every_request_has_its_reply_after_a_shutdown() -> None:
    """After `close`, every request that went through the node has had its reply."""
    for seed in range(5):
        run = Run(100 + seed)
        for _ in range(60):
            run.step()
        for node in run.up():
            requests = node.engine.pending
            node.engine.close()
            assert (0, 0) == (len(requests), requests.bytes.total), f"seed {seed}: node {node.node} leaks"
            for owner, generation, asked in run.asked:
                if owner is node and generation == node.generation:
                    assert 1 == len(asked.replies), f"seed {seed}: no reply to {asked.request}"


def test_forgotten_request_is_caught() -> None:
    """The checker notices a node that forgets its pending requests."""
    run = Run(1)
    run.submit(5)
    for node in run.nodes:
        node.engine.pending._sinks.clear()
    with pytest.raises(AssertionError, match="no reply in time"):
        run.tick(60)
