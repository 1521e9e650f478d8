"""The right that each admin method needs, and whether its calls are audited. A method that is missing here is not served.

Operators change the cluster, and can neither read nor destroy data. Some handlers refine their rule, where the decision
depends on the cluster's state; the table says which.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from raftcache.auth.roles import Privilege
from raftcache.node.admin.auth.caller import AdminCaller


class Audit(Enum):
    """Which permitted calls of an admin method the audit log records. Refused calls are always recorded."""

    NEVER = "never"
    ALWAYS = "always"
    PER_BACKUP = "per backup"
    """Records one call a minute for each user, backup and result, because a backup or restore makes thousands."""


@dataclass(slots=True, frozen=True)
class MethodRule:
    """What a caller needs for one admin method, and whether the call is audited."""

    right: Privilege | Callable[[AdminCaller, Any], None]
    """The privilege that the caller needs, or a function that takes the signed-in caller and its request, and raises
    `PermissionDenied` to refuse it.
    """
    audit: Audit = Audit.NEVER

    def check(self, caller: AdminCaller, request: object) -> None:
        """Raises `PermissionDenied` unless the signed-in `caller` may make this request."""
        if isinstance(self.right, Privilege):
            caller.require(self.right)
        else:
            self.right(caller, request)


def _any_user(caller: AdminCaller, request: Any) -> None:
    """Admits every caller who is signed in."""


def _namespace_admin(caller: AdminCaller, request: Any) -> None:
    caller.require_namespace_admin(request.name)


def _namespace_admin_or_operator(caller: AdminCaller, request: Any) -> None:
    if not caller.has(Privilege.OPERATE):
        caller.require_namespace_admin(request.name)


def _admin_of_all_three(caller: AdminCaller, request: Any) -> None:
    """Admits a caller who may administer all three namespaces of a `ReplaceNamespace` request."""
    for name in (request.name, request.replacement, request.old_name):
        caller.require_namespace_admin(name)


def _own_user_or_admin(caller: AdminCaller, request: Any) -> None:
    """Admits any caller if `request.user` is empty or the caller's own name, and otherwise only an administrator."""
    if request.user not in ("", caller.permissions().user):
        caller.require(Privilege.ADMIN)


_MONITOR: Final = MethodRule(Privilege.MONITOR)
_OPERATE: Final = MethodRule(Privilege.OPERATE, Audit.ALWAYS)
_BACKUP: Final = MethodRule(Privilege.BACKUP, Audit.PER_BACKUP)
_ADMINISTER: Final = MethodRule(Privilege.ADMIN, Audit.ALWAYS)

RULES: Final = {
    "GetCluster": _MONITOR,
    "ListEvents": _MONITOR,
    "ExamineNode": _MONITOR,
    "GetLoad": _MONITOR,
    "ListJobs": _MONITOR,
    "GetJob": _MONITOR,
    "LocateKey": _MONITOR,
    "Init": _ADMINISTER,
    "JoinNode": _OPERATE,
    "ReplaceNode": _OPERATE,
    "RemoveNode": _OPERATE,
    "ChangeReplicas": _OPERATE,
    "SplitShard": _OPERATE,
    "ChangeNodes": _OPERATE,
    "CancelJob": _OPERATE,  # Only an administrator cancels a restore.
    "TransferLeader": _OPERATE,
    "RecordRollingRestart": _OPERATE,
    "RaiseFeatureLevel": _OPERATE,
    "ChangeSetting": _OPERATE,
    "CreateNamespace": MethodRule(_namespace_admin_or_operator, Audit.ALWAYS),
    "ChangeNamespace": MethodRule(_namespace_admin_or_operator, Audit.ALWAYS),  # An operator must not make keys vanish.
    "DropNamespace": MethodRule(_namespace_admin, Audit.ALWAYS),
    "ReplaceNamespace": MethodRule(_admin_of_all_three, Audit.ALWAYS),
    "RunRedisCommands": MethodRule(_any_user),  # Each command needs the rights on its keys.
    "ListChangedKeys": MethodRule(_any_user),  # It needs the right to read all keys of its namespaces.
    "ListNamespaces": MethodRule(_any_user),  # Without the privilege monitor, users see only their own.
    "CopyShard": _BACKUP,
    "ReadCopy": _BACKUP,
    "ReleaseCopy": _BACKUP,
    "CopyAuthTable": MethodRule(Privilege.BACKUP, Audit.ALWAYS),
    "ReportBackup": MethodRule(Privilege.BACKUP, Audit.ALWAYS),
    "BeginRestore": _ADMINISTER,
    "LoadRecords": MethodRule(Privilege.ADMIN, Audit.PER_BACKUP),  # A record can claim any size in its quota.
    "FinishRestore": _ADMINISTER,
    "ReportRestoreProgress": MethodRule(Privilege.ADMIN, Audit.PER_BACKUP),
    "WhoAmI": MethodRule(_any_user),
    "GetAuthStatus": _MONITOR,
    "EnableAuth": _ADMINISTER,
    "DisableAuth": _ADMINISTER,
    "AddUser": _ADMINISTER,
    "ChangeUser": _ADMINISTER,
    "ChangePassword": MethodRule(_own_user_or_admin, Audit.ALWAYS),  # Users must know their current password.
    "DeleteUser": _ADMINISTER,
    "DeleteLibraries": _ADMINISTER,
    "ListUsers": MethodRule(Privilege.ADMIN),
    "CreateRole": _ADMINISTER,
    "ChangeRole": _ADMINISTER,
    "DeleteRole": _ADMINISTER,
    "ListRoles": MethodRule(Privilege.ADMIN),
    "CreateToken": MethodRule(_own_user_or_admin, Audit.ALWAYS),  # Users cannot make a token with a token.
    "RevokeToken": MethodRule(_any_user, Audit.ALWAYS),  # Users find only their own tokens.
    "ListTokens": MethodRule(_own_user_or_admin),
}
"""The required right and the auditing of every method of `AdminService` and `AuthService`, by its name."""
