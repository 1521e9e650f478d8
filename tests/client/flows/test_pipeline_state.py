"""A pipeline's flow against a real gateway and state machines, over a network that loses, delays and refuses."""

import threading
from collections import Counter
from concurrent.futures import Future
from random import Random
from typing import Any

import pytest

from raftcache.client.flows.batch.sender import run_batch
from raftcache.client.flows.pipeline_state import PipelineState
from raftcache.client.flows.steps import ClientCall
from raftcache.client.model import ops
from raftcache.client.model.errors import AmbiguousResult, ClientClosed, DeadlineExceeded
from raftcache.client.model.ops import Operation
from raftcache.errors import NotLeader, OutcomeUnknown, Overloaded, RaftCacheError, RecallPending, StorageFull
from raftcache.gateway.grpc.kv.service import KvService
from raftcache.model.ids import ShardId
from raftcache.shard.request import Request
from raftcache.statemachine.model.slots import slot_of
from raftcache.statemachine.operations import OpenSession
from tests.framework.client.scripted_driver import Scripted, lost, refused
from tests.framework.gateway.memory_node import CollectingSink, MemoryNode, call_of


class Bench(Scripted):
    """A client's pipeline, whose calls go to a `MemoryNode`."""

    def __init__(self, *, timeout: float = 5.0, window: int = 100, **options: Any) -> None:
        super().__init__(*[self.serve] * 1000, **options)
        self.table = self.open_session = self.serve
        self.node = MemoryNode(shards=1)
        self.service = KvService(self.node.gateway())
        self.pipeline = PipelineState(self.core, timeout, window, lambda: None)
        self.on_wait = self.pipeline.close

    def serve(self, call: ClientCall) -> Any:
        sink, method = CollectingSink(), call.method.path.rpartition("/")[2]
        self.service.attach(sink)([call_of(method, call.message.SerializeToString())])
        answer = sink.answers[None]
        if isinstance(answer, bytes):
            return call.method.parse(answer)
        self.core.routes.needs_refresh = True
        return refused(Overloaded(answer.message))

    def enqueue(self, *operations: Operation[Any]) -> list[Future[Any]]:
        futures = [Future[Any]() for _ in operations]
        assert all(map(self.pipeline.try_enqueue, operations, futures))
        return futures

    def finish(self) -> None:
        self.run(self.pipeline.run(threading.Event))


def run_under_faults(seed: int, faults: Counter[str]) -> None:
    """Runs random operations on two slots, and compares the results with those of running them one by one."""
    draw, bench, delayed = Random(seed), Bench(timeout=600), list[ClientCall]()

    def refuse(request: Request) -> RaftCacheError | None:
        if isinstance(request.operation, OpenSession) or draw.random() > 0.15:
            return None
        return draw.choice([RecallPending, NotLeader, Overloaded, OutcomeUnknown])("injected")

    def network(call: ClientCall) -> Any:
        fault = draw.choice(["none", "none", "lost response", "delay", "late arrival", "split"])
        if fault == "split" and len(bench.node.machines) == 1 and seed % 4 == 0:
            bench.node.split(ShardId(1), 8192)
        elif fault == "late arrival" and delayed:
            bench.serve(delayed.pop(draw.randrange(len(delayed))))
        elif fault == "delay":
            delayed.append(call)
        elif fault == "lost response":
            bench.serve(call)
        else:
            return bench.serve(call)
        faults[fault] += 1
        return lost(OutcomeUnknown(fault))

    bench.node.fail, bench.answers = refuse, [network] * 1000
    state = dict.fromkeys(["{a}1", "{a}2", "{b}1"], 0)
    checks: list[Any] = []

    def enqueue_some() -> None:
        for number in range(len(checks), min(20, len(checks) + draw.choice([1, 3, 20]))):
            key = draw.choice(list(state))
            kind = draw.choice(["put"] if seed % 3 == 0 else ["put", "incr", "incr", "get"])
            state[key] = {"put": 100 * number, "incr": state[key] + 1, "get": state[key]}[kind]
            operation = ops.put(key, b"%d" % state[key]) if kind == "put" else getattr(ops, kind)(key)
            checks.append((kind, key[1], state[key], *bench.enqueue(operation)))
        if len(checks) == 20:
            bench.pipeline.close()

    def choose(calls: list[ClientCall]) -> list[ClientCall]:
        enqueue_some()
        if len(calls) > 1:
            faults["concurrent"] += 1
        return draw.sample(calls, draw.randint(0, len(calls)))

    bench.on_wait, bench.choose = enqueue_some, choose
    bench.finish()
    revisions = Counter[str]()
    for kind, tag, expected, future in checks:
        result = future.result(0)
        if kind == "put":
            assert revisions[tag] < result.revision, f"seed {seed}"
            revisions[tag] = result.revision
        else:
            assert expected == (result if kind == "incr" else int(result.value) if result else 0), f"seed {seed}"


@pytest.mark.parametrize(
    "seeds", [8, pytest.param(100, marks=pytest.mark.slow), pytest.param(2000, marks=pytest.mark.long)]
)
def test_retried_operations_take_effect_once_and_in_order(seeds: int) -> None:
    """Every operation succeeds, whichever attempts are refused, lost or late, also across a split."""
    faults = Counter[str]()
    for seed in range(seeds):
        run_under_faults(seed, faults)
    assert {"lost response", "delay", "late arrival", "split", "concurrent"} == set(faults)


def test_an_ambiguous_write_does_not_take_effect_after_a_later_one() -> None:
    """Another thread's write keeps `first_unacked` low, so only the predecessor holds the later write back."""
    bench = Bench(timeout=1)
    sessions, later = bench.core.sessions, list[Future[Any]]()
    assert sessions is not None
    [first] = bench.enqueue(ops.put("k", b"first"))

    def write_ambiguously(_: object) -> None:
        sessions.take(1)
        later.extend(bench.enqueue(ops.put("k", b"ambiguous")))
        later[0].add_done_callback(lambda _: later.extend(bench.enqueue(ops.put("k", b"last"), ops.get("k"))))

    def overtake(call: ClientCall) -> Any:
        bench.serve(call)
        bench.serve(bench.calls[1])
        return lost(OutcomeUnknown("broken"))

    first.add_done_callback(write_ambiguously)
    bench.answers[1:3] = [lost(OutcomeUnknown("slow"), timed_out=True), overtake]
    bench.finish()
    assert (AmbiguousResult, b"last") == (type(later[0].exception(0)), later[2].result(0).value)


def test_a_slot_that_times_out_fails_no_other() -> None:
    """The other slot needs more rounds than fit into the timeout, and gets them."""
    bench = Bench(timeout=0.1)
    bench.node.fail = lambda request: Overloaded("busy") if request.slot == slot_of(b"stuck") else None
    stuck, *others = bench.enqueue(ops.incr("stuck"), *[ops.get("n"), ops.incr("n")] * 20)
    bench.finish()
    assert (DeadlineExceeded, 20) == (type(stuck.exception(0)), others[-1].result(0))


def test_a_delete_runs_behind_a_put_that_finds_the_disk_full() -> None:
    """The put fails at once, and the delete is sent again without a pause."""
    bench = Bench()
    bench.node.fail = lambda request: StorageFull("full") if request.operation.grows() else None
    put, delete = bench.enqueue(ops.put("k", b"v"), ops.delete("k"))
    bench.finish()
    assert (StorageFull, None, []) == (type(put.exception(0)), delete.exception(0), bench.pauses)


def test_the_window_counts_unfinished_operations() -> None:
    """A cancelled future frees its room too, and is left alone. A closed pipeline takes nothing."""
    bench, more = Bench(window=2), list[Future[Any]]()
    cancelled, _ = bench.enqueue(ops.incr("n"), ops.incr("n"))
    cancelled.cancel()
    assert not bench.pipeline.try_enqueue(ops.incr("n"), Future())

    def refill() -> None:
        more.extend(bench.enqueue(ops.incr("n"), ops.incr("n")))
        bench.pipeline.close()

    bench.on_wait = refill
    bench.finish()
    assert ([3, 4], 2) == ([each.result(0) for each in more], len(bench.calls))
    with pytest.raises(ClientClosed):
        bench.enqueue(ops.get("n"))


def test_an_aborted_pipeline_sends_nothing_more() -> None:
    """The write in flight is ambiguous. The read and the queued write certainly had no effect."""
    bench = Bench()
    futures = bench.enqueue(ops.incr("n"), ops.get("n"))

    def abort(_: ClientCall) -> Any:
        futures.extend(bench.enqueue(ops.incr("n")))
        bench.pipeline.abort()
        return lost(OutcomeUnknown("broken"))

    bench.answers = [abort]
    bench.finish()
    assert [AmbiguousResult, ClientClosed, ClientClosed] == [type(each.exception(0)) for each in futures]


def test_replies_that_fill_the_session_cause_no_backoff() -> None:
    """Each round acknowledges the replies of the one before."""
    bench = Bench()
    bench.run(run_batch(bench.core, [ops.put(key, bytes(600_000)) for key in "abcdef"], None, None))
    swaps = bench.enqueue(*[ops.put(key, b"", return_previous=True) for key in "abcdef"])
    bench.finish()
    assert ([None] * 6, []) == ([each.exception(0) for each in swaps], bench.pauses)
    assert [6, 4, 2] == [len(call.message.operations) for call in bench.calls[-3:]]


@pytest.mark.parametrize("make", [ops.get, ops.incr])
def test_a_request_in_flight_delays_no_other_slot(make: Any) -> None:
    """The first request gets its response only after an operation that was enqueued later has its result."""
    bench, later = Bench(), list[Future[Any]]()
    [first] = bench.enqueue(make("first"))

    def hold_first(calls: list[ClientCall]) -> list[ClientCall]:
        assert len(bench.pauses) < 10
        others = [call for call in calls if b"first" not in call.message.SerializeToString()]
        if others != calls and not later:
            later.extend(bench.enqueue(make("later")))
        return calls if later and later[0].done() else others

    bench.choose = hold_first
    bench.finish()
    assert [None, None] == [each.exception(0) for each in (first, *later)]


def test_large_values_are_read_in_small_requests() -> None:
    """The pipeline learns their size, so that each response arrives within the timeout on a slow link."""
    bench = Bench()
    bench.enqueue(ops.put("k", bytes(100_000)), *[ops.get("k")] * 83)
    bench.finish()
    # The 16 reads that did not fit into the first response are repeated at once.
    assert ([58, 16, 10, 10, 6], []) == ([len(call.message.operations) for call in bench.calls], bench.pauses)


def test_order_survives_a_namespace_that_changes_its_kind_and_back() -> None:
    """A write is enqueued while the namespace is pinned, and an earlier write of its key is in flight throughout."""
    bench = Bench()
    futures, pinnings = bench.enqueue(ops.incr("k")), [5, -1]

    def choose(calls: list[ClientCall]) -> list[ClientCall]:
        if not pinnings or calls[0].method is not ops.BATCH:
            return calls[-1:]
        bench.core.routes._pinned_slot = pinnings.pop(0)
        futures.extend(bench.enqueue(ops.incr("k")))
        return []

    bench.choose = choose
    bench.finish()
    assert [1, 2, 3] == [each.result(0) for each in futures]
