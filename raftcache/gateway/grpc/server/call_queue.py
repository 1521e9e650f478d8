"""Queues unary gRPC calls for the services, and limits the time that one event-loop iteration spends on dispatching
them.
"""

from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.caller import BUG
from raftcache.gateway.grpc.server.handlers import CallSink, GrpcCall, Handlers, UnaryService
from raftcache.gateway.listener import ClientLimiter
from raftcache.time_budget import TimeBudget

CHUNK_CALLS_MAX: Final = 32
CHUNK_BYTES_MAX: Final = 32 << 10
"""The queue checks its time budget after this many message bytes, or after `CHUNK_CALLS_MAX` calls. Calls that are
dispatched in one event-loop iteration still share a log entry.
"""


class CallQueue:
    """The unary calls that a gRPC server has received and not yet passed to their services. `ClientLimiter.admit_call`
    bounds their number and bytes.
    """

    def __init__(self, handlers: Handlers, clients: ClientLimiter, sink: CallSink) -> None:
        self._handlers = handlers
        self._clients = clients
        self._sink = sink
        self._submits = handlers.attach(sink)
        """The function that accepts each service's calls, by the `id` of the service. The `Handlers` keep the services
        alive.
        """
        self._calls: dict[int, list[GrpcCall]] = {service: [] for service in self._submits}
        self._budget = TimeBudget(clients.clock)

    def calls_of(self, service: UnaryService) -> list[GrpcCall]:
        """Returns the list to which the gRPC server appends the calls of this service. The list is never replaced, so
        the caller may keep it.
        """
        return self._calls[id(service)]

    def dispatch(self) -> bool:
        """Passes the oldest calls to their services, until the time budget of this event-loop iteration is spent.
        Returns whether calls are left.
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
        """Passes gRPC calls to the service whose Python `id()` is `service`. If the service raises, which is a bug,
        they all get an INTERNAL error.
        """
        try:
            self._submits[service](calls)
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            self._clients.on_bug(error)
            # Some of the calls may be running already. They get two responses, and the first one counts.
            error_status = self._handlers.error_status(RaftCacheError(BUG))
            self._sink.deliver([(call, error_status) for call in calls])


def _take_chunk(calls: list[GrpcCall]) -> list[GrpcCall]:
    """Removes and returns the first calls of the list, up to `CHUNK_CALLS_MAX` calls or about `CHUNK_BYTES_MAX`
    bytes.
    """
    count = size = 0
    for call in calls:
        count += 1
        size += len(call.message)
        if count == CHUNK_CALLS_MAX or size >= CHUNK_BYTES_MAX:
            break
    first = calls[:count]
    del calls[:count]
    return first
