"""Queues unary gRPC calls for the handlers, and limits the time that each iteration of the event loop spends on handing
them over.
"""

from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.grpc.server.handlers import BUG, Call, CallSink, Handlers, UnaryService
from raftcache.gateway.listener import Clients
from raftcache.time_budget import TimeBudget

CALLS_AT_ONCE: Final = 32
BYTES_AT_ONCE: Final = 32 << 10
"""The queue checks its time budget after this many calls, or bytes of their messages. Calls that are handed over in one
event loop iteration still share a log entry."""


class CallQueue:
    """The unary calls that a gRPC server has received and not yet given to the handlers. `Clients.take` bounds their
    number and bytes.
    """

    def __init__(self, handlers: Handlers, clients: Clients, front: CallSink) -> None:
        self._handlers = handlers
        self._clients = clients
        self._front = front
        self._submits = handlers.attach(front)
        """By `id` of the service, which the handlers keep alive."""
        self._calls: dict[int, list[Call]] = {service: [] for service in self._submits}
        self._budget = TimeBudget(clients.clock)

    def calls_of(self, service: UnaryService) -> list[Call]:
        """Returns the list to which the gRPC server appends the calls of this service. The list is never replaced, so
        the caller may keep it.
        """
        return self._calls[id(service)]

    def hand_over(self) -> bool:
        """Gives the oldest calls to the handlers until the time budget of this event loop iteration is spent. Returns
        whether calls are left.
        """
        self._budget.restart()
        left = False
        for service, calls in self._calls.items():
            while calls:
                self._submit(service, _take_first(calls))
                if calls and self._budget.spent():
                    left = True
                    break
        return left

    def _submit(self, service: int, calls: list[Call]) -> None:
        try:
            self._submits[service](calls)
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            self._clients.on_bug(error)
            # Some of them may be on their way: those are answered twice, and the first answer counts.
            refusal = self._handlers.refusal(RaftCacheError(BUG))
            self._front.deliver([(call, refusal) for call in calls])


def _take_first(calls: list[Call]) -> list[Call]:
    count = size = 0
    for call in calls:
        count += 1
        size += len(call.message)
        if count == CALLS_AT_ONCE or size >= BYTES_AT_ONCE:
            break
    first = calls[:count]
    del calls[:count]
    return first
