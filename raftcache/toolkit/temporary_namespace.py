"""The namespace that a conversion or a restore fills before it gives it the final name."""

from raftcache.admin.v1 import admin_pb2
from raftcache.errors import RaftCacheError
from raftcache.toolkit.admin_client import AdminClient
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.reporter import Reporter


def create_temporary_namespace(
    admin: AdminClient, name: str, *, pinned: bool, slot: int | None = None
) -> admin_pb2.Namespace:
    """Creates a namespace without limits, and returns it. If it is pinned and `slot` is None, the cluster chooses the slot."""
    request = admin_pb2.CreateNamespaceRequest(name=name, pinned_slot=slot)
    request.settings.kind = admin_pb2.NAMESPACE_KIND_PINNED if pinned else admin_pb2.NAMESPACE_KIND_SHARDED
    admin.call_with_retries(request)
    return admin.with_retries(lambda: admin.namespaces(name))[0]


def report_leftovers(names: list[str], mark: str, reporter: Reporter) -> None:
    """Reports each of `names` that contains `mark`, because an interrupted command may have left it behind."""
    for other in (each for each in names if mark in each):
        reporter.note(
            f"{other} belongs to another command; if that command is no longer running: "
            f"raftcache namespace drop {other} --yes"
        )


def describe_filled(admin: AdminClient, name: str) -> admin_pb2.Namespace:
    """Returns a namespace with the statistics of all its shards. It waits for those that do not respond."""

    def describe() -> admin_pb2.Namespace:
        (filled,) = admin.namespaces(name)
        if filled.silent_shards:
            raise CliError(f"some shards of {name} do not respond", code=ExitCode.UNAVAILABLE)
        return filled

    return admin.with_retries(describe)


def drop_temporary_namespace(admin: AdminClient, name: str, reporter: Reporter) -> None:
    """Drops the namespace of a failed restore or conversion. If the drop fails, it reports the command to drop it by hand."""
    try:
        admin.call_with_retries(admin_pb2.DropNamespaceRequest(name=name))
    except (CliError, RaftCacheError):
        reporter.note(f"a partial copy may be left; to remove it: raftcache namespace drop {name} --yes")
