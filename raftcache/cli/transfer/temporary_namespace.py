"""The namespace that a conversion or a restore fills before it gives it the final name.

Each attempt has a name of its own. So it starts empty, and no write of another attempt can reach it.
"""

import secrets

from raftcache.admin.v1 import admin_pb2
from raftcache.cli.toolkit.admin_client import AdminClient
from raftcache.cli.toolkit.exits import CliError
from raftcache.cli.toolkit.output import note
from raftcache.errors import RaftCacheError


def create_temporary_namespace(
    admin: AdminClient, name: str, *, mark: str, pinned: bool, existing: list[str], slot: int | None = None
) -> str:
    """Creates a namespace without limits, and returns its name, which is `name` + `mark` + a random suffix. If it is
    pinned and `slot` is None, the cluster chooses the slot.

    It prints a note for each `existing` name that contains `mark`, because a killed command may have left it behind.
    """
    for other in (each for each in existing if mark in each):
        note(f"{other} belongs to another command; if that has ended: raftcache namespace drop {other} --yes")
    request = admin_pb2.CreateNamespaceRequest(name=name + mark + secrets.token_hex(4), pinned_slot=slot)
    request.settings.kind = admin_pb2.NAMESPACE_KIND_PINNED if pinned else admin_pb2.NAMESPACE_KIND_SHARDED
    admin.call_with_retries(request)
    return request.name


def drop_temporary_namespace(admin: AdminClient, name: str) -> None:
    """Drops the namespace of a failed transfer. If the drop fails, it prints the command to drop it by hand."""
    try:
        admin.call_with_retries(admin_pb2.DropNamespaceRequest(name=name))
    except (CliError, RaftCacheError):
        note(f"a partial copy may be left; to remove it: raftcache namespace drop {name} --yes")
