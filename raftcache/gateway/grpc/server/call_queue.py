"""Queues unary gRPC calls for the handlers, and limits the time that each iteration of the event loop spends on handing
them over.
"""

from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.grpc.server.handlers import BUG, CallSink, GrpcCall, Handlers, UnaryService
from raftcache.gateway.listener import ClientLimiter
from raftcache.time_budget import TimeBudget

CHUNK_CALLS_MAX: Final = 32
CHUNK_BYTES_MAX: Final = 32 << 10
"""The queue checks its time budget after this many calls, or bytes of their messages. Calls that are handed over in one
event loop iteration still share a log entry."""


class CallQueue:
    """The unary calls that a gRPC server has received and not yet given to the handlers. `ClientLimiter.admit_call` bounds their
    number and bytes.
    """

    def __init__(self, handlers: Handlers, clients: ClientLimiter, sink: CallSink) -> None:
        self._handlers = handlers
        self._clients = clients
        self._sink = sink
        self._submits = handlers.attach(sink)
        """By `id` of the service, which the handlers keep alive."""
        self._calls: dict[int, list[GrpcCall]] = {service: [] for service in self._submits}
        self._budget = TimeBudget(clients.clock)

    def calls_of(self, service: UnaryService) -> list[GrpcCall]:
        """Returns the list to which the gRPC server appends the calls of this service. The list is never replaced, so
        the caller may keep it.
        """
        return self._calls[id(service)]

    def dispatch(self) -> bool:
        """Gives the oldest calls to the handlers until the time budget of this event loop iteration is spent. Returns
        whether calls are left.
        """
        self._budget.restart()
        left = False
        for service, calls in self._calls.items():
            while calls:
                self._submit(service, _take_chunk(calls))
                if calls and self._budget.spent():
                    left = True
                    break
        return left

    def _submit(self, service: int, calls: list[GrpcCall]) -> None:
        try:
            self._submits[service](calls)
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            self._clients.on_bug(error)
            # Some of them may be on their way: those are answered twice, and the first answer counts.
            error_status = self._handlers.error_status(RaftCacheError(BUG))
            self._sink.deliver([(call, error_status) for call in calls])


def _take_chunk(calls: list[GrpcCall]) -> list[GrpcCall]:
    count = size = 0
    for call in calls:
        count += 1
        size += len(call.message)
        if count == CHUNK_CALLS_MAX or size >= CHUNK_BYTES_MAX:
            break
    first = calls[:count]
    del calls[:count]
    return first
