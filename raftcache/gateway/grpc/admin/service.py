"""The gRPC service `raftcache.admin.v1.AdminService`: it finds each method's handler, and applies the limits on calls.

A method in `admin.proto`, such as `GetCluster`, is handled by the method of the same name in snake case, `get_cluster`,
of one of this package's services. Those decide nothing: each converts its request, calls `node.admin`, and converts the
result. A `RaftCacheError` becomes a gRPC status, as in the other services.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from google.protobuf.message import Message

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.roles import Privilege
from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin.backup import BackupService
from raftcache.gateway.grpc.admin.cluster import ClusterService
from raftcache.gateway.grpc.admin.diagnostics import DiagnosticsService
from raftcache.gateway.grpc.admin.jobs import JobService
from raftcache.gateway.grpc.admin.namespaces import NamespaceService
from raftcache.gateway.grpc.server.handlers import AwaitedMethod, ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.node.admin.cluster import ClusterAdmin

SERVICE = "raftcache.admin.v1.AdminService"

CALLS_AT_ONCE_MAX = 8
"""The maximum number of concurrent calls of one admin method. All may continue in the same event loop iteration, and
each takes milliseconds."""
REQUEST_BYTES_MAX = 64 << 10
"""The maximum size of every admin request except `BeginRestore` and `RestoreKeys`. Requests hold names, addresses and
reasons, some of which are stored in the cluster metadata."""

AnyRequest = TypeVar("AnyRequest", bound=Message)


class _AdminMethod(Generic[AnyRequest]):
    """The async callable that serves one gRPC admin method: it parses the request, runs the method's handler and
    serializes the response.

    Calls beyond `CALLS_AT_ONCE_MAX` wait in the order of their arrival.
    """

    def __init__(
        self,
        gateway: Gateway,
        from_string: Callable[[bytes], AnyRequest],
        run: Callable[[AnyRequest], Awaitable[Message]],
    ) -> None:
        self._gateway = gateway
        self._from_string = from_string
        self._run = run
        self._call_slots = asyncio.Semaphore(CALLS_AT_ONCE_MAX)

    async def __call__(self, call: GrpcCall) -> bytes | ErrorStatus:
        """Serves one admin call, after checking that it is meant for this cluster, authorized and not too large.
        Returns the serialized response, or the gRPC status of a `RaftCacheError`.
        """
        try:
            self._gateway.check_cluster(call.peer.cluster)
            self._gateway.authorizer.require_privilege(call.peer.login, call.method, Privilege.ADMIN)
            if len(call.message) > REQUEST_BYTES_MAX and not call.method.endswith(("/BeginRestore", "/RestoreKeys")):
                raise InvalidRequest(
                    f"the request has {len(call.message)} bytes; at most {REQUEST_BYTES_MAX} are allowed"
                )
            return await self._respond(call.message)
        except RaftCacheError as error:
            return error_status_of(error)

    async def _respond(self, message: bytes) -> bytes:
        """Runs the method's handler on the serialized request `message`, and returns the serialized response.

        It first waits until fewer than `CALLS_AT_ONCE_MAX` calls of the method are running and the event-loop iteration
        has time left, so that admin calls do not stall the node.
        """
        await self._call_slots.acquire()
        try:
            # Yield once. Otherwise a call that never waits would pass its slot on within the same event-loop iteration.
            await asyncio.sleep(0)
            while self._gateway.budget.spent():  # noqa: ASYNC110 - the budget is whole again in the next turn
                await asyncio.sleep(0)
            response = await self._run(parse(self._from_string, message))
            return response.SerializeToString()
        finally:
            self._call_slots.release()


def admin_methods(admin: ClusterAdmin, gateway: Gateway) -> dict[str, AwaitedMethod]:
    """Returns the handler of every method in `admin.proto`, by its full gRPC path."""
    services = (
        ClusterService(admin, gateway),
        JobService(admin),
        NamespaceService(admin),
        BackupService(admin, gateway.authorizer),
        DiagnosticsService(admin),
    )
    methods: dict[str, AwaitedMethod] = {}
    for method in admin_pb2.DESCRIPTOR.services_by_name["AdminService"].methods:
        name = re.sub(r"(?<=.)(?=[A-Z])", "_", method.name).lower()
        (run,) = [getattr(service, name) for service in services if hasattr(service, name)]
        request_type = getattr(admin_pb2, method.input_type.name)
        methods[f"/{SERVICE}/{method.name}"] = _AdminMethod(gateway, request_type.FromString, run)
    return methods
