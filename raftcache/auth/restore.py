"""Combines the users, roles and tokens of a backup with those of the cluster into which it is restored.

Rules of this file:
- The result is never more open than either side. Access control is on if it was on in one of them.
- While access control is off, anybody may add an administrator. So the users of an open side never get into a closed
  result.
- The cluster's own users stay as they are, with their ids. The operator who restores is one of them, and so stays
  signed in.
- No user and no token gains a right because two names are equal.
- A saved login is not restored without the password that made it.
"""

import json
from dataclasses import replace

from raftcache.auth.roles import BUILTIN_ROLES, Access, Role
from raftcache.auth.table import TABLE_BYTES_MAX, AuthTable
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.model.ids import NODE_ADMIN, UserId

NAMES_SHOWN_MAX = 10
"""The most names of users or roles that one message lists."""
_ADVICE = "Nothing was changed; use `--without-users` to restore only the keys"


def decode_saved_table(data: bytes) -> AuthTable:
    """Parses and checks the users, roles and tokens of a backup, as `AuthTable.encode` wrote them.

    Raises: `InvalidRequest` if a field is missing or malformed, or the entries do not fit together. The message quotes
    nothing of `data`.
    """
    try:
        table = AuthTable.decode(data)
    except ValueError:
        raise InvalidRequest("the users and roles of the backup are malformed") from None
    ids = {user.id for user in table.users.values()}
    roles = {role for user in table.users.values() for role in user.roles}
    if not (
        # Every field has a default, and the default of the switch is off. So it must have been written.
        data.startswith(b'{"enabled":')
        and len(ids) == len(table.users)
        and min(ids | {table.next_user_id}) > 0
        and max(ids, default=0) < table.next_user_id
        and roles <= table.roles.keys() | BUILTIN_ROLES.keys()
        and all(token.user in table.users for token in table.tokens.values())
    ):
        raise InvalidRequest("the users and roles of the backup are incomplete, or contradict each other")
    return table if "rights_version" in json.loads(data) else _with_implied_flush(table)


def _with_implied_flush(saved: AuthTable) -> AuthTable:
    """Returns a table of release 0.4 with the rights that it gave there: writing a whole namespace included flushing it."""
    roles = {}
    for name, role in saved.roles.items():
        whole = [grant for grant in role.keys if grant.access is Access.WRITE and not grant.prefix]
        roles[name] = role.plus(Role(tuple(replace(grant, access=Access.FLUSH) for grant in whole)))
    return replace(saved, roles=roles)


def merge_saved_table(own: AuthTable, saved: AuthTable, *, always_enabled: bool) -> tuple[AuthTable, list[str]]:
    """Merges a backup's users, roles and tokens (`saved`) into the cluster's (`own`). Returns the result, and messages
    for the operator about what was left out. A user that both have stays as it is in `own`.

    `always_enabled` says that the cluster's nodes make clients sign in even while access control is off. If clients
    must sign in here and the backup has access control off, nothing of `saved` is taken.

    Raises: `PreconditionFailed`, with advice, if the result would be unsafe or too large.
    """
    if not saved.enabled and (own.enabled or always_enabled):
        message = (
            f"access control was off in the backup, so anybody may have added its users; they are not restored: "
            f"{_listed(set(saved.users))}"
        )
        return own, [message] if saved.users else []
    _require_compatible(own, saved, trusts_own_users=own.enabled or not saved.enabled)
    # Sessions in this cluster may belong to any id that it has given out.
    offset = own.next_user_id - 1
    users = {name: replace(user, id=UserId(user.id + offset)) for name, user in saved.users.items()}
    common_users = users.keys() & own.users.keys()
    changed = {name for name in common_users if set(users[name].roles) != set(own.users[name].roles)}
    removed = {name: set(users[name].password_hashes) - set(own.users[name].password_hashes) for name in common_users}
    tokens = {
        token_id: token
        for token_id, token in saved.tokens.items()
        if token.user not in changed and token.outlives(removed.get(token.user, set()))
    }
    merged = AuthTable(
        enabled=saved.enabled,
        next_user_id=saved.next_user_id + offset,
        users=users | own.users,
        roles=saved.roles | own.roles,
        tokens=tokens | own.tokens,
    )
    if merged.next_user_id > NODE_ADMIN or len(merged.encode()) > TABLE_BYTES_MAX:
        raise PreconditionFailed(f"the backup and this cluster together have too many users. {_ADVICE}")
    messages = []
    if common_users:
        messages.append(
            "these users already exist in this cluster, and keep their current passwords and roles: "
            f"{_listed(common_users)}"
        )
    if lost := {token.user for token in saved.tokens.values()} & changed:
        messages.append(
            f"these users have different roles in this cluster, so their saved tokens are not restored: {_listed(lost)}"
        )
    if ended := {token.user for token_id, token in saved.tokens.items() if token_id not in merged.tokens} - changed:
        messages.append(f"the tokens made with the saved passwords of these users are not restored: {_listed(ended)}")
    return merged, messages


def _require_compatible(own: AuthTable, saved: AuthTable, *, trusts_own_users: bool) -> None:
    """Raises `PreconditionFailed` if merging a backup's users and roles (`saved`) into the cluster's (`own`) could give
    a user unintended rights. Unless `trusts_own_users` is set, the cluster must have no users.
    """
    if own.users and not trusts_own_users:
        raise PreconditionFailed(
            f"access control is on in the backup but off in this cluster, so anybody may have added these users: "
            f"{_listed(set(own.users))}. Nothing was changed; check them and run `raftcache auth enable`, or delete them"
        )
    if roles := {name for name, role in saved.roles.items() if not _can_replace(own.roles.get(name, role), saved=role)}:
        raise PreconditionFailed(
            f"these roles have different permissions in this cluster than in the backup, and must be deleted first: "
            f"{_listed(roles)}. {_ADVICE}"
        )
    certificates = {user.certificate_name for name, user in saved.users.items() if name not in own.users} - {""}
    if users := {name for name, user in own.users.items() if user.certificate_name in certificates}:
        raise PreconditionFailed(
            f"the certificates of these users belong to other users in the backup: {_listed(users)}. {_ADVICE}"
        )


def _can_replace(own: Role, *, saved: Role) -> bool:
    """Returns whether `own` has exactly the rights of `saved`, except that it may lack rights to flush."""
    flushes = Role(tuple(grant for grant in saved.keys if grant.access is Access.FLUSH))
    return own.minus(saved) == saved.minus(own).minus(flushes) == Role()


def _listed(names: set[str]) -> str:
    """Returns the first few `names` in alphabetical order, and how many more there are."""
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(sorted(names)[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
