"""The gRPC admin method that lists the names of changed keys."""

from collections import defaultdict

from raftcache.admin.v1 import admin_pb2
from raftcache.catalog.namespaces import NAMESPACES_MAX
from raftcache.errors import InvalidRequest
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.changed_keys import ChangedKeysAdmin, KeyChange
from raftcache.redis.protocol.keyspace_events import is_field_expiry
from raftcache.statemachine.tables.changes import Change, ChangeKind


class ChangedKeysService:
    """Implements the gRPC admin method `ListChangedKeys`."""

    def __init__(self, admin: ChangedKeysAdmin) -> None:
        self._admin = admin

    async def list_changed_keys(
        self, request: admin_pb2.ListChangedKeysRequest, caller: AdminCaller
    ) -> admin_pb2.ListChangedKeysResponse:
        """Returns the keys of the named namespaces that have changed. The caller must be allowed to read all their keys."""
        if not 0 < len(request.namespaces) <= NAMESPACES_MAX:
            raise InvalidRequest(f"name 1 to {NAMESPACES_MAX} namespaces", metadata={"field": "namespaces"})
        for name in request.namespaces:
            if not caller.permissions().in_namespace(name).readable.everything:
                raise caller.deny(f"read all keys in namespace {name[:64]!r}")
        changed, listed = await self._admin.changes_since(request.position, _is_by_client)
        response = admin_pb2.ListChangedKeysResponse(
            position=changed.position, current=changed.is_current, gap=changed.has_gap, epoch=listed.epoch
        )
        # Rights belong to names, so the changes under an earlier name are left out. A rename stands for them.
        by_namespace: dict[tuple[int, str], list[KeyChange]] = defaultdict(list)
        for change in changed.changes:
            by_namespace[change[0]].append(change)
        for each in listed.by_name.values():
            if each.name in request.namespaces:
                changes = by_namespace[each.number, each.name]
                response.namespaces.add(
                    name=each.name,
                    number=each.number,
                    renamed_epoch=each.renamed_epoch,
                    keys=[key for _, key, _, _ in changes],
                    revisions=[revision for _, _, revision, _ in changes],
                    written_key=next((key for _, key, _, is_by_client in changes if is_by_client), b""),
                )
        return response


def _is_by_client(change: Change) -> bool:
    """Returns whether `change` is neither an eviction, nor the expiry of a key or of hash fields."""
    if change.kind in (ChangeKind.EXPIRED, ChangeKind.EVICTED):
        return False
    return not is_field_expiry(change.note or b"")
