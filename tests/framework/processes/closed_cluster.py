"""A cluster of real processes that tests can administer whether its access control is on or off."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc
from click.testing import CliRunner

from raftcache.admin.v1 import admin_pb2, auth_pb2, auth_pb2_grpc
from raftcache.cli import main
from raftcache.toolkit.exits import ExitCode
from tests.framework.processes.cluster import Cluster, Node


def password_of(user: str) -> str:
    """Returns the password that `ClosedCluster` gives to `user`."""
    return f"password-of-{user}"


class _NodeAdmin(grpc.UnaryUnaryClientInterceptor):
    """Signs every call in with the token that a node has written at its latest start."""

    def __init__(self, token_file: Path) -> None:
        self._token_file = token_file

    def intercept_unary_unary(self, continuation: Callable[..., Any], client_call_details: Any, request: Any) -> Any:
        metadata = [("authorization", f"Bearer {self._token_file.read_text().strip()}")]
        return continuation(client_call_details._replace(metadata=metadata), request)


class ClosedCluster(Cluster):
    """A `Cluster` whose own channels sign in with each node's `admin.token`."""

    def channel(self, address: str) -> grpc.Channel:
        (node,) = [node for node in self.nodes if node.address == address]
        return grpc.intercept_channel(super().channel(address), _NodeAdmin(node.data / "admin.token"))

    def start_closed(self, admin: str, *, for_restore: bool = False) -> None:
        """Starts all nodes, and makes them a cluster with access control on and the administrator `admin`."""
        for node in self.nodes:
            node.start(wait=False)
        for node in self.nodes:
            node.wait_ready()
        request = admin_pb2.InitRequest(
            peer_addresses=[node.peer_address for node in self.nodes],
            shards=self.shards,
            for_restore=for_restore,
            admin=admin,
            admin_password=password_of(admin).encode(),
        )
        self.admin(self.nodes[0]).Init(request, timeout=60)
        self.wait_leaders()

    def auth(self, node: Node | None = None) -> auth_pb2_grpc.AuthServiceStub:
        """Returns the service that manages users on `node`, or on the first node."""
        return auth_pb2_grpc.AuthServiceStub(self.channel((node or self.nodes[0]).address))

    def add_user(self, name: str, role: str) -> str:
        """Adds a user with the password of `password_of`, and returns a token of that user."""
        request = auth_pb2.AddUserRequest(name=name, roles=[role], password=password_of(name).encode())
        self.auth().AddUser(request, timeout=60)
        return self.auth().CreateToken(auth_pb2.CreateTokenRequest(user=name), timeout=60).secret.decode()

    def enable_auth(self) -> None:
        """Switches access control on."""
        self.auth().EnableAuth(auth_pb2.EnableAuthRequest(force=True), timeout=60)

    def run(self, *words: object, user: str = "", token: str = "", code: int = ExitCode.OK, stdin: str = "") -> str:
        """Runs a `raftcache` command against the first node, asserts its exit code, and returns all that it prints. It
        signs in by `token`, or as `user` with that user's password.
        """
        environment = {
            "RAFTCACHE_ENDPOINTS": self.nodes[0].address,
            "RAFTCACHE_TIMEOUT": "60s",
            "RAFTCACHE_USER": user or None,
            "RAFTCACHE_PASSWORD": password_of(user) if user else None,
            "RAFTCACHE_TOKEN": token or None,
        }
        done = CliRunner().invoke(main, list(map(str, words)), stdin, env=environment)
        assert code == done.exit_code, f"{words}: {done.output}{done.exception!r}"
        return done.output
