"""Queues unary gRPC calls for the services, and limits the time that one event-loop iteration spends on dispatching
them.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.auth.login import Login
from raftcache.errors import BUG, RaftCacheError
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.gateway.grpc.server.handlers import CallSink, GrpcCall, Handlers, UnaryService
from raftcache.gateway.grpc.server.sign_in import SignInGate
from raftcache.gateway.listener import ClientLimiter

CHUNK_CALLS_MAX: Final = 32
CHUNK_BYTES_MAX: Final = 32 << 10
"""Calls are dispatched in chunks of about this many message bytes, or `CHUNK_CALLS_MAX` calls, and the time budget is
checked after each. The chunks of one event-loop iteration still share a log entry.
"""


class CallQueue:
    """The unary calls that wait to be passed to their services. `GrpcCall.admit` bounds their number and bytes."""

    def __init__(
        self, handlers: Handlers, clients: ClientLimiter, sink: CallSink, schedule: Callable[[], None]
    ) -> None:
        """`schedule` must arrange for `dispatch` to run. It is called when a password check has ended."""
        self._handlers = handlers
        self._gate = SignInGate(handlers)
        self._schedule = schedule
        self._clients = clients
        self._sink = sink
        self._submits = handlers.attach(sink)
        """The submit function of each `id(service)`. The ids stay valid, because `Handlers` keeps the services."""
        self._calls: dict[int, list[GrpcCall]] = {service: [] for service in self._submits}
        self._parked: dict[tuple[int, Login], list[GrpcCall]] = {}
        """The calls that wait for a password check, by service and login. They were accepted just before access control
        was switched on.
        """
        self._budget = TimeBudget(clients.clock)

    def calls_of(self, service: UnaryService) -> list[GrpcCall]:
        """Returns the list to which the server appends this service's calls. It is always the same list object."""
        return self._calls[id(service)]

    def dispatch(self) -> bool:
        """Passes the oldest calls to their services within the time budget, and returns whether any are left."""
        self._budget.restart()
        left = False
        for service, calls in self._calls.items():
            while calls:
                self._submit(service, self._take_chunk(service, calls))
                if calls and self._budget.spent():
                    left = True
                    break
        return left

    def _submit(self, service: int, calls: list[GrpcCall]) -> None:
        """Passes calls to a service. If it raises, which is a bug, they all get INTERNAL."""
        try:
            self._submits[service](calls)
        except Exception as error:  # noqa: BLE001 - the supervisor of handlers: one call's bug leaves no caller waiting
            self._clients.on_bug(error)
            # Some of the calls may be running already. They get two responses, and the first one counts.
            error_status = self._handlers.error_status(RaftCacheError(BUG))
            self._sink.deliver([(call, error_status) for call in calls])

    def _take_chunk(self, service: int, calls: list[GrpcCall]) -> list[GrpcCall]:
        """Removes the oldest chunk of `calls`, and returns those that need not wait for a password check."""
        authorizer = self._gate.authorizer
        count = size = 0
        all_signed_in = True
        for call in calls:
            count += 1
            size += len(call.message)
            if authorizer.enabled and not authorizer.is_signed_in(call.peer.login):
                all_signed_in = False
            if count == CHUNK_CALLS_MAX or size >= CHUNK_BYTES_MAX:
                break
        first = calls[:count]
        del calls[:count]
        return first if all_signed_in else [each for each in first if not self._maybe_park(service, each)]

    def _maybe_park(self, service: int, call: GrpcCall) -> bool:
        """Parks the call behind its password check or its login's parked calls, and returns whether it did."""
        authorizer, login = self._gate.authorizer, call.peer.login
        if (service, login) in self._parked:
            self._parked[service, login].append(call)
        elif authorizer.is_signed_in(login):
            return False
        else:
            self._parked[service, login] = [call]
            authorizer.when_ready(login, partial(self._unpark, service, login))
        return True

    def _unpark(self, service: int, login: Login) -> None:
        """Requeues the calls of `login` at the front after its password check, or refuses them if that has failed."""
        calls = self._parked.pop((service, login))
        refusal = self._gate.refusal(login, calls[0].method)
        if refusal is None:
            self._calls[service][:0] = calls
            self._schedule()
        else:
            self._sink.deliver([(call, refusal) for call in calls])
