"""The admin calls that add, change and delete users, and change their passwords."""

from dataclasses import replace
from enum import Enum

from raftcache.auth.hashing import check_new_password
from raftcache.auth.roles import Privilege, check_name
from raftcache.auth.table import AuthTable
from raftcache.errors import InvalidRequest, Unavailable
from raftcache.node.admin.auth import password_hasher
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.table_updater import AuthChange, AuthTableUpdater


class PasswordAction(Enum):
    """What to do with the passwords of a user. The value is the phrase that reports the change."""

    SET = "has only the new password"
    ADD = "has the new password too"
    REMOVE_OLD = "has only its newest password"
    REMOVE_ALL = "has no password"

    def apply_to(self, hashes: tuple[str, ...], new: str) -> tuple[str, ...]:
        """Returns a user's password `hashes` after this action, oldest first. `new` is the hash to set or add."""
        if self is PasswordAction.SET:
            return (new,)
        if self is PasswordAction.ADD:
            return (*[each for each in hashes if each != new], new)
        return hashes[-1:] if self is PasswordAction.REMOVE_OLD else ()


class UserAdmin:
    """Serves `raftcache auth user`. The calls raise the errors of `AuthTable` and `AuthTableUpdater.update`."""

    def __init__(self, updater: AuthTableUpdater) -> None:
        self._updater = updater

    async def add(
        self, caller: AdminCaller, name: str, *, roles: tuple[str, ...], password: bytes, certificate_name: str
    ) -> AuthChange:
        """Adds the user `name` with `roles`. It signs in with `password`, or with a client certificate that carries
        `certificate_name`; either or both may be empty. If exactly this user exists already, nothing changes.

        Raises: `PreconditionFailed` if the user exists with other roles or credentials, a role does not exist, or
        another user has the certificate name; `InvalidRequest` for an invalid name or password.
        """
        check_name("user", name)
        known = _password_hashes(await self._updater.read(), name)
        hashed = await password_hasher.stored_hash(password, known) if password else ""

        def change(table: AuthTable) -> AuthTable:
            _check_hash_is_usable(hashed, known=known, current=_password_hashes(table, name))
            return table.with_new_user(name, roles=roles, password_hash=hashed, certificate_name=certificate_name)

        done = f"user {name} was added with {_describe_roles(roles)}"
        return await self._updater.update(caller, change, done=done, unchanged=f"user {name} already exists")

    async def change(
        self,
        caller: AdminCaller,
        name: str,
        *,
        grant: tuple[str, ...],
        revoke: tuple[str, ...],
        certificate_name: str | None,
    ) -> AuthChange:
        """Revokes and grants roles of a user, and sets its `certificate_name`: None keeps it, and "" removes it."""
        check_name("user", name)

        def change(table: AuthTable) -> AuthTable:
            user = table.user(name)
            for role in revoke:
                table.role(role)  # A mistyped name must not pass for a revocation.
            roles = tuple(dict.fromkeys([role for role in user.roles if role not in revoke] + list(grant)))
            certificate = user.certificate_name if certificate_name is None else certificate_name
            return table.with_changed_user(name, replace(user, roles=roles, certificate_name=certificate))

        facts = [f"has {_describe_roles(grant)}"] if grant else []
        facts += [f"does not have {_describe_roles(revoke)}"] if revoke else []
        if certificate_name is not None:
            facts.append("logs in with this certificate" if certificate_name else "has no certificate name")
        if not facts:
            raise InvalidRequest("specify roles to grant or revoke, or a certificate name")
        state = f"user {name} {' and '.join(facts)}"
        return await self._updater.update(caller, change, done=f"{state} now", unchanged=state)

    async def delete(self, caller: AdminCaller, name: str) -> AuthChange:
        """Deletes a user and its tokens, if it exists."""
        check_name("user", name)
        return await self._updater.update(
            caller,
            lambda table: table.without_user(name),
            done=f"user {name} and its tokens were deleted",
            unchanged=f"there is no user {name}",
        )

    async def change_password(
        self, caller: AdminCaller, name: str, action: PasswordAction, *, password: bytes, current_password: bytes
    ) -> AuthChange:
        """Sets, adds or removes passwords of the user `name`, or of the caller if that is empty, as `action` says.
        `password` is the one to set or add, and must be empty for a removal. The logins made with a password end with
        it, and the outcome's warnings say which tokens have ended and how many remain.

        A caller who is not an administrator may change only its own passwords, and may not remove them all. It must
        have signed in by password or give `current_password`, so that a stolen token or certificate cannot set one.

        Raises: `PermissionDenied` if the caller breaks these rules.
        """
        name = name or caller.permissions().user
        check_name("user", name)
        if action in (PasswordAction.SET, PasswordAction.ADD):
            check_new_password(password)
        elif password:
            raise InvalidRequest(
                "a request that removes passwords must not contain a password", metadata={"field": "password"}
            )
        proof = ""
        if not caller.has(Privilege.ADMIN):
            if name != caller.verified_user or action is PasswordAction.REMOVE_ALL:
                caller.require(Privilege.ADMIN)
            self._updater.admit_own_change(caller)
            proof = await _prove_password(caller, current=current_password, new=password)
        known = _password_hashes(await self._updater.read(), name)
        hashed = await password_hasher.stored_hash(password, known) if password else ""

        warnings: list[str] = []

        def change(table: AuthTable) -> AuthTable:
            user = table.user(name)
            _check_hash_is_usable(hashed, known=known, current=user.password_hashes)
            hashes = action.apply_to(user.password_hashes, hashed)
            changed = table.with_changed_user(name, replace(user, password_hashes=hashes))
            if not set(user.password_hashes) <= set(hashes):
                warnings[:] = _token_warnings(name, action, before=table, after=changed)
            return changed

        def authorize() -> None:
            caller.permissions()
            if proof not in _password_hashes(caller.authorizer.table, name):
                caller.require(Privilege.ADMIN)

        state, done = f"user {name} {action.value}", f"user {name} now {action.value}"
        outcome = await self._updater.update(caller, change, done=done, unchanged=state, authorize=authorize)
        outcome.warnings += warnings
        return outcome


def _token_warnings(name: str, action: PasswordAction, *, before: AuthTable, after: AuthTable) -> list[str]:
    """Says what has become of the tokens of the user `name`, who has lost a password by `action`."""
    warnings = []
    if ended := len(before.tokens) - len(after.tokens):
        warnings.append(
            f"tokens of user {name} that ended with the old password: {ended}; `raftcache auth login` logs in again"
        )
    kept = sum(token.user == name for token in after.tokens.values())
    if kept and action is not PasswordAction.REMOVE_OLD:
        warnings.append(
            f"other tokens of user {name}, which were not revoked: {kept}; if the password has leaked, review "
            f"`raftcache auth token list {name}`"
        )
    return warnings


async def _prove_password(caller: AdminCaller, *, current: bytes, new: bytes) -> str:
    """Checks that the caller knows one of its passwords, and returns that password's stored hash.

    The proof is a sign-in by password, or else `current` or `new`. `new` is accepted so that a retry succeeds after the
    first attempt has changed the password.

    Raises: `PermissionDenied` if the caller knows no password.
    """
    if caller.sign_in_method == "password":
        return caller.login.matched_hash
    for password in (current, new) if current else ():
        if password and (matched := await caller.knows_password(password)):
            return matched
    raise caller.deny("change its password without giving the current one")


def _password_hashes(table: AuthTable, name: str) -> tuple[str, ...]:
    return table.users[name].password_hashes if name in table.users else ()


def _check_hash_is_usable(hashed: str, *, known: tuple[str, ...], current: tuple[str, ...]) -> None:
    """Raises `Unavailable` if another call gave the user a password while `hashed` was computed, because the same
    password could then be stored twice. `known` and `current` are the user's hashes before and after that computation.
    """
    if hashed and hashed not in current and not set(current) <= set(known):
        raise Unavailable("another call changed this user's passwords in the meantime; try again")


def _describe_roles(roles: tuple[str, ...]) -> str:
    """Returns a phrase such as "the role admin", for a message."""
    return f"the role{'s' * (len(roles) > 1)} {', '.join(roles)}" if roles else "no role"
