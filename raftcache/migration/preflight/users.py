"""Compares the users of Redis with those of the cluster, and whether each side requires a login."""

from base64 import b64encode
from collections.abc import Container, Iterator
from contextlib import suppress
from functools import cache, reduce
from itertools import count

from raftcache.admin.v1 import auth_pb2
from raftcache.auth.hashing import PASSWORD_BYTES_MIN
from raftcache.auth.permissions import NamespacePermissions, PrefixSet
from raftcache.auth.roles import (
    ADMIN_ROLE,
    NAME_LENGTH_MAX,
    Access,
    ChannelGrant,
    KeyGrant,
    Privilege,
    Role,
    check_name,
)
from raftcache.errors import InvalidRequest
from raftcache.migration.preflight.acl import ALL_DATABASES, AclUser, Translation, is_text_prefix, parse_user
from raftcache.migration.preflight.findings import NotChecked, SetupFinding
from raftcache.migration.preflight.sides import ClusterSide, RedisSide
from raftcache.toolkit.output import printable

_DEFAULT = b"default"
_UNRESTRICTED = [parse_user(b"user default ~* &* +@all").selectors[0]]


def compare_users(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Looks for users that the cluster lacks or gives other rights, and for a login that only one side requires."""
    try:
        lines = redis.ask(list, b"ACL", b"LIST")
    except NotChecked:
        yield from _compare_requirepass(redis, cluster)
        raise
    users = _users_who_can_log_in(lines, redis.info.get("redis_version", ""))
    is_open = any(each.name == _DEFAULT and each.is_open and each.selectors == _UNRESTRICTED for each in users)
    if is_open and not cluster.requires_login:
        users = [each for each in users if each.name != _DEFAULT]
        if not users:
            return
    accounts, supported = _Accounts(cluster), None
    with suppress(NotChecked):
        supported = cluster.commands
    categories = cache(lambda name: frozenset(each.lower() for each in redis.ask(list, b"ACL", b"CAT", name)))
    for user in users:
        translation = Translation(user, categories, supported)
        if is_open and not cluster.requires_login:
            translation.caveats.append("wider than in Redis: roles restrict nobody until `raftcache auth enable`")
        yield from accounts.compare(user, translation.role, translation.caveats, translation.may_administer)
    if not is_open and not cluster.requires_login:
        yield accounts.enabling()


def _users_who_can_log_in(lines: list[bytes], version: str) -> list[AclUser]:
    """Returns the users who can log in, given the `lines` of ACL LIST and the `version` of Redis."""
    users = [parse_user(each) for each in lines if each.startswith(b"user ")]
    if version.startswith("6.0."):  # It has no rules on channels yet.
        for user in users:
            user.selectors[0].channels = [b"*"]
    return [each for each in users if each.is_on and (each.has_password or each.is_open)]


def _compare_requirepass(redis: RedisSide, cluster: ClusterSide) -> Iterator[SetupFinding]:
    """Compares the one password of a server that does not show its ACL, as far as it tells whether it has one."""
    with suppress(NotChecked):
        if redis.setting("requirepass"):
            accounts = _Accounts(cluster)
            if "default" not in accounts.users:
                yield SetupFinding(
                    "Redis has a password, which belongs to the user default in raftcache",
                    [
                        "may be wider than in Redis, which does not show its rules: the role allows all keys and channels"
                    ],
                    [["auth", "user", "add", "default", "--role", "readwrite"]],
                )
            if not cluster.requires_login:
                yield accounts.enabling()


class _Accounts:
    """The users and roles of the cluster, including those that earlier findings create."""

    def __init__(self, cluster: ClusterSide) -> None:
        self.users = {each.name: each for each in cluster.list_all(auth_pb2.ListUsersRequest(), "users")}
        self._roles = {
            each.name: _role_of(each.rights) for each in cluster.list_all(auth_pb2.ListRolesRequest(), "roles")
        }

    def compare(self, user: AclUser, wanted: Role, caveats: list[str], may_administer: bool) -> Iterator[SetupFinding]:
        """Compares a Redis user, whose rights are `wanted` apart from the `caveats`, with the user of the same name."""
        name = printable(user.name[: NAME_LENGTH_MAX + 1])
        try:
            check_name("user", name)
            wanted.check()
        except InvalidRequest as error:
            yield SetupFinding(f"{name} cannot be set up as it is, because {error.message}")
            return
        existing = self.users.get(name)
        if may_administer:
            caveats = [*caveats, "the role does not allow administration, such as CONFIG SET"]
        if existing is None:
            role, commands = self._new_role(name, wanted) if wanted != Role() else ("", [])
            commands.append(["auth", "user", "add", name, *["--role", role] * bool(role)])
            self.users[name] = auth_pb2.User(name=name)
            password = f"enter its Redis password, or a new one if that has under {PASSWORD_BYTES_MIN} bytes"
            if user.is_open:
                password = "it needs no password in Redis, but its clients must send one to raftcache"
            yield SetupFinding(f"{name} does not exist in the cluster; {password}", caveats, commands)
            return
        current = reduce(Role.plus, (self._roles.get(each, Role()) for each in existing.roles), Role())
        if not existing.passwords and not existing.certificate_name:
            yield SetupFinding(f"{name} has no password in the cluster", commands=[["auth", "user", "password", name]])
        if not _includes(current, wanted):
            role, commands = self._new_role(name, wanted)
            commands.append(["auth", "user", "grant", name, role])
            yield SetupFinding(f"{name} has fewer rights in the cluster", caveats, commands)
        # Where the translation is inexact, the user may well have been given more on purpose.
        if not caveats and not _includes(wanted, Role(current.keys, current.channels)):
            yield SetupFinding(f"{name} has more rights in the cluster; see `raftcache auth user show {name}`")

    def enabling(self) -> SetupFinding:
        """Returns the finding that turns on access control, which takes an administrator."""
        administrators = [name for name, each in self.users.items() if ADMIN_ROLE in each.roles and each.passwords]
        name = administrators[0] if administrators else _free_name("cluster-admin", self.users)
        commands = [] if administrators else [["auth", "user", "add", name, "--role", ADMIN_ROLE]]
        return SetupFinding(
            "Redis restricts access, but the cluster lets everybody in; once all its clients have credentials, run",
            []
            if administrators
            else [f"{name} is a new user who may do everything, and is needed to manage the others"],
            [*commands, ["auth", "enable", "--user", name]],
        )

    def _new_role(self, user: str, rights: Role) -> tuple[str, list[list[str]]]:
        """Returns the name of a role with exactly these rights, and the commands that create it if necessary."""
        base = f"redis-{user}"[: NAME_LENGTH_MAX - 8]
        name = _free_name(base, {name for name, each in self._roles.items() if not _is_same(each, rights)})
        if name in self._roles:
            return name, []
        self._roles[name] = rights
        first, *others = _role_options(rights)
        return name, [
            ["auth", "role", "create", name, *first],
            *(["auth", "role", "grant", name, *each] for each in others),
        ]


def _free_name(base: str, taken: Container[str]) -> str:
    return next(name for number in count(1) if (name := base if number == 1 else f"{base}-{number}") not in taken)


def _role_of(rights: auth_pb2.Rights) -> Role:
    return Role(
        tuple(KeyGrant(Access(each.access), each.namespace, each.prefix) for each in rights.keys),
        tuple(ChannelGrant(Access(each.access), each.prefix) for each in rights.channels),
        tuple(map(Privilege, rights.privileges)),
    )


def _is_same(one: Role, other: Role) -> bool:
    return one.minus(other) == Role() == other.minus(one)


def _includes(role: Role, other: Role) -> bool:
    """Returns whether `role` allows a Redis client everything that `other` does."""
    pairs = [(_channels(role, access), _channels(other, access)) for access in (Access.READ, Access.WRITE)]
    for database in range(16):
        ours, theirs = (NamespacePermissions(each, f"redis-{database}") for each in (role, other))
        if ours.forbidden_flush and not theirs.forbidden_flush:
            return False
        pairs += [(ours.readable, theirs.readable), (ours.writable, theirs.writable)]
    covers = all(allowed.covers_prefix(prefix) for allowed, asked in pairs for prefix in asked.prefixes)
    return covers and set(other.privileges) <= set(role.privileges)


def _channels(role: Role, access: Access) -> PrefixSet:
    return PrefixSet([each.prefix for each in role.channels if each.access is access])


def _role_options(role: Role) -> list[list[str]]:
    """Returns the options of the `raftcache auth role` commands that together grant `role`.

    One command grants every combination of its accesses, namespaces and prefixes, so only equals share a command.
    """
    accesses = dict[tuple[str, bytes], list[Access]]()
    for grant in role.keys:
        accesses.setdefault((grant.namespace, grant.prefix), []).append(grant.access)
    scopes = dict[tuple[tuple[Access, ...], bytes], list[str]]()
    for (namespace, prefix), found in accesses.items():
        scope = ["--namespace", namespace] if namespace == ALL_DATABASES else ["--db", namespace.removeprefix("redis-")]
        scopes.setdefault((tuple(found), prefix), []).extend(scope)
    commands = dict[tuple[tuple[str, ...], bool], list[str]]()
    for (kinds, prefix), scope in scopes.items():
        head = (*(f"--{each}" for each in kinds), *scope)
        commands.setdefault((head, bool(prefix)), list(head)).extend(_prefix_option(prefix))
    first, *others = list(commands.values()) or [[]]
    for prefix in dict.fromkeys(each.prefix for each in role.channels):
        subscribes, publishes = (ChannelGrant(each, prefix) in role.channels for each in (Access.READ, Access.WRITE))
        option = "--channels" if subscribes and publishes else "--subscribe" if subscribes else "--publish"
        first += [option, prefix.decode() or "*"]
    return [first + [f"--{each}" for each in role.privileges], *others]


def _prefix_option(prefix: bytes) -> list[str]:
    if not prefix:
        return []
    return ["--prefix", prefix.decode()] if is_text_prefix(prefix) else ["--prefix-b64", b64encode(prefix).decode()]
