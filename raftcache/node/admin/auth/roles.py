"""The admin calls that create, change and delete roles. Their descriptions name no prefixes, because the event journal
keeps them, and operators read it.
"""

from raftcache.auth.roles import Access, Role, check_name
from raftcache.auth.table import AuthTable
from raftcache.errors import PreconditionFailed
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.table_updater import AuthChange, AuthTableUpdater


class RoleAdmin:
    """Serves `raftcache auth role`. The calls raise the errors of `AuthTable` and `AuthTableUpdater.update`."""

    def __init__(self, updater: AuthTableUpdater) -> None:
        self._updater = updater

    async def create(self, caller: AdminCaller, name: str, rights: Role) -> AuthChange:
        """Creates the role `name` with `rights`. It changes nothing if the role exists with exactly these rights.

        Raises: `PreconditionFailed` if it exists with other rights; `InvalidRequest` for an invalid name or grant.
        """
        rights = Role().plus(rights)
        rights.check()

        def change(table: AuthTable) -> AuthTable:
            old = table.roles.get(name)
            if old is None:
                return table.with_role(name, rights)
            if old.minus(rights) != Role() or rights.minus(old) != Role():
                raise PreconditionFailed(
                    f"role {name} already exists with different permissions: use `raftcache auth role grant` to add permissions"
                )
            return table

        return await self._updater.update(
            caller, change, done=f"role {name} was created", unchanged=f"role {name} already exists"
        )

    async def change(self, caller: AdminCaller, name: str, *, grant: Role, revoke: Role) -> AuthChange:
        """Revokes and grants rights. Raises: `PreconditionFailed` if a wider grant still includes a revoked one."""
        grant.check()
        revoke.check(existing=revoke)

        def change(table: AuthTable) -> AuthTable:
            rest = table.role(name).minus(revoke)
            changed = table.with_role(name, rest.plus(grant))
            if _includes_any(rest, revoke):
                raise PreconditionFailed(
                    f"role {name} would keep that permission through a wider grant. Revoke the wider grant, then "
                    f"grant the permissions to keep; `raftcache auth role show {name}` lists its grants"
                )
            return changed

        if revoke == Role():
            done, unchanged = f"role {name} was granted the permissions", f"role {name} already has these permissions"
        else:
            done, unchanged = f"role {name} has lost the permissions", f"role {name} has no grant that matches exactly"
        return await self._updater.update(caller, change, done=done, unchanged=unchanged)

    async def delete(self, caller: AdminCaller, name: str) -> AuthChange:
        """Deletes a role if it exists, and takes it from all its users."""
        check_name("role", name)
        return await self._updater.update(
            caller,
            lambda table: table.without_role(name),
            done=f"role {name} was deleted and revoked from all users",
            unchanged=f"there is no role {name}",
        )


def _includes_any(role: Role, other: Role) -> bool:
    """Returns whether some key or channel grant of `other` is fully covered by a grant of `role`."""
    return any(
        grant.prefix.startswith(wide.prefix)
        and wide.access in (grant.access, Access.ADMIN)
        and wide.matches(grant.namespace)
        for grant in other.keys
        for wide in role.keys
    ) or any(
        wide.access is grant.access and grant.prefix.startswith(wide.prefix)
        for grant in other.channels
        for wide in role.channels
    )
