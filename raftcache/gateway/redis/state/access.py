"""Who one Redis client is, and what it may do. This module asks the node's `Authorizer`, and words its refusals as Redis
does.

Rules of this file:
- Before its next command, a connection calls `refresh` if rights may have changed. It starts no command while its
  password is being checked, so switching access control on causes no error for a client whose password is right.
- A command is admitted when it starts. It is checked again when EXEC runs it, and if it has waited long to be sent. That
  does not rely on the connection, because both go on after it has ended.
- Each message to a subscriber is checked when it is delivered.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.auth.audit import AuditKind
from raftcache.auth.authorizer import DEFAULT_USER, Authorizer
from raftcache.auth.hashing import SECRET_BYTES_MAX, TOKEN_PREFIX
from raftcache.auth.login import Login
from raftcache.auth.permissions import Permissions
from raftcache.auth.roles import NAME_LENGTH_MAX, Privilege, Role
from raftcache.errors import PermissionDenied, RaftCacheError, Unauthenticated, Unavailable
from raftcache.flow_control.shares import Share
from raftcache.gateway.redis.state.client_socket import ClientSocket
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES, DATABASE_SETTINGS
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.model.ids import NO_USER
from raftcache.model.key_range import prefix_end
from raftcache.redis.protocol.patterns import literal_prefix
from raftcache.redis.protocol.replies import CommandError, text
from raftcache.redis.runtime.command_table import CommandCall, RequiredRight
from raftcache.redis.runtime.key_rights import (
    KEYSPACE_PREFIX,
    NO_CHANNEL_PERMISSION,
    NO_COMMAND_PERMISSION,
    NO_KEY_PERMISSION,
    UNCHECKED,
    KeyRights,
)
from raftcache.redis.runtime.pausing import paced

RETRY_SECONDS: Final = 0.1
"""How long a connection waits before it retries a password check that the node was unable to run."""

_WRONGPASS: Final = "WRONGPASS invalid username-password pair or user is disabled."
_NO_PASSWORD: Final = (
    "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration "
    "is correct?"
)
_NOBODY: Final[Permissions] = Permissions("", NO_USER, Role())
_PRIVILEGES: Final = {RequiredRight.SCRIPTS: Privilege.SCRIPTS, RequiredRight.OPERATE: Privilege.OPERATE}
"""The rights that are simply a privilege, besides that of an administrator."""

OnSignedIn = Callable[[CommandError | RaftCacheError | None], None]
"""A callback that gets None if a client has signed in, and otherwise the error to reply with."""


class Origin:
    """The database in which commands of one client run, and the user and rights with which they reach its leaders.

    A request keeps its origin, so it does not depend on which database its client selects later. A client has one origin
    for each database that it has used, and `ClientAccess.require` updates it whenever it accepts a command there.
    """

    def __init__(self, database: str, number: int) -> None:
        self.database = database
        """The name of the database's namespace."""
        self.number = number
        """The position of this origin among those of its client."""
        self.user: int = 0
        """The id of the client's user at the time when its last script or command on keys was accepted."""
        self.script_rights = b""
        """The user's encoded `KeyRights`, which go to the leader with a script or a key-listing command. They are empty
        until the first such command is accepted.
        """
        self.encoded_from: KeyRights | None = None
        """The rights that were last encoded into `script_rights`. While they are unchanged, those bytes are reused."""


class ClientAccess:
    """Signs one Redis client in and out, and checks its commands and messages against the rights of its user."""

    def __init__(self, env: RedisEnv, connection: ClientSocket) -> None:
        self.permissions: Permissions = _NOBODY
        """The client's permissions, as they were when they were last fetched from the node's `Authorizer`."""
        self.signed_in = False
        """Whether the client's credentials are valid, or none are needed."""
        self.usable = False
        """Whether the client is signed in, and this node's users and roles are confirmed as current."""
        self.revoked = False
        """Whether credentials with which the client had signed in have become invalid. Its connection must end."""
        self.checking = False
        """Whether a password that the client gave earlier is being checked. No command starts meanwhile."""
        self._env = env
        self._authorizer: Authorizer = env.gateway.authorizer
        self._connection = connection
        self._generation = -1
        """The `Authorizer.generation` at the last `refresh`, or -1 if the client has given other credentials since."""
        self._adopted_ns = 0
        self._unchecked = False
        """Whether `permissions` were fetched while access control was off, so that they allow everything."""
        self._key_rights: dict[str, KeyRights] = {}
        """The cached rights in the databases that the client has used with its current `permissions`."""
        self._origins: dict[str, Origin] = {}
        self._on_signed_in: OnSignedIn | None = None
        """The callback of the AUTH or HELLO that waits for the check of its password."""

    # --- Who is the client? -------------------------------------------------------------------------------------------

    def is_current(self) -> bool:
        """Returns whether neither the client's credentials nor anybody's rights have changed since `refresh`."""
        return self._generation == self._authorizer.generation

    def is_unchanged_since(self, time_ns: int) -> bool:
        """Returns whether the client has had the same valid permissions since before the monotonic time `time_ns`."""
        return self.is_current() and self.usable and self._adopted_ns < time_ns

    def refresh(self) -> bool:
        """Reloads the client's permissions, and returns True. If the client's password must be checked first, it
        returns False instead, and the connection resumes when the check is done.
        """
        if self.checking:
            return False
        authorizer, login = self._authorizer, self._connection.login
        if not authorizer.is_ready(login):
            self.checking = True
            authorizer.when_ready(login, self._on_checked)
            return False
        self._generation = authorizer.generation
        self._load_permissions()
        return True

    def _on_checked(self) -> None:
        """Resumes the connection. If the node was unable to check the password, it waits `RETRY_SECONDS` first."""
        if self._authorizer.is_ready(self._connection.login):
            self._resume()
        else:
            self._env.loop.call_later(RETRY_SECONDS, self._resume)

    def _resume(self) -> None:
        """Ends the wait for the password check. The connection then calls `refresh` again."""
        self.checking = False
        self._connection.request_turn()

    def _load_permissions(self) -> None:
        """Sets `signed_in`, `usable`, `revoked` and `permissions`. The login must need no further password check."""
        authorizer, login = self._authorizer, self._connection.login
        had_proved_identity = self.signed_in and (bool(login.secret) or not self._unchecked)
        self.signed_in = self.usable = authorizer.is_signed_in(login)
        if not self.signed_in:
            self.revoked = self.revoked or had_proved_identity
            self._adopt(_NOBODY)
            return
        try:
            self._adopt(authorizer.permissions(login, "redis.auth"))
        except Unavailable:
            self.usable = False
            self._adopt(_NOBODY)

    def _adopt(self, permissions: Permissions) -> None:
        """Checks the client's commands against `permissions` from now on."""
        self.permissions, self._key_rights = permissions, {}
        self._adopted_ns = self._env.clock.monotonic_ns()
        self._unchecked = not self._authorizer.enabled and permissions is not _NOBODY

    def sign_in(self, user: bytes | None, secret: bytes, done: OnSignedIn) -> None:
        """Checks a user name with a password or token, and makes them the client's credentials if they are valid. A
        `user` of None means `default`. A failure changes nothing. `done` is called once, possibly before this returns.
        """
        # What is cut off here is too long to be valid, and so is the rest.
        name = DEFAULT_USER if user is None else user[: NAME_LENGTH_MAX + 1].decode("utf-8", "replace")
        nopass = user is not None and name == DEFAULT_USER
        login = Login(self._connection.address, user=name, secret=secret[: SECRET_BYTES_MAX + 1], nopass=nopass)
        calls = self._connection.user.calls
        # While it waits, the command does not count as in flight. Otherwise guesses could use up that limit.
        calls.add(-1)
        self._on_signed_in = partial(_finish_sign_in, calls, done)
        self._check_credentials(login, self._env.next_deadline_ns())

    def _check_credentials(self, login: Login, deadline_ns: int) -> None:
        """Starts checking `login` for the waiting AUTH or HELLO, if there still is one. A node that has yet to get the
        cluster's users waits for them until `deadline_ns`, because Redis clients do not retry a sign-in.
        """
        if self._on_signed_in is None:
            return
        authorizer = self._authorizer
        must_wait = authorizer.awaits_users or (authorizer.needs_table(login) and not authorizer.is_signed_in(login))
        if must_wait and self._env.clock.monotonic_ns() < deadline_ns:
            self._env.loop.call_later(RETRY_SECONDS, partial(self._check_credentials, login, deadline_ns))
        else:
            authorizer.when_ready(login, partial(self._finish_sign_in, login))

    def _finish_sign_in(self, login: Login) -> None:
        """Ends the waiting AUTH or HELLO, if there still is one, now that `login` has been checked."""
        authorizer, done = self._authorizer, self._on_signed_in
        self._on_signed_in = None
        if done is None:
            return
        if authorizer.awaits_users:
            done(Unavailable("this node has no users yet, so it cannot check the password"))
        elif authorizer.is_signed_in(login):
            self._use(login)
            done(None)
        elif authorizer.is_ready(login) and not authorizer.needs_table(login):
            has_no_password = login.user == DEFAULT_USER and not (
                authorizer.enabled or login.user in authorizer.table.users
            )
            is_token = login.secret.startswith(TOKEN_PREFIX)
            done(CommandError(_NO_PASSWORD if has_no_password and not is_token else _WRONGPASS))
        else:
            done(Unavailable("this node cannot check the password at the moment"))

    def abandon_sign_in(self) -> None:
        """Fails the waiting AUTH or HELLO, if any, because the connection has ended."""
        done, self._on_signed_in = self._on_signed_in, None
        if done is not None:
            done(Unavailable("the connection was closed"))

    def sign_out(self) -> None:
        """Forgets the client's password or token. A client with a certificate is then that certificate's user."""
        connection = self._connection
        self._use(Login(connection.address, certificate_names=connection.certificate_names))

    def _use(self, login: Login) -> None:
        """Makes `login` the client's credentials, and loads its permissions. It must need no further password check."""
        self._connection.login, self._generation, self.signed_in = login, -1, False
        self._adopt(_NOBODY)
        self._load_permissions()

    def user_name(self) -> str:
        """Returns the name of the client's user as ACL WHOAMI and CLIENT LIST show it: `default` if it has none."""
        return self.permissions.user.replace(" ", "-") or DEFAULT_USER

    # --- What may the client do? --------------------------------------------------------------------------------------

    def admit(self, method: str) -> None:
        """Requires that the client is signed in, before it starts the command `method`, such as `redis.get`.

        Raises: `CommandError` (NOAUTH); `Unavailable` if this node's copy of the users and roles is missing or may be
        out of date.
        """
        try:
            permissions = self._authorizer.permissions(self._connection.login, method)
        except Unauthenticated:
            raise CommandError("NOAUTH Authentication required.") from None
        if permissions is not self.permissions:
            self._adopt(permissions)

    def origin_in(self, namespace: str) -> Origin:
        """Returns the origin of the client's requests for the database `namespace`."""
        origin = self._origins.get(namespace)
        if origin is None:
            origin = self._origins[namespace] = Origin(namespace, len(self._origins))
        return origin

    def require(self, call: CommandCall, namespace: str) -> None:
        """Raises `PermissionDenied`, as `deny` words it, unless the user may run `call` in `namespace`."""
        command = call.command
        needs, origin = command.needs, self.origin_in(namespace)
        if self._unchecked:
            origin.user = self.permissions.user_id
            if needs is RequiredRight.EVAL or command.lists_keys:
                origin.script_rights, origin.encoded_from = UNCHECKED, None
        elif needs is RequiredRight.KEYS:
            self._require_keys(call, namespace)
            origin.user = self.permissions.user_id
        elif needs is RequiredRight.PUBLISH:
            if forbidden := self._rights_in(namespace).forbidden_on_channel(call.arguments[1]):
                raise self.deny(command.method, NO_CHANNEL_PERMISSION, forbidden)
        elif needs is RequiredRight.SUBSCRIBE or needs is RequiredRight.PSUBSCRIBE:
            for name in paced(call.arguments[1:]):
                if not self.may_subscribe(name, is_pattern=needs is RequiredRight.PSUBSCRIBE):
                    raise self.deny(command.method, NO_CHANNEL_PERMISSION, "subscribe to this channel or pattern")
        elif forbidden := self._forbidden_command(call, namespace):
            words = NO_COMMAND_PERMISSION.format(user=self.user_name(), command=command.name)
            raise self.deny(command.method, words, forbidden)
        elif needs is RequiredRight.EVAL or command.lists_keys:
            self._require_keys(call, namespace)
            rights = self._rights_in(namespace)
            if rights is not origin.encoded_from:
                origin.script_rights, origin.encoded_from = rights.encode(), rights
            origin.user = self.permissions.user_id

    def require_again(self, call: CommandCall, namespace: str) -> None:
        """Checks that the client still has the rights for `call`, which was admitted earlier. If access control was
        just switched on, the client keeps its earlier rights until its password has been checked.

        Raises: `PermissionDenied`; `Unavailable` if this node's copy of the rights may be out of date.
        """
        if not self.is_current():
            if self._authorizer.is_ready(self._connection.login):
                # Not `refresh`: the connection must still notice the change, and check its subscriptions.
                self._load_permissions()
            else:
                self.refresh()
        if self.signed_in and not self.usable:
            raise Unavailable("the catalog (shard 0) has not confirmed this node's users and roles: use another node")
        self.require(call, namespace)

    def _require_keys(self, call: CommandCall, namespace: str) -> None:
        """Raises `PermissionDenied` unless the user has the rights that `call` needs on its keys in `namespace`."""
        if forbidden := self._rights_in(namespace).forbidden_on_keys(call.command, call.arguments, call.keys):
            raise self.deny(call.command.method, NO_KEY_PERMISSION, forbidden)

    def _forbidden_command(self, call: CommandCall, namespace: str) -> str:
        """Returns "" if the user may run the command of `call` in `namespace`, and otherwise the words that complete
        "user NAME may not ...". It does not check the call's keys and channels.
        """
        permissions, needs = self.permissions, call.command.needs
        if needs is RequiredRight.NOTHING or needs is RequiredRight.USER:
            return ""
        if needs is RequiredRight.EVAL:
            forbidden = _missing_privilege(permissions, Privilege.SCRIPTS)
            return forbidden or ("" if self.has_right_in(namespace) else f"use namespace '{namespace}'")
        if needs is RequiredRight.SOME_READ:
            return "" if permissions.in_namespace(namespace).readable.ranges else f"read in namespace '{namespace}'"
        if needs is RequiredRight.SETTINGS:
            return _forbidden_settings(permissions, call.arguments[2::2], namespace)
        if needs is RequiredRight.FLUSH_DATABASE:
            return permissions.in_namespace(namespace).forbidden_flush
        if needs is RequiredRight.FLUSH_ALL_DATABASES:
            reasons = [permissions.in_namespace(name).forbidden_flush for name in DATABASE_NAMESPACES]
            return next(filter(None, reasons), "")
        if needs is RequiredRight.NAMED_DATABASES:
            return _forbidden_databases(permissions, call.arguments[1:])
        return _missing_privilege(permissions, _PRIVILEGES.get(needs, Privilege.ADMIN))

    def _rights_in(self, namespace: str) -> KeyRights:
        """Returns what the user may do with the keys of `namespace` and with channels."""
        rights = self._key_rights.get(namespace)
        if rights is None:
            permissions = self.permissions
            allowed = permissions.in_namespace(namespace)
            rights = KeyRights(
                permissions.user,
                namespace,
                readable=allowed.readable,
                writable=allowed.writable,
                publishable=permissions.publishable,
                flush_granted=allowed.flush_granted,
            )
            self._key_rights[namespace] = rights
        return rights

    def has_right_in(self, namespace: str) -> bool:
        """Returns whether the user may read or write any key of `namespace`."""
        return self.permissions.in_namespace(namespace).any_key

    def may_read(self, keys: list[bytes], namespace: str) -> bool:
        """Returns whether the user may read all these keys of `namespace`. A refusal is not written to the audit log."""
        if not self._unchecked:
            readable = self._rights_in(namespace).readable
            return readable.everything or all(readable.contains(key) for key in keys)
        return True

    def may_monitor(self) -> bool:
        """Returns whether the user may see the counters of the whole node, and the connections of other users."""
        return self.permissions.has(Privilege.MONITOR)

    def may_subscribe(self, name: bytes, *, is_pattern: bool) -> bool:
        """Returns whether the user may subscribe to the channel or pattern `name`. A pattern must match only allowed
        channels. A keyspace channel is allowed if it can carry events about a key that the user may read.
        """
        permissions = self.permissions
        if name.startswith(KEYSPACE_PREFIX):
            return permissions.all_keys or self._may_get_events(name, is_pattern=is_pattern)
        subscribable = permissions.subscribable
        if is_pattern and not subscribable.everything:
            return subscribable.covers_prefix(literal_prefix(name))
        return subscribable.contains(name)

    def _may_get_events(self, name: bytes, *, is_pattern: bool) -> bool:
        """Returns whether the user may subscribe to the keyspace channel `name`: it must be able to carry events about
        a key that the user may read. For a pattern, only the literal prefix counts.

        Refusing the subscription itself prevents a timing attack. An event's subscriptions are looked up by name before
        rights are checked. An attacker could thus subscribe many times to the guessed name of another user's key, and
        confirm the guess by measuring how the node slows down.
        """
        prefix = literal_prefix(name) if is_pattern else name
        for database, namespace in enumerate(DATABASE_NAMESPACES):
            readable = self.permissions.in_namespace(namespace).readable
            of_key, of_event = b"__keyspace@%d__:" % database, b"__keyevent@%d__:" % database
            if prefix.startswith(of_key):
                key = prefix[len(of_key) :]
                return bool(readable.intersect(key, prefix_end(key))) if is_pattern else readable.contains(key)
            if readable.ranges and (of_key.startswith(prefix) or of_event.startswith(prefix[: len(of_event)])):
                return True
        return False

    def may_receive(self, namespace: str, name: bytes) -> bool:
        """Returns whether the client may receive a keyspace event about the key `name` in `namespace`. If `namespace`
        is "", it checks a message published to the channel `name` instead.
        """
        if self._unchecked:
            return True
        if not self.usable:
            return False
        if namespace:
            return self.permissions.in_namespace(namespace).readable.contains(name)
        # A node that has not yet heard that access control is on lets anybody publish to those channels.
        return not name.startswith(KEYSPACE_PREFIX) and self.permissions.subscribable.contains(name)

    # --- The audit log ------------------------------------------------------------------------------------------------

    def deny(self, method: str, redis_words: str, forbidden: str) -> PermissionDenied:
        """Audits the refusal of `method`, and returns the error "{redis_words}: user NAME may not {forbidden}"."""
        error = self._authorizer.deny(self._connection.login, method, forbidden)
        return PermissionDenied(f"{redis_words}: {error.message}")

    def report_removal(self, event: str, command: str, namespaces: list[str], began_ms: int = 0) -> None:
        """Calls `Gateway.report_removal` for each namespace. `began_ms` defaults to now."""
        gateway, login = self._env.gateway, self._connection.login
        began_ms = began_ms or gateway.clock.wall_ms()
        for name in namespaces:
            gateway.report_removal(event, login, command=command, namespace=name, began_ms=began_ms)

    def record_change(self, action: str, detail: str, outcome: object) -> None:
        """Writes to the audit log that the client has tried to change the cluster by `action`, such as `redis.flushdb`.
        `detail` says what it concerned. Any `outcome` but a `RaftCacheError` is a success.
        """
        authorizer, login = self._authorizer, self._connection.login
        result = outcome.reason if isinstance(outcome, RaftCacheError) else "ok"
        authorizer.audit.record(
            AuditKind.CHANGE,
            user=authorizer.user_name(login),
            address=login.address,
            action=action,
            result=result,
            detail=detail,
        )


def _missing_privilege(permissions: Permissions, privilege: Privilege) -> str:
    """Returns "" if the user has `privilege`, and otherwise the words that complete "user NAME may not ..."."""
    return "" if permissions.has(privilege) else f"do this without the privilege {privilege.value}"


def _forbidden_settings(permissions: Permissions, names: list[bytes], namespace: str) -> str:
    """Checks CONFIG SET of `names`. A setting belongs either to the selected database or to the whole cluster."""
    of_database = [text(name).lower() in DATABASE_SETTINGS for name in names]
    if any(of_database) and not permissions.in_namespace(namespace).admin:
        return f"administer namespace '{namespace}'"
    return "" if all(of_database) else _missing_privilege(permissions, Privilege.OPERATE)


def _forbidden_databases(permissions: Permissions, numbers: list[bytes]) -> str:
    """Checks a command such as SWAPDB, which reveals and replaces all keys of the databases with these `numbers`."""
    for number in numbers:
        name = f"redis-{text(number)}"
        allowed = permissions.in_namespace(name)
        if not (allowed.readable.everything and allowed.writable.everything):
            return f"read and write all keys in namespace '{name}'"
        if allowed.forbidden_flush:
            return allowed.forbidden_flush
    return ""


def _finish_sign_in(calls: Share, done: OnSignedIn, error: CommandError | RaftCacheError | None) -> None:
    calls.add(1)
    done(error)
