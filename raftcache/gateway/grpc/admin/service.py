"""The gRPC services `AdminService` and `AuthService`: finds each method's handler, checks the caller's right, applies the
limits on calls, and has changes audited.

A method such as `GetCluster` is handled by the method of the same name in snake case, `get_cluster`, of one of this
package's services. Those decide nothing: each converts its request, calls `node.admin`, and converts the result. A
handler that needs to know who calls has a second parameter, `caller`. A `RaftCacheError` becomes a gRPC status, as in the
other services.
"""

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final
from weakref import WeakValueDictionary

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftcache.admin.v1 import admin_pb2, auth_pb2
from raftcache.auth.roles import Privilege
from raftcache.errors import InvalidRequest, NamespaceNotFound, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.admin.audit import CallAuditor, reporting_removal
from raftcache.gateway.grpc.admin.auth import AuthService
from raftcache.gateway.grpc.admin.backup import BackupService
from raftcache.gateway.grpc.admin.changed_keys import ChangedKeysService
from raftcache.gateway.grpc.admin.cluster import ClusterService
from raftcache.gateway.grpc.admin.diagnostics import DiagnosticsService
from raftcache.gateway.grpc.admin.jobs import JobService
from raftcache.gateway.grpc.admin.namespaces import NamespaceService
from raftcache.gateway.grpc.admin.redis_commands import RedisCommandService, RedisRunner
from raftcache.gateway.grpc.admin.rules import RULES
from raftcache.gateway.grpc.idempotency import refuse_idempotency_key
from raftcache.gateway.grpc.server.handlers import AwaitedMethod, ErrorStatus, GrpcCall
from raftcache.gateway.grpc.server.parsing import parse
from raftcache.gateway.grpc.server.status import error_status_of
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.peer_client import wait_for_callback

SERVICE = "raftcache.admin.v1.AdminService"
AUTH_SERVICE = "raftcache.admin.v1.AuthService"

METHODS: Final[tuple[MethodDescriptor, ...]] = tuple(
    method
    for file in (admin_pb2.DESCRIPTOR, auth_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
)

CALLS_AT_ONCE_MAX = 8
"""The maximum number of concurrent calls of one admin method. It is low because all may resume in the same event-loop
iteration, and each blocks the loop for milliseconds.
"""
USER_CALLS_AT_ONCE_MAX = CALLS_AT_ONCE_MAX // 2
"""The most concurrent calls of one admin method by one user. It applies only to methods that need no privilege."""
REQUEST_BYTES_MAX = 64 << 10
"""The maximum size of every admin request except those of `_LARGE_METHODS`. Requests hold names, addresses and
reasons, some of which are stored in the cluster metadata."""
_LARGE_METHODS = ("/BeginRestore", "/LoadRecords", "/RunRedisCommands")


class _AdminMethod:
    """Serves one admin method. Calls beyond the limits on concurrency wait in the order of their arrival."""

    def __init__(self, gateway: Gateway, method: MethodDescriptor, run: Callable[..., Awaitable[Message]]) -> None:
        self._gateway = gateway
        self._rule = RULES[method.name]
        self._action = f"admin.{method.name}"
        self._from_string = GetMessageClass(method.input_type).FromString
        self._run = run
        self._takes_caller = "caller" in inspect.signature(run).parameters
        self._auditor = CallAuditor(self._rule.audit, gateway.clock)
        self._call_semaphore = asyncio.Semaphore(CALLS_AT_ONCE_MAX)
        self._user_semaphores: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        """The semaphore of each user who has a call running or waiting, by name."""

    async def __call__(self, call: GrpcCall) -> bytes | ErrorStatus:
        """Returns the serialized response, or the gRPC status of a `RaftCacheError`."""
        try:
            self._gateway.check_cluster(call.peer.cluster)
            refuse_idempotency_key(call)
            caller = AdminCaller(self._gateway.authorizer, call.peer.login, self._action)
            await self._admit(caller)
            if len(call.message) > REQUEST_BYTES_MAX and not call.method.endswith(_LARGE_METHODS):
                raise InvalidRequest(
                    f"the request has {len(call.message)} bytes; at most {REQUEST_BYTES_MAX} are allowed"
                )
            async with self._user_semaphore(caller):
                return await self._respond(caller, call.message)
        except RaftCacheError as error:
            return error_status_of(error)

    def _user_semaphore(self, caller: AdminCaller) -> AbstractAsyncContextManager[None]:
        """Returns the semaphore that limits a known user's concurrent calls of a method that needs no privilege."""
        if isinstance(self._rule.right, Privilege) or not (user := caller.verified_user):
            return nullcontext()
        return self._user_semaphores.setdefault(user, asyncio.Semaphore(USER_CALLS_AT_ONCE_MAX))

    async def _admit(self, caller: AdminCaller) -> None:
        """Checks that the caller is signed in, and has the method's privilege, if any. This needs no parsed request.

        Raises: `PermissionDenied`; the errors of `Authorizer.permissions`.
        """
        await caller.sign_in()
        if isinstance(self._rule.right, Privilege):
            caller.require(self._rule.right)
        else:
            caller.permissions()

    async def _respond(self, caller: AdminCaller, message: bytes) -> bytes:
        """Runs the handler once the call limit and the time budget allow, so that admin calls do not stall the node."""
        await self._call_semaphore.acquire()
        try:
            # Yield once. Otherwise a call that never waits would pass its slot on within the same event-loop iteration.
            await asyncio.sleep(0)
            while self._gateway.budget.spent():  # noqa: ASYNC110 - the budget is whole again in the next turn
                await asyncio.sleep(0)
            # The right may have been revoked while the call waited.
            await self._admit(caller)
            request = parse(self._from_string, message)
            self._rule.check(caller, request)
            with self._auditor.recording(caller, request), reporting_removal(self._gateway, caller, request):
                arguments = (request, caller) if self._takes_caller else (request,)
                try:
                    response = await self._run(*arguments)
                except NamespaceNotFound:
                    # This node's list may be outdated. The error is definite, so the call can be repeated.
                    await wait_for_callback(self._gateway.namespace_refresher.refresh)
                    response = await self._run(*arguments)
            return response.SerializeToString()
        finally:
            self._call_semaphore.release()


def admin_methods(
    admin: ClusterAdmin, gateway: Gateway, run_redis: RedisRunner | None = None
) -> dict[str, AwaitedMethod]:
    """Returns the handler of each admin method by its path. Without `run_redis`, `RunRedisCommands` is refused."""
    services = (
        ClusterService(admin, gateway),
        JobService(admin),
        NamespaceService(admin, gateway.settings.pinned_by_default),
        BackupService(admin, gateway.authorizer),
        ChangedKeysService(admin.changed_keys),
        RedisCommandService(run_redis),
        DiagnosticsService(admin),
        AuthService(admin, gateway.clock),
    )
    methods: dict[str, AwaitedMethod] = {}
    for method in METHODS:
        name = re.sub(r"(?<=.)(?=[A-Z])", "_", method.name).lower()
        (run,) = [getattr(service, name) for service in services if hasattr(service, name)]
        methods[f"/{method.containing_service.full_name}/{method.name}"] = _AdminMethod(gateway, method, run)
    return methods
