"""The rights that a role can grant, and the roles that every cluster has.

Rights only add up: there is no rule that denies. So a user may do whatever any one of the user's roles allows.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from raftcache.errors import InvalidRequest
from raftcache.model.ids import base_name

NAME_LENGTH_MAX: Final = 128
"""The most characters in the name of a user or role. It is enough for an email address."""
PREFIX_BYTES_MAX: Final = 448
"""The maximum length of the key prefix or channel prefix of a grant. Scans order keys only by this many leading bytes,
so the keys with a longer prefix would not be contiguous in a scan. It equals `PLAIN_KEY_BYTES_MAX` of the state
machine, which this package may not import.
"""
GRANTS_MAX: Final = 256
"""The most grants on keys that one role may have, and also the most grants on channels."""
ALL_NAMESPACES: Final = "*"
"""The namespace pattern that matches every namespace, including those that are created later."""

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@+-]*")
_NAMESPACE_PATTERN: Final = re.compile(r"\*|[a-z0-9][a-z0-9_.-]{0,63}\*?")


class Access(StrEnum):
    """What a grant allows on the keys or channels that it names. The values are stored in the cluster metadata."""

    READ = "read"
    """Reading, scanning and watching keys, or subscribing to channels."""
    WRITE = "write"
    """Setting and deleting keys, or publishing to channels. It does not include reading, so a write whose result or
    condition reveals what a key holds needs `READ` too.
    """
    FLUSH = "flush"
    """Emptying or swapping a whole namespace with one command, which also needs `WRITE` on all its keys."""
    ADMIN = "admin"
    """Reading, writing and flushing all keys of a namespace, and creating, changing and dropping the namespace itself."""


class Privilege(StrEnum):
    """A right that concerns no particular key or channel. The values are stored in the cluster metadata."""

    SCRIPTS = "scripts"
    """Loading and running Lua scripts. A script can use only the keys and channels that its user can use."""
    CACHE = "cache"
    """Caching the keys that the user may read in a gRPC client, which can delay each write of them by seconds."""
    MONITOR = "monitor"
    """Seeing the cluster's status, events, jobs and metrics, and the console. It shows no keys or values."""
    OPERATE = "operate"
    """Changing the cluster: its nodes, replicas, leaders and settings, and the limits of namespaces."""
    BACKUP = "backup"
    """Making backups, which hold all keys and values, and the hashes of all passwords and tokens."""
    ADMIN = "admin"
    """Managing users, roles and tokens, and creating and restoring clusters. Only the built-in role `admin` has it."""


@dataclass(slots=True, frozen=True)
class KeyGrant:
    """The right to read, write, flush or administer the keys that begin with `prefix` in the matching namespaces."""

    access: Access
    namespace: str
    """The name of a namespace, or the beginning of names followed by `*`, such as `redis-*`. The namespace need not
    exist yet.
    """
    prefix: bytes = b""
    """The bytes with which a key must begin. An empty prefix covers all keys."""

    def matches(self, namespace: str) -> bool:
        """Returns whether this grant applies to the namespace with the given base name."""
        pattern = self.namespace
        return namespace.startswith(pattern[:-1]) if pattern.endswith("*") else namespace == pattern


@dataclass(slots=True, frozen=True)
class ChannelGrant:
    """The right to subscribe to (`Access.READ`) or publish to (`Access.WRITE`) the Redis pub/sub channels whose names
    begin with `prefix`. An empty prefix covers all channels.
    """

    access: Access
    prefix: bytes = b""


@dataclass(slots=True, frozen=True)
class Role:
    """A set of rights that can be given to users. Its name is its key in `AuthTable.roles` or `BUILTIN_ROLES`."""

    keys: tuple[KeyGrant, ...] = ()
    channels: tuple[ChannelGrant, ...] = ()
    privileges: tuple[Privilege, ...] = ()

    def plus(self, other: "Role") -> "Role":
        """Returns a role with the rights of this role and those of `other`, each once."""
        return Role(
            tuple(dict.fromkeys(self.keys + other.keys)),
            tuple(dict.fromkeys(self.channels + other.channels)),
            tuple(dict.fromkeys(self.privileges + other.privileges)),
        )

    def minus(self, other: "Role") -> "Role":
        """Returns this role without the grants and privileges that `other` lists. A grant is removed only if it is
        listed exactly, with the same access, namespace and prefix.
        """
        keys, channels = set(other.keys), set(other.channels)
        return Role(
            tuple(grant for grant in self.keys if grant not in keys),
            tuple(grant for grant in self.channels if grant not in channels),
            tuple(privilege for privilege in self.privileges if privilege not in other.privileges),
        )

    def check(self, *, existing: "Role | None" = None) -> None:
        """Raises `InvalidRequest`, with advice, unless an administrator may define a role with these rights.

        `existing` is the role before the change. Its grants may have longer prefixes or reserved names, as in an older
        backup.
        """
        if max(len(self.keys), len(self.channels)) > GRANTS_MAX:
            raise InvalidRequest(
                f"a role can have at most {GRANTS_MAX} grants on keys and {GRANTS_MAX} on channels: split the role"
            )
        if Privilege.ADMIN in self.privileges:
            raise InvalidRequest("only the built-in role admin has the privilege admin: give the user that role")
        new = self if existing is None else self.minus(existing)
        if any(len(grant.prefix) > PREFIX_BYTES_MAX for grant in new.keys + new.channels):
            raise InvalidRequest(f"a prefix can have at most {PREFIX_BYTES_MAX} bytes", metadata={"field": "prefix"})
        if any(grant.access in (Access.FLUSH, Access.ADMIN) for grant in self.channels):
            raise InvalidRequest("a channel can be subscribed to or published to, but not administered or flushed")
        for grant in new.keys:
            if (base := base_name(grant.namespace)) != grant.namespace:
                raise InvalidRequest(
                    f"a namespace with this suffix inherits the permissions of {base}: grant them on {base}"
                )
        for grant in self.keys:
            if not _NAMESPACE_PATTERN.fullmatch(grant.namespace):
                raise InvalidRequest(
                    f"{grant.namespace[:80]!r} is neither a namespace name nor a name prefix followed by *",
                    metadata={"field": "namespace"},
                )
            if grant.access in (Access.FLUSH, Access.ADMIN) and grant.prefix:
                raise InvalidRequest(
                    f"{grant.access} can only be granted on a whole namespace: for a prefix, grant read and write"
                )


def check_name(kind: str, name: str) -> None:
    """Raises `InvalidRequest` unless `name` is a valid name for a user or role. `kind` says which, for the message."""
    if len(name) > NAME_LENGTH_MAX or not _NAME.fullmatch(name):
        raise InvalidRequest(
            f"the name of a {kind} must have 1 to {NAME_LENGTH_MAX} characters from A-Z a-z 0-9 _ . @ + - "
            "and begin with a letter or digit",
            metadata={"field": "name"},
        )


ADMIN_ROLE: Final = "admin"
"""The name of the built-in role that may do everything."""

_READ_ALL: Final = Role((KeyGrant(Access.READ, ALL_NAMESPACES),), (ChannelGrant(Access.READ),))
_WRITE_ALL: Final = Role(
    (KeyGrant(Access.WRITE, ALL_NAMESPACES), KeyGrant(Access.FLUSH, ALL_NAMESPACES)), (ChannelGrant(Access.WRITE),)
)

BUILTIN_ROLES: Final = {
    ADMIN_ROLE: Role(
        (KeyGrant(Access.ADMIN, ALL_NAMESPACES),), _READ_ALL.channels + _WRITE_ALL.channels, tuple(Privilege)
    ),
    "operator": Role(privileges=(Privilege.MONITOR, Privilege.OPERATE)),
    "readwrite": _READ_ALL.plus(_WRITE_ALL).plus(Role(privileges=(Privilege.SCRIPTS, Privilege.CACHE))),
    "readonly": _READ_ALL,
    "monitor": Role(privileges=(Privilege.MONITOR,)),
    "backup": Role(privileges=(Privilege.MONITOR, Privilege.BACKUP)),
}
"""The roles that every cluster has, by name. They cannot be changed or deleted."""
