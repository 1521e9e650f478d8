"""The gRPC admin methods that create, change, drop and list namespaces."""

from functools import partial
from typing import Final

from raftcache.admin.v1 import admin_pb2
from raftcache.auth.roles import Privilege
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.gateway.grpc.admin.messages import from_message, to_message
from raftcache.gateway.grpc.admin.rules import RULES
from raftcache.gateway.grpc.server.parsing import unknown_enum_error
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.cluster import ClusterAdmin
from raftcache.node.admin.model import NamespaceInfo
from raftcache.node.admin.namespaces import NamespaceAdmin
from raftcache.statemachine.model.slots import is_pinned, pinned_slot
from raftcache.statemachine.tables.namespaces import UNLIMITED, Eviction

_EVICTIONS: Final = {
    admin_pb2.EVICTION_UNSPECIFIED: None,
    admin_pb2.EVICTION_NONE: Eviction.NONE,
    admin_pb2.EVICTION_LRU: Eviction.LRU,
    admin_pb2.EVICTION_S3FIFO: Eviction.S3FIFO,
    admin_pb2.EVICTION_TTL: Eviction.TTL,
    admin_pb2.EVICTION_VOLATILE_LRU: Eviction.VOLATILE_LRU,
    admin_pb2.EVICTION_VOLATILE_S3FIFO: Eviction.VOLATILE_S3FIFO,
}
_PINNED: Final = {
    admin_pb2.NAMESPACE_KIND_UNSPECIFIED: None,
    admin_pb2.NAMESPACE_KIND_SHARDED: False,
    admin_pb2.NAMESPACE_KIND_PINNED: True,
}
_NUMBERS: Final = {eviction: number for number, eviction in _EVICTIONS.items()}


class NamespaceService:
    """The gRPC handlers that create, change, drop and list namespaces through `NamespaceAdmin`."""

    def __init__(self, admin: ClusterAdmin, pinned_by_default: tuple[str, ...]) -> None:
        self._admin = admin
        self._pinned_by_default = pinned_by_default
        """The names of the namespaces that are created pinned if the request names no kind."""

    def _admin_for(self, caller: AdminCaller, request: object, writer: str = "") -> NamespaceAdmin:
        rule = RULES[caller.action.removeprefix("admin.")]
        return self._admin.namespaces.on_behalf_of(caller.change_author(), partial(rule.check, caller, request), writer)

    async def create_namespace(
        self, request: admin_pb2.CreateNamespaceRequest, caller: AdminCaller
    ) -> admin_pb2.CreateNamespaceResponse:
        """Creates a namespace. It is refused if the namespace exists with other settings."""
        slot = request.pinned_slot if request.HasField("pinned_slot") else None
        description = await self._admin_for(caller, request).create(
            request.name, _to_change(request.settings), slot, pinned_by_default=request.name in self._pinned_by_default
        )
        return admin_pb2.CreateNamespaceResponse(description=description)

    async def change_namespace(
        self, request: admin_pb2.ChangeNamespaceRequest, caller: AdminCaller
    ) -> admin_pb2.ChangeNamespaceResponse:
        """Changes the settings that the request sets. A change that could make keys vanish needs the right to
        administer the namespace.
        """
        description = await self._admin_for(caller, request).change(
            request.name, _to_change(request.settings), partial(caller.require_namespace_admin, request.name)
        )
        return admin_pb2.ChangeNamespaceResponse(description=description)

    async def drop_namespace(
        self, request: admin_pb2.DropNamespaceRequest, caller: AdminCaller
    ) -> admin_pb2.DropNamespaceResponse:
        """Deletes a namespace with all its keys."""
        description = await self._admin_for(caller, request).drop(request.name)
        return admin_pb2.DropNamespaceResponse(description=description)

    async def replace_namespace(
        self, request: admin_pb2.ReplaceNamespaceRequest, caller: AdminCaller
    ) -> admin_pb2.ReplaceNamespaceResponse:
        """Puts the namespace `replacement` in place of the namespace `name`, whose name and settings it takes over. The
        replaced namespace keeps its keys under another name.
        """
        description = await self._admin_for(caller, request, request.writer).replace(
            request.name,
            replacement=request.replacement,
            old_name=request.old_name,
            replacement_number=request.replacement_number if request.HasField("replacement_number") else None,
            if_version=request.if_version,
            ignore_retries=request.ignore_retries,
        )
        return admin_pb2.ReplaceNamespaceResponse(description=description)

    async def list_namespaces(
        self, request: admin_pb2.ListNamespacesRequest, caller: AdminCaller
    ) -> admin_pb2.ListNamespacesResponse:
        """Returns the settings and statistics of all namespaces, or of the named one. A caller without the privilege
        `monitor` sees only the namespaces in which it has a grant. It sees statistics only where it may read all keys.
        """
        permissions = caller.permissions()

        def visible(name: str) -> bool:
            return permissions.has(Privilege.MONITOR) or permissions.in_namespace(name).any_key

        def message(info: NamespaceInfo) -> admin_pb2.Namespace:
            whole, name = _namespace_message(info), info.namespace.name
            if permissions.has(Privilege.MONITOR) or permissions.in_namespace(name).readable.everything:
                return whole
            return admin_pb2.Namespace(
                name=name, settings=whole.settings, statistics_hidden=True, pinned_slot=_slot(info)
            )

        if request.name and not visible(request.name):
            raise caller.deny(f"see namespace {request.name[:64]!r}")
        found = await self._admin.namespaces.describe(request.name, visible)
        return admin_pb2.ListNamespacesResponse(namespaces=[message(info) for info in found])


def _to_change(settings: admin_pb2.NamespaceSettings) -> NamespaceChange:
    """Converts protobuf settings. Raises: `InvalidRequest` for an unknown eviction policy or kind."""
    if settings.kind not in _PINNED:
        raise unknown_enum_error("kind", settings.kind)
    if settings.eviction not in _EVICTIONS:
        raise unknown_enum_error("eviction", settings.eviction)
    return from_message(
        NamespaceChange, settings, omit=("kind",), eviction=_EVICTIONS[settings.eviction], pinned=_PINNED[settings.kind]
    )


def _namespace_message(info: NamespaceInfo) -> admin_pb2.Namespace:
    """Converts a namespace's settings and usage statistics, in total and per shard, into its protobuf message."""
    namespace = info.namespace
    settings = to_message(
        admin_pb2.NamespaceSettings,
        namespace,
        omit=("number", "name", "renamed_epoch", "suspended_epoch", "token_floor"),
        bytes_max=_limit(namespace.bytes_max),
        keys_max=_limit(namespace.keys_max),
        eviction=_NUMBERS[namespace.eviction],
        default_ttl_ms=namespace.default_ttl_ms or None,
        kind=admin_pb2.NAMESPACE_KIND_PINNED if is_pinned(namespace.number) else admin_pb2.NAMESPACE_KIND_SHARDED,
    )
    shares = [
        to_message(admin_pb2.NamespaceShare, share, bytes_max=_limit(share.bytes_max), keys_max=_limit(share.keys_max))
        for share in info.shares
    ]
    return to_message(
        admin_pb2.Namespace,
        info,
        omit=("namespace",),
        name=namespace.name,
        number=namespace.number,
        settings=settings,
        shares=shares,
        pinned_slot=_slot(info),
        used_bytes=sum([share.used_bytes for share in info.shares]),
        keys=sum([share.keys for share in info.shares]),
        statistics_hidden=False,
    )


def _slot(info: NamespaceInfo) -> int | None:
    return pinned_slot(info.namespace.number) if is_pinned(info.namespace.number) else None


def _limit(limit: int) -> int | None:
    """Returns a limit as the value of an optional protobuf field: None if there is no limit."""
    return None if limit == UNLIMITED else limit
