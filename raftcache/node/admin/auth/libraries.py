"""The admin calls that show and delete users' own libraries of Lua functions, which FUNCTION shows only to their owner."""

from functools import partial

from raftcache.auth.roles import Privilege, check_name
from raftcache.auth.table import AuthTable
from raftcache.catalog.libraries import Library
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import Unavailable
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.table_updater import AuthChange
from raftcache.node.admin.peer_client import PeerClient, wait_for_callback
from raftcache.node.node import Node
from raftcache.node.topology.namespace_sync import ADOPTION_TIMEOUT_NS


class LibraryAdmin:
    """Lets administrators see and free the space for libraries. The calls raise the errors of `PeerClient`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._peers = PeerClient(node)

    async def read_with_users(self) -> tuple[AuthTable, dict[int, list[Library]]]:
        """Returns the users, and the libraries by the id of their owner in the order of their names."""
        metadata, by_owner = await self._peers.read_metadata(), dict[int, list[Library]]()
        for _, library in sorted(metadata.libraries.items()):
            by_owner.setdefault(library.owner, []).append(library)
        return metadata.auth, by_owner

    async def delete(self, caller: AdminCaller, user: str, names: frozenset[str]) -> AuthChange:
        """Deletes the libraries of `user` that have these `names`, or all of them if there are no names. It then waits
        until no shard runs their functions. Raises: `PreconditionFailed` if the user does not exist.
        """
        check_name("user", user)
        sizes: dict[str, int] = {}

        def transform(metadata: ClusterMetadata) -> ClusterMetadata:
            caller.require(Privilege.ADMIN)
            owner, kept = metadata.auth.user(user).id, dict(metadata.libraries)
            for library in metadata.libraries.values():
                if library.owner == owner and (library.name in names or not names):
                    sizes[library.name] = kept.pop(library.key).size
            return metadata.with_libraries(kept)

        listed = (await self._peers.update_metadata(transform)).namespaces
        done = f"deleted {len(sizes)} of the libraries of user {user}, which frees {sum(sizes.values())} bytes"
        # A warning lists the names that were not found.
        unchanged = "nothing to do" if names else f"user {user} has no libraries: nothing to do"
        change = AuthChange(done if sizes else unchanged, bool(sizes), [])
        if missing := sorted(names.difference(sizes)):
            change.warnings.append(
                f"user {user} has no library {', '.join(map(repr, missing))}: `raftcache auth user show {user}` lists "
                "the user's own libraries, and FUNCTION DELETE deletes a shared one"
            )
        sync, numbers = (
            self._node.require_engine().topology.namespace_sync,
            [each.number for each in listed.by_name.values()],
        )
        deadline_ns = self._node.clock.monotonic_ns() + ADOPTION_TIMEOUT_NS
        try:
            await wait_for_callback(partial(sync.await_adoption, listed.epoch, numbers, deadline_ns, by_leaders=True))
        except Unavailable as error:
            change.warnings.append(f"{error.message}, and may run the deleted functions until it has caught up")
        return change
