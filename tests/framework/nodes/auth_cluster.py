"""An in-process cluster whose nodes check access and serve the gRPC admin methods, with cheap password hashes."""

import json
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import dataclass, replace
from typing import Any

import pytest
from google.protobuf.message_factory import GetMessageClass

from raftcache.auth.audit import AuditLog
from raftcache.auth.authorizer import Authorizer
from raftcache.auth.hashing import new_token, token_digest
from raftcache.auth.login import Login, login_from_header
from raftcache.auth.password_verifier import PasswordVerifier
from raftcache.auth.table import AuthTable
from raftcache.client.flows.failure import CallFailure
from raftcache.errors import RaftCacheError, Unavailable, error_from_reason
from raftcache.gateway.caller import NO_DEADLINE
from raftcache.gateway.grpc.admin.service import METHODS, admin_methods
from raftcache.gateway.grpc.server.handlers import AwaitedMethod, ErrorStatus, GrpcCall
from raftcache.node.admin.auth import password_hasher
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.auth_sync import AuthSync
from raftcache.node.status import ProcessFindings
from raftcache.toolkit.admin_client import AdminClient
from tests.framework.auth import ADDRESS, cheap_hash, password_of
from tests.framework.gateway.memory_node import MemoryNode, SignedInPeer
from tests.framework.network.grpc_errors import details_of
from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, administer

GRACE_MS = 20_000
NODE_SECRET = new_token()
"""The token that signs in as `(node admin)` at every node."""
METHOD_BY_NAME = {method.name: method for method in METHODS}
ANONYMOUS = Login(ADDRESS)


def by_password(user: str, password: bytes = b"") -> Login:
    """Returns a login of `user` with `password`, by default the one that `password_of` gives."""
    return Login(ADDRESS, user=user, secret=password or password_of(user))


def by_token(token: bytes) -> Login:
    """Returns a login with an API token."""
    return Login(ADDRESS, secret=token)


async def call_method(methods: dict[str, AwaitedMethod], method: str, login: Login, /, **fields: Any) -> Any:
    """Returns the response of the admin method to a request with `fields`, or raises its error."""
    found = METHOD_BY_NAME[method]
    path = f"/{found.containing_service.full_name}/{method}"
    peer = SignedInPeer(
        Login(login.address, user=login.user, secret=login.secret, certificate_names=login.certificate_names)
    )
    request = GetMessageClass(found.input_type)(**fields)
    response = await methods[path](GrpcCall(path, request.SerializeToString(), NO_DEADLINE, peer, None))
    if isinstance(response, ErrorStatus):
        info: Any = details_of(response.details)[1]["ErrorInfo"]
        raise error_from_reason(info.reason, response.message, dict(info.metadata))
    return GetMessageClass(found.output_type).FromString(response)


class InlineWork(Executor):
    """An `Executor` and a `HashScheduler` that does all work at once in the calling thread."""

    def submit(self, work: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_result(work(*arguments, **options))
        return future

    def call_later(self, delay_ns: int, callback: Callable[[], None]) -> None:
        callback()

    def run_in_thread(self, work: Callable[[], str], done: Callable[[str], None]) -> None:
        done(work())


@dataclass
class NodeAccess:
    """The access control and the admin methods of one running node."""

    authorizer: Authorizer
    sync: AuthSync
    methods: dict[str, AwaitedMethod]


class AuthCluster:
    """Production nodes in one thread, each with an `Authorizer`. Calls go to node 1 unless they name another."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, count: int = 3, *, init: bool = True) -> None:
        monkeypatch.setattr(password_hasher, "_THREAD", InlineWork())
        monkeypatch.setattr(password_hasher, "hash_password", cheap_hash)
        self._monkeypatch = monkeypatch
        self.nodes = InProcessCluster(count, init=init)
        self.audit: list[dict[str, str]] = []
        """The lines of the audit logs of all nodes."""
        self.access: dict[int, NodeAccess] = {}
        for node in self.nodes:
            self.attach(node)

    def attach(self, node: InProcessNode, *, required: bool = False, plain_peer_port: bool = False) -> None:
        """Gives a node that has just started its access control."""
        assert node.server is not None
        authorizer = Authorizer(
            node.clock,
            PasswordVerifier(node.clock, InlineWork()),
            AuditLog(lambda _, line: self.audit.append(json.loads(line)), node.clock),
            node_secret_digests=[token_digest(NODE_SECRET)],
            always_enabled=required,
        )
        sync = AuthSync(node.server, authorizer, grace_ms=GRACE_MS, plain_peer_port=plain_peer_port)
        node.server.auth_required = required
        node.server._findings = lambda: ProcessFindings(problems=sync.problems())
        gateway = replace(MemoryNode().gateway(), authorizer=authorizer, clock=node.clock)
        self.access[node.node] = NodeAccess(authorizer, sync, admin_methods(node.administration, gateway))

    def restart(self, number: int, **settings: bool) -> None:
        """Restarts a node with the `settings` of `attach`, and lets it confirm its table."""
        self.nodes[number].stop()
        self.nodes[number].start()
        self.attach(self.nodes[number], **settings)
        self.wait_ms(4_000)

    @property
    def table(self) -> AuthTable:
        """The users, roles and tokens by which node 1 decides."""
        return self.access[1].authorizer.table

    def set_table(self, table: AuthTable) -> None:
        """Stores `table` in the catalog, without any check."""
        assert self.nodes[1].server is not None
        peers = PeerClient(self.nodes[1].server)
        administer(self.nodes, peers.update_metadata(lambda metadata: replace(metadata, auth=table)))
        self.nodes.tick(2)

    def call(self, method: str, login: Login = ANONYMOUS, /, *, at: int = 1, **fields: Any) -> Any:
        """Returns the response of node `at` to a request with `fields`, or raises its error."""
        return administer(self.nodes, call_method(self.access[at].methods, method, login, **fields))

    def add_user(self, name: str, *roles: str) -> Login:
        """Adds a user with the password that `password_of` gives, and returns a login by that password."""
        self.call("AddUser", by_token(NODE_SECRET), name=name, roles=roles, password=password_of(name))
        return by_password(name)

    def enable(self) -> Login:
        """Switches access control on, and returns a login of the administrator `root`."""
        root = self.add_user("root", "admin")
        self.call("EnableAuth", root)
        return root

    def wait_ms(self, duration_ms: int) -> None:
        """Lets time pass, during which the running nodes try to confirm their tables."""
        for _ in range(duration_ms * 1_000_000 // self.nodes.settings.raft.tick_ns):
            for node in self.nodes:
                if node.server is not None:
                    self.access[node.node].sync.tick()
            self.nodes.tick()

    def serve_commands(self) -> None:
        """Makes the commands that run in this process call these nodes. The endpoint 127.0.0.1:N is node N."""

        def call(client: AdminClient, endpoint: str, request: Any, *_: Any) -> Any:
            name = type(request).__name__.removesuffix("Request")
            login = login_from_header(ADDRESS, client._authorization.current().encode())
            fields = {field.name: value for field, value in request.ListFields()}
            try:
                return self.call(name, login, at=int(endpoint.rpartition(":")[2]), **fields)
            except RaftCacheError as error:
                return CallFailure(error, definite=error.definite, retryable=isinstance(error, Unavailable))

        self._monkeypatch.setattr(AdminClient, "_call", call)
        self._monkeypatch.setenv("RAFTCACHE_ENDPOINTS", "127.0.0.1:1")
