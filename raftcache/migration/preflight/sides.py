"""Asks Redis and the cluster for what the comparisons need. Every request only reads."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any, TypeVar

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import InvalidRequest, PermissionDenied, RaftCacheError
from raftcache.migration.databases import DatabaseMapping
from raftcache.migration.keys.namespace_commands import ErrorReply, NamespaceCommands
from raftcache.migration.preflight.findings import NotChecked
from raftcache.migration.remote import RemoteRedis
from raftcache.telemetry.facts import NodeFacts
from raftcache.toolkit.admin_client import AdminClient, AdminRequest, Response
from raftcache.toolkit.exits import CliError

Reply = TypeVar("Reply")


class RedisSide:
    """The source of an import. Its methods raise `NotChecked` if Redis does not answer the question."""

    def __init__(self, remote: RemoteRedis) -> None:
        """Raises: `CliError` if Redis cannot be used at all."""
        self.remote = remote
        self.info = remote.info()
        """The fields of INFO, or none if Redis refuses it."""

    def ask(self, kind: type[Reply], *words: bytes) -> Reply:
        """Returns the reply to a command, which must be of this `kind`."""
        name = " ".join(word.decode() for word in words[:2] if word.isupper())
        try:
            reply = self.remote.try_call(*words)
        except CliError:
            # A proxy may close the connection on a command that it does not forward.
            self.remote.reconnect()
            raise NotChecked(f"Redis does not answer {name}") from None
        if not isinstance(reply, kind):
            raise NotChecked(f"Redis refuses {name}")
        return reply

    def setting(self, name: str) -> bytes:
        """Returns a setting from CONFIG GET."""
        reply = self.ask(list, b"CONFIG", b"GET", name.encode())
        if len(reply) != 2 or not isinstance(reply[1], bytes):
            raise NotChecked(f"Redis does not show {name}")
        return reply[1]


class ClusterSide:
    """The destination of an import. Its methods raise `NotChecked` if the cluster does not answer the question."""

    def __init__(self, admin: AdminClient, mapping: DatabaseMapping, *, requires_login: bool) -> None:
        self.mapping = mapping
        self.requires_login = requires_login
        self._admin = admin

    def ask(self, request: AdminRequest[Response]) -> Response:
        with _or_not_checked():
            return self._admin.read(request)

    def list_all(self, request: Any, field: str) -> list[Any]:
        """Returns the entries of the repeated `field` from all pages of a list request."""
        with _or_not_checked():
            return self._admin.read_all(request, field)

    def run(self, *words: bytes) -> Any:
        """Returns the reply to a Redis command without keys."""
        with _or_not_checked():
            (reply,) = NamespaceCommands(self._admin, "").read([list(words)])
        if isinstance(reply, ErrorReply):
            raise NotChecked(f"the cluster says: {reply}")
        return reply

    @cached_property
    def commands(self) -> frozenset[bytes]:
        """The names of the supported commands, and of subcommands in the form `client|list`."""
        return frozenset(self.run(b"COMMAND", b"LIST"))

    @cached_property
    def node_settings(self) -> list[dict[str, Any]]:
        """The settings of each running node, by names such as `listen.redis`."""
        nodes = [each.node for each in self.ask(admin_pb2.GetClusterRequest()).nodes if each.alive]
        examined = [self.ask(admin_pb2.ExamineNodeRequest(node=node)) for node in nodes]
        if found := [NodeFacts.decode(each.facts).settings for each in examined if not each.error]:
            return found
        raise NotChecked("no node shows its settings")


@contextmanager
def _or_not_checked() -> Iterator[None]:
    """Turns the failure of a request to the cluster into `NotChecked`."""
    try:
        yield
    except PermissionDenied:
        raise NotChecked("your raftcache user lacks the permission") from None
    except InvalidRequest:
        raise NotChecked("the cluster runs an older release") from None
    except (CliError, RaftCacheError) as error:
        raise NotChecked(error.message) from None
