"""Runs the client's flows against scripted responses, in simulated time and without a network.

A *flow* is a generator that yields the calls and pauses of one client operation. ShardMap and OpenSession get default
responses, unless the test sets others. Every other call gets the next response of the script. What the flow did is
recorded in `calls` and `pauses`.
"""

import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from random import Random
from typing import Any, TypeVar

from raftcache.client.flows.failure import CallFailure
from raftcache.client.flows.retry import ClientCore
from raftcache.client.flows.steps import (
    RECHECK_AFTER_SECONDS,
    ClientCall,
    Flow,
    ParallelCalls,
    Pause,
    Polling,
    Shielded,
    Step,
    WaitFor,
)
from raftcache.client.model.ops import OPEN_SESSION, SHARD_MAP
from raftcache.client.model.options import ClientOptions
from raftcache.errors import OutcomeUnknown, RaftCacheError
from raftcache.v1 import kv_pb2, shard_map_pb2, types_pb2
from tests.framework.fakes.clock import ManualClock

T = TypeVar("T")

Answer = Any
"""A scripted response: a message, a `CallFailure`, or a function of the call that returns one."""

SEEDS = ("a:1", "b:1", "c:1")
CLUSTER = 7


def table(epoch: int = 1, leaders: tuple[str, ...] = ("a:1", "b:1"), cluster: int = CLUSTER) -> Any:
    """Returns a shard map of equal shards, 1 to n, with replicas on all three nodes."""
    response = shard_map_pb2.ShardMapResponse(epoch=epoch, cluster=cluster, answered_by=1)
    width = 16384 // len(leaders)
    for number, leader in enumerate(leaders, start=1):
        route = response.shards.add(shard=number, leader_address=leader, replica_nodes=(1, 2, 3))
        route.ranges.add(lo=(number - 1) * width, hi=number * width)
    for number, address in enumerate(SEEDS, start=1):
        response.nodes.add(node=number, client_address=address, name=f"n{number}")
    return response


def header(shard: int = 1, revision: int = 5, leader: str = "", epoch: int = 0) -> types_pb2.ResponseHeader:
    """Returns the header of a response from `shard`."""
    return types_pb2.ResponseHeader(shard=shard, index=9, revision=revision, leader_address=leader, epoch=epoch)


def put_response(shard: int = 1, revision: int = 5) -> kv_pb2.PutResponse:
    """Returns the response to a put that succeeded."""
    return kv_pb2.PutResponse(header=header(shard, revision), succeeded=True)


def get_response(value: bytes = b"v", shard: int = 1) -> kv_pb2.GetResponse:
    """Returns the response to a get that found `value`."""
    entry = types_pb2.KeyEntry(key=b"k", value=value, version=1, create_revision=3, mod_revision=5)
    return kv_pb2.GetResponse(header=header(shard), entry=entry)


def refused(error: RaftCacheError, retry_after: float = 0.0) -> CallFailure:
    """Returns the failure of a request that the node refused, and that certainly had no effect."""
    shard = error.metadata.get("shard")
    error.shard = int(shard) if shard else None
    return CallFailure(error, definite=True, retryable=error.retryable, retry_after=retry_after)


def lost(error: RaftCacheError, *, timed_out: bool = False) -> CallFailure:
    """Returns the failure of a request whose outcome is unknown."""
    return CallFailure(error, definite=False, retryable=True, unreachable=not timed_out, timed_out=timed_out)


class Scripted:
    """A driver that runs flows against responses given in advance."""

    def __init__(self, *answers: Answer, **options: Any) -> None:
        self.clock = ManualClock(monotonic_ns=1_000)
        self.answers = list(answers)
        self.table: Answer = table()
        self.open_session: Answer = None
        """The response to OpenSession; None: session 100, 101, ..."""
        self.calls: list[ClientCall] = []
        """The calls that the flow made, without those for the shard map and for sessions."""
        self.pauses: list[float] = []
        self.maps = 0
        """How often the shard map was asked for."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called whenever a flow waits for an event."""
        self.choose: Callable[[list[ClientCall]], list[ClientCall]] = lambda calls: calls
        """Picks those of a batch's calls in flight that end now."""
        checked = ClientOptions(**{"endpoints": SEEDS, **options})
        self.core = ClientCore(checked, threading.Event, self.clock, Random(1))
        self._next_session = 100

    @property
    def endpoints(self) -> list[str]:
        """The endpoints that the flow sent requests to, in order."""
        return [call.endpoint for call in self.calls]

    @property
    def stamps(self) -> list[tuple[int, int, int]]:
        """The stamps of the writes sent: session, sequence, first unacknowledged."""
        found = [call.message.stamp for call in self.calls if hasattr(call.message, "stamp")]
        return [(stamp.session, stamp.sequence, stamp.first_unacked) for stamp in found]

    def run(self, flow: Flow[T]) -> T:
        """Runs a flow to its end."""
        answer: Any = None
        try:
            while True:
                answer = self.do(flow.send(answer))
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            flow.close()

    def do(self, step: Step) -> Any:
        """Carries out one step of a flow, and returns the value to send back into the flow."""
        match step:
            case ClientCall():
                return self._call(step)
            case ParallelCalls(calls):
                return [self._call(call) for call in calls]
            case Polling(polling):
                with suppress(StopIteration):
                    wanted = next(polling)
                    while True:
                        wanted = polling.send(self.poll(*wanted))
            case Pause(seconds):
                self.pauses.append(seconds)
                self.clock.advance_ns(int(seconds * 1e9))
            case Shielded(flow):
                return self.run(flow)
            case WaitFor(waiter, seconds):
                self.on_wait()
                if not waiter.is_set():
                    self.clock.advance_ns(int(seconds * 1e9))
        return None

    def poll(self, calls: Collection[ClientCall], seconds: float) -> dict[ClientCall, Any]:
        """Answers the calls that `choose` picks, or pauses if there are none."""
        outcomes = {call: self._call(call) for call in self.choose(list(calls))}
        if not outcomes:
            self.do(Pause(seconds))
        return outcomes

    def lose_and_close_during_refresh(self, _: ClientCall) -> CallFailure:
        """An answer that loses the response. The client then fetches the shard map, and is closed meanwhile."""

        def close(_: ClientCall) -> Any:
            self.core.closed = True
            return table()

        self.table, self.core.routes.needs_refresh = close, True
        return lost(OutcomeUnknown("the connection broke"))

    def _call(self, call: ClientCall) -> Any:
        # Record a copy: the flow may change its message after sending it.
        sent = type(call.message)()
        sent.CopyFrom(call.message)
        call = replace(call, message=sent)
        if call.method is SHARD_MAP:
            self.maps += 1
            return self._answer(self.table, call)
        if call.method is OPEN_SESSION and self.open_session is None:
            self._next_session += 1
            return kv_pb2.OpenSessionResponse(header=header(call.message.shard), session=self._next_session - 1)
        if call.method is OPEN_SESSION:
            return self._answer(self.open_session, call)
        self.calls.append(call)
        assert self.answers, f"the script has no answer to {call}"
        return self._answer(self.answers.pop(0), call)

    def _answer(self, answer: Answer, call: ClientCall) -> Any:
        if callable(answer):
            answer = answer(call)
        if isinstance(answer, CallFailure) and answer.timed_out:
            # A transport ends a write early if its leader has changed.
            seconds = call.timeout if call.recheck is None else min(call.timeout, RECHECK_AFTER_SECONDS)
            self.clock.advance_ns(int(seconds * 1e9))
        return answer
