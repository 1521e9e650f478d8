"""What a flow asks of its driver, and nothing else: the border between deciding and doing.

A *flow* is a generator. It yields a step, the driver does it and sends back what came of it:

    ClientCall   one request to one endpoint      -> the answer's message, or a CallFailure
    Together     several requests at once         -> a list of these, in the same order
    Pause        some time passes                 -> None
    WaitFor      until `waiter` is set, or later  -> None

What the flow returns is what the caller gets; what it raises is what the caller sees. Flows never block, and drivers never
decide: every driver that does these four steps is a complete client.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from raftcache.client.flows.trace_context import current_traceparent
from raftcache.client.model.ops import UnaryMethod

T = TypeVar("T")

RECHECK_AFTER_SECONDS = 2.0
"""When a call's `recheck` is first run. By then a leader that is cut off has stepped down."""
RECHECK_EVERY_SECONDS = 0.5


class Waiter(Protocol):
    """Something to wait for, of the driver's kind: a `threading.Event` or an `asyncio.Event`."""

    def set(self) -> None: ...

    def is_set(self) -> bool: ...


@dataclass(slots=True)
class ClientCall:
    """Send one request."""

    endpoint: str
    """`host:port`."""
    method: UnaryMethod
    message: Any
    """The request, a protobuf message of the method's."""
    timeout: float
    """How long to wait for the answer; goes with the request as its deadline."""
    cluster: str = ""
    """Which cluster is meant, so that another one refuses; empty while that is not known."""
    can_fail_over: bool = False
    """Somebody else may be asked: a connection is not waited for as long as there is time."""
    repeatable: bool = False
    """The request may be sent again, so the call is given up as soon as its connection is silent."""
    recheck: "Callable[[ClientCall], Flow[bool]] | None" = None
    """Makes a flow that the driver runs periodically while the call is slow. If it returns false, the call fails as overdue."""
    traceparent: str = field(default_factory=current_traceparent)
    """The W3C trace context of the caller's current span; empty if the application does not trace."""


@dataclass(slots=True)
class ParallelCalls:
    """Send several requests at once."""

    calls: list[ClientCall]


@dataclass(slots=True)
class Pause:
    """Let time pass."""

    seconds: float


@dataclass(slots=True)
class WaitFor:
    """Wait until `waiter` is set, and no longer than `seconds`."""

    waiter: Waiter
    seconds: float


Step = ClientCall | ParallelCalls | Pause | WaitFor
Flow = Generator[Step, Any, T]
