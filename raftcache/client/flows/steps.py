"""The steps that a flow yields to its driver. They separate deciding from doing.

A *flow* is a generator. It yields a step; the driver performs it and sends the result back:

    ClientCall      one request to one endpoint       -> the response message, or a CallFailure
    ParallelCalls   several requests at once          -> a list of these, in the same order
    Polling         requests that end one by one      -> None
    Pause           a delay                           -> None
    WaitFor         a wait for an event, with timeout -> None
    Shielded        a flow that outlasts cancellation -> what that flow returns

The caller gets what the flow returns or raises. Flows never block, and drivers never decide: any driver that performs
these six steps is a complete client.
"""

from collections.abc import Callable, Collection, Generator
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from raftcache.client.flows.tracing import current_traceparent
from raftcache.client.model.ops import UnaryMethod
from raftcache.client.model.options import PING_AFTER_SECONDS
from raftcache.errors import RaftCacheError

T = TypeVar("T")

RECHECK_AFTER_SECONDS = 2.0
"""A write first checks for a new leader after this long. By then a leader that is cut off has stepped down."""
RECHECK_EVERY_SECONDS = 0.5
"""The interval at which the client repeats the check for a leader change while a write is slow."""
POLL_SECONDS = 0.005
"""How often a wait for responses looks for what cannot wake it, such as a pipeline's new operations. Kafka's producer
collects records for as long (`linger.ms`).
"""


class Waiter(Protocol):
    """An event that a flow can wait for: a `threading.Event` or an `asyncio.Event`."""

    def set(self) -> None:
        """Sets the event, which wakes all threads or tasks that wait for it."""

    def is_set(self) -> bool:
        """Returns whether the event has been set."""


@dataclass(slots=True, eq=False)
class ClientCall:
    """The step that sends one request to one node."""

    endpoint: str
    """The node's address, as `host:port`."""
    method: UnaryMethod
    message: Any
    """The request, as a protobuf message."""
    timeout: float
    """The seconds to wait for the response. The node receives it as the request's deadline."""
    cluster: str = ""
    """The id of the client's cluster once it is known, so that a node of another cluster refuses the request."""
    can_fail_over: bool = False
    """Whether another endpoint could serve the request. If so, the call fails early when its endpoint is slow to
    connect.
    """
    repeatable: bool = False
    """Whether the request is safe to retry. If so, the call gives up as soon as its connection misses a PING. Other
    calls wait for a grace period.
    """
    read_only: bool = False
    """Whether the request changes no key, so that an unknown outcome costs nothing but a retry."""
    recheck: "Callable[[ClientCall], Flow[bool]] | None" = None
    """A check that the driver runs periodically during a slow call, which times out if the check returns False."""
    traceparent: str = field(default_factory=current_traceparent)
    """The W3C trace context of the caller's current span; empty if the application does not trace."""
    authorization: str = field(default="", repr=False)
    """The value of the `authorization` header, which holds the client's credentials; empty if it has none."""
    outwaits_stalls: bool = False
    """Whether the call waits for its whole timeout, even if its connection misses a PING."""


@dataclass(slots=True)
class ParallelCalls:
    """The step that sends several requests concurrently. Unlike `Polling`, it may also be yielded by the flows of a
    `FlowGroup`, which run inside a `Polling` step themselves.
    """

    calls: list[ClientCall]


PollingFlow = Generator[tuple[Collection[ClientCall], float], dict[ClientCall, Any], None]
"""A generator that yields the calls that shall be in flight, and the most seconds to wait for any of them. It receives
the outcomes of those that have ended, which may be none.
"""


@dataclass(slots=True)
class Polling:
    """The step that runs `flow`. The driver starts its new calls, abandons those that it drops, and runs no `recheck`."""

    flow: PollingFlow


@dataclass(slots=True)
class Pause:
    """The step that sleeps for `seconds`."""

    seconds: float


@dataclass(slots=True)
class WaitFor:
    """The step that waits until `waiter` is set, for at most `seconds`."""

    waiter: Waiter
    seconds: float


@dataclass(slots=True)
class Shielded:
    """The step that runs `flow` to its end, even if the caller's task is cancelled. `shielded` makes it."""

    flow: "Flow[RaftCacheError | None]"


Step = ClientCall | ParallelCalls | Polling | Pause | WaitFor | Shielded
Flow = Generator[Step, Any, T]
"""A generator that yields I/O steps to a driver, receives their results, and returns the result of a client call."""


RunFlow = Callable[[Flow[bool]], bool]
"""A function that runs the flow made by a call's `recheck`, and returns whether the call should keep waiting."""


def until_all_end(calls: list[ClientCall], outcomes: dict[ClientCall, Any]) -> PollingFlow:
    """Keeps `calls` in flight until `outcomes` has the outcome of each. A transport polls it to perform `ParallelCalls`."""
    while waiting := [call for call in calls if call not in outcomes]:
        outcomes.update((yield waiting, PING_AFTER_SECONDS))


def shielded(flow: Flow[None]) -> Flow[None]:
    """Runs `flow` to its end, even if the caller's task is cancelled. Use it to acquire or release a resource that
    others wait for, such as a lock.

    A cancelled caller is not resumed, so `flow` itself must record what it has acquired.
    """

    def returning_error() -> Flow[RaftCacheError | None]:
        try:
            yield from flow
        except RaftCacheError as error:
            return error
        return None

    if (failure := (yield Shielded(returning_error()))) is not None:
        raise failure
