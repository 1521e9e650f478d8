"""`Authorizer`: the one place on a node that decides who a client is and what it may do, for every protocol.

A protocol server keeps a `Login` for each client, and asks in two steps:

    if not authorizer.is_ready(login):          # rare: a password must be hashed, or its host is delayed
        authorizer.when_ready(login, go_on)     # the request waits meanwhile
    authorizer.require_key(login, "redis.get", "redis-0", key, reads=True, writes=False)

Whatever outlives a request, such as a watch or a subscription, asks again when `subscribe` says that rights may have
changed.

Rules of this file:
- Deciding is synchronous. While nothing changes, it costs one comparison and, for a user with prefixes, one search.
- While access control is off, a client needs no credentials and may do everything. A password or token that it sends is
  checked all the same, so that an open cluster does not pass for a protected one.
- When in doubt, refuse: without a table, or with one that the catalog has not confirmed for too long.
- After a pause of the process no client is ready, until the node has had a chance to learn what it has missed.
- A refusal depends only on the request and the user's rights, never on what the cluster holds.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum
from functools import partial
from typing import Final

from raftcache.auth.audit import AuditKind, AuditLog
from raftcache.auth.hashing import NODE_TOKEN_ID, SECRET_BYTES_MAX, TOKEN_PREFIX, digests_match
from raftcache.auth.login import Login
from raftcache.auth.password_verifier import HashScheduler, PasswordVerifier
from raftcache.auth.permissions import Permissions
from raftcache.auth.roles import ADMIN_ROLE, BUILTIN_ROLES, NAME_LENGTH_MAX, Privilege
from raftcache.auth.table import AuthTable
from raftcache.clock import Clock, SystemClock
from raftcache.errors import (
    NodeOverloaded,
    NodeUnavailable,
    Overloaded,
    PermissionDenied,
    RaftCacheError,
    Unauthenticated,
    Unavailable,
)
from raftcache.model.ids import NO_USER, NODE_ADMIN

DEFAULT_USER: Final = "default"
"""The user name that is assumed when a Redis client gives only a password."""
NODE_ADMIN_NAME: Final = "(node admin)"
"""The user name shown for a client that signed in with a secret of the node itself. No real user can have it."""

_NOT_SIGNED_IN: Final = (
    "access control is on, and the request has no credentials: provide a user and password, a token or a client "
    "certificate"
)
_NONE_NEEDED: Final = "; access control is off, so you can also connect without credentials"
_WRONG_PASSWORD: Final = "the user name or the password is wrong"
_WRONG_TOKEN: Final = "the token is incomplete, unknown or revoked"
_WRONG_NODE_TOKEN: Final = (
    "this is an admin.token, which is valid only on the node that wrote it and only until that node restarts: "
    "use that node's address as the only endpoint"
)
_NO_CLUSTER: Final = (
    "this node is not in a cluster yet, so it has no users; run `raftcache init` with the node's admin.token "
    "or bootstrap token (--token-file)"
)
_NEVER: Final = 1 << 62
_ANONYMOUS_PERMISSIONS: Final[Permissions] = Permissions("", NO_USER, BUILTIN_ROLES[ADMIN_ROLE])
"""The permissions of a client that names no user while access control is off."""
_NODE_ADMIN_PERMISSIONS: Final[Permissions] = Permissions(NODE_ADMIN_NAME, NODE_ADMIN, BUILTIN_ROLES[ADMIN_ROLE])


class TableState(Enum):
    """How far a node can rely on its copy of the users, roles and tokens."""

    CURRENT = "current"
    """The catalog has confirmed the copy within the grace period, or access control is off."""
    EXPIRED = "expired"
    """The catalog has not confirmed the copy since the node started, or for longer than the grace period. The copy may
    lack revocations, so users may only look at the cluster's status.
    """
    MISSING = "missing"
    """The node has lost its copy, and does not even know whether access control is on."""
    NO_CLUSTER = "no cluster"
    """The node requires clients to sign in, but has no copy because it belongs to no cluster yet. It may be about to
    replace a node that has lost its data, so clients of the old node may already connect with valid credentials.
    """


class Authorizer:
    """Authenticates the clients of one node, and checks their requests against their rights. It records sign-ins and
    refusals in the audit log. All methods run on the event loop.

    The *table* is this node's copy of the users, roles and tokens. After a pause of the process, the table may have
    missed revocations. Requests are then *held*: they wait until `hold_from` releases them.

    The argument `action` names a request for the audit log, such as `redis.get`. The `require_*` methods return
    normally if the request is allowed. They raise `PermissionDenied` if the client lacks the right. If it is not signed
    in, or this node cannot tell at the moment, they raise the same errors as `permissions`.
    """

    def __init__(
        self,
        clock: Clock,
        verifier: PasswordVerifier,
        audit: AuditLog,
        *,
        node_secret_digests: Sequence[str] = (),
        always_enabled: bool = False,
    ) -> None:
        """Creates an authorizer that knows no users until `set_table` is called.

        `node_secret_digests` are the hashes of the node secrets: tokens that sign in as an administrator at this node
        without belonging to a user. With `always_enabled`, clients must sign in even if the cluster has access control
        off.
        """
        self.audit = audit
        self.node_secret_digests: tuple[str, ...] = tuple(node_secret_digests)
        self.always_enabled = always_enabled
        self.enabled: bool = always_enabled
        """Whether clients must sign in at this node."""
        self.generation = 0
        """A number that grows whenever the rights of any client may have changed."""
        self.state = TableState.CURRENT
        self.table = AuthTable()
        self.awaits_users = False
        """Whether access control is off and the users are yet to come, from joining a cluster or from a restore. No
        keys are served meanwhile, and the check of credentials is put off.
        """
        self._clock = clock
        self._verifier = verifier
        self._permissions: dict[str, Permissions] = {}
        """The cached permissions of signed-in users, by name. A change to the user or its roles drops the entry."""
        self._permissions_by_roles: dict[tuple[str, ...], Permissions] = {}
        """Caches the merged permissions for each combination of role names. It is cleared when the table changes."""
        self._users_by_certificate: dict[str, str] = {}
        self._next_expiry_ms = _NEVER
        """The wall-clock time at which the first of the tokens in use expires."""
        self._subscribers: _RightsSubscribers = _RightsSubscribers()
        self._hold_from_ns = 0
        """The monotonic time after which this process counts as having been paused, so that requests are held. Each
        tick moves it ahead. 0 means never.
        """
        self._holding = False
        self._held: deque[tuple[Login, Callable[[], None]]] = deque()
        """The login and the callback of each call of `when_ready` that waits until the hold ends."""

    # --- Following the table ------------------------------------------------------------------------------------------

    def set_table(
        self, table: AuthTable, state: TableState = TableState.CURRENT, *, awaits_users: bool = False
    ) -> None:
        """Checks all later requests against `table`. The call is cheap if no argument has changed."""
        awaits_users = awaits_users and not (table.enabled or self.always_enabled)
        if table is self.table and state is self.state and awaits_users == self.awaits_users:
            return
        if table is not self.table:
            users = table.users
            self._users_by_certificate = {u.certificate_name: name for name, u in users.items() if u.certificate_name}
            self._verifier.forget_all_but({each for user in users.values() for each in user.password_hashes})
        enabled = table.enabled or self.always_enabled or state is TableState.MISSING
        self._permissions = self._permissions_unchanged_by(table) if enabled == self.enabled else {}
        self._permissions_by_roles = {}
        self.table, self.state, self.enabled, self.awaits_users = table, state, enabled, awaits_users
        self.generation += 1

    def _permissions_unchanged_by(self, table: AuthTable) -> dict[str, Permissions]:
        """Returns the cached permissions that stay valid, because `table` changes neither the user nor its roles."""
        old = self.table
        # A patch keeps the objects that it does not change, so most comparisons end at the identity.
        changed = {name for name, role in old.roles.items() if not _same(role, table.roles.get(name))}
        return {
            name: permissions
            for name, permissions in self._permissions.items()
            if _same(old.users[name], table.users.get(name)) and changed.isdisjoint(old.users[name].roles)
        }

    def set_node_secrets(self, digests: Sequence[str]) -> None:
        """Replaces the hashes of the tokens that sign in as an administrator at this node without a user."""
        if tuple(digests) != self.node_secret_digests:
            self.node_secret_digests = tuple(digests)
            self.generation += 1

    def tick(self) -> None:
        """Ends the sign-ins whose tokens have expired, and tells the subscribers if rights may have changed since the
        last tick. Call it about ten times a second.
        """
        self.audit.tick()
        if self._clock.wall_ms() >= self._next_expiry_ms:
            self._next_expiry_ms = _NEVER
            self.generation += 1
        self._subscribers.announce(self.generation)

    def hold_from(self, time_ns: int) -> None:
        """Releases the held requests. Requests are held again once the monotonic clock passes `time_ns`; 0 means never.

        This detects pauses of the process. Each tick moves `time_ns` ahead, so the clock reaches it only if ticks were
        missed. Requests that arrived during the pause are then held, even if the process reads them before its next
        tick.
        """
        self._hold_from_ns, self._holding = time_ns, False
        for _ in range(len(self._held)):
            login, done = self._held.popleft()
            self.when_ready(login, done)

    def check_hold(self) -> bool:
        """Returns whether requests must wait because the process was paused (see `hold_from`). On detecting a pause it
        increments `generation`, so that all logins are checked again.
        """
        if self._hold_from_ns and self._clock.monotonic_ns() > self._hold_from_ns:
            self._hold_from_ns, self._holding = 0, True
            self.generation += 1
        return self._holding

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Registers `callback`, which `tick` then calls whenever the rights of any client may have changed."""
        self._subscribers.callbacks[callback] = None

    def unsubscribe(self, callback: Callable[[], None]) -> None:
        """Stops the calls that `subscribe` has arranged for `callback`, if there are any."""
        self._subscribers.callbacks.pop(callback, None)

    def preview(self, table: AuthTable) -> "Authorizer":
        """Returns a second authorizer, to test what credentials would allow if `table` were in force. `table` must have
        the same passwords as the current table.

        The new authorizer writes no audit log, but a wrong password still delays later attempts from the same host.
        """
        audit = AuditLog(lambda kind, line: None, self._clock)
        other = Authorizer(self._clock, self._verifier, audit, node_secret_digests=self.node_secret_digests)
        other.set_table(table)
        return other

    # --- Who is the client? -------------------------------------------------------------------------------------------

    def is_ready(self, login: Login) -> bool:
        """Returns whether the client's requests can be allowed or refused without waiting. If not, its password must be
        checked first, or requests are held: see `when_ready`.
        """
        return not self.check_hold() and self._is_verified(login)

    def _is_verified(self, login: Login) -> bool:
        """Returns False if the client's password has yet to be checked. True does not mean that the login is valid."""
        if login.generation != self.generation:
            self._resolve(login)
        return not login.unverified

    def when_ready(self, login: Login, done: Callable[[], None]) -> None:
        """Checks the client's password if necessary, and then calls `done`, possibly before this method returns.

        If too many password checks from the client's host are waiting, `done` is called without a check. `permissions`
        then raises `Overloaded`, and the client may try again.
        """
        if self.is_ready(login):
            done()
            return
        if self._holding:
            self._held.append((login, done))
            return
        hashes = self._password_hashes(login.user)
        on_verified = partial(self._on_verified, login, hashes, done)
        if not self._verifier.verify(login.address, _claimed_name(login), login.secret, hashes, on_verified):
            self._audit_sign_in(login, "password", Overloaded.reason, "too many attempts are waiting")
            done()

    def _on_verified(
        self, login: Login, hashes: tuple[str, ...], done: Callable[[], None], matched: str | None
    ) -> None:
        """Stores the result of a password check in `login`, and checks again if the user's passwords have changed."""
        if matched is None:
            done()
            return
        if matched:
            login.matched_hash = matched
        else:
            login.rejected_hashes = hashes
        login.generation = -1
        self.when_ready(login, done)

    def permissions(self, login: Login, action: str) -> Permissions:
        """Returns what the client may do. While access control is off, that is everything.

        Raises: `Unauthenticated` if the client is not signed in; `Unavailable` if this node's table is missing or may
        be out of date; `Overloaded` if the password has not been checked yet.
        """
        if login.generation != self.generation:
            self._resolve(login)
        permissions = login.permissions
        if permissions is None:
            raise self._not_signed_in(login, action)
        if self.state is not TableState.CURRENT and permissions is not _NODE_ADMIN_PERMISSIONS:
            raise self._table_unusable()
        return permissions

    def is_signed_in(self, login: Login) -> bool:
        """Returns whether the client's credentials are known to be valid, or none are needed. A refusal is not written
        to the audit log.
        """
        return self._is_verified(login) and login.permissions is not None

    def needs_table(self, login: Login) -> bool:
        """Returns whether this node must get the table from another node before it can check the credentials."""
        if self.state is TableState.NO_CLUSTER:
            has_api_token = login.token_id not in ("", NODE_TOKEN_ID)
            return bool(login.user or has_api_token or (login.certificate_names and not login.secret))
        return self.state is TableState.MISSING

    def is_reusable(self, login: Login) -> bool:
        """Returns whether a new request with the same credentials may reuse `login`, rather than sign in again.

        Once its password was removed, a login stays invalid for good and must not be reused. A new sign-in with that
        password may still succeed, for example if the user was deleted and created again.
        """
        if login.generation != self.generation:
            self._resolve(login)
        return not login.password_removed

    def _resolve(self, login: Login) -> None:
        """Checks the credentials against the current table, and stores the outcome in `login`."""
        login.generation, login.permissions, login.unverified = self.generation, None, False
        secret = login.secret
        if not self.enabled and not self._has_secret_to_check(login):
            name = "" if secret else self._user_of_certificate(login)
            login.permissions = self._permissions_of(name) if name else _ANONYMOUS_PERMISSIONS
        elif secret and self._is_node_secret(login):
            login.permissions = _NODE_ADMIN_PERMISSIONS
            self._audit_sign_in(login, "node secret", "ok", "")
        elif self.state is TableState.MISSING:
            return
        elif self.needs_table(login):
            self._audit_sign_in(login, "credentials", Unavailable.reason, _NO_CLUSTER)
        elif secret.startswith(TOKEN_PREFIX) or (secret and not login.user):
            self._resolve_token(login)
        elif login.user:
            self._resolve_password(login)
        elif name := self._user_of_certificate(login):
            self._admit(login, "certificate", name, "")
        else:
            login.refusal = _NOT_SIGNED_IN

    def _has_secret_to_check(self, login: Login) -> bool:
        """Returns whether the client's password or token must be checked although access control is off."""
        if self.awaits_users:
            return False
        if login.nopass and login.user not in self.table.users and not login.matched_hash:
            return login.password_removed or login.secret.startswith(TOKEN_PREFIX)
        return bool(login.user or login.secret)

    def _is_node_secret(self, login: Login) -> bool:
        return any(digests_match(login.secret_digest, digest) for digest in self.node_secret_digests)

    def _resolve_token(self, login: Login) -> None:
        """Admits or rejects the client by its API token."""
        token_id = login.token_id
        token = self.table.tokens.get(token_id)
        if token is None or not digests_match(login.secret_digest, token.digest):
            self._reject(login, "token", _WRONG_NODE_TOKEN if token_id == NODE_TOKEN_ID else _WRONG_TOKEN)
        elif login.user not in ("", DEFAULT_USER, token.user):
            self._reject(login, "token", f"the token {token_id} belongs to another user")
        elif self._clock.wall_ms() >= token.expires_ms:
            self._reject(
                login, "token", f"the token {token_id} has expired: create a new one with `raftcache auth token create`"
            )
        else:
            self._next_expiry_ms = min(self._next_expiry_ms, token.expires_ms)
            self._admit(login, "token", token.user, f"token {token_id}")

    def _resolve_password(self, login: Login) -> None:
        """Admits or rejects the client by its password, or marks it as `unverified` if that needs hashing."""
        hashes = self._password_hashes(login.user)
        matched: str | None
        if login.matched_hash in hashes:
            matched = login.matched_hash
        elif login.matched_hash or login.rejected_hashes == hashes or len(login.secret) > SECRET_BYTES_MAX:
            # A password that was removed stops working at once, without waiting for a check against the others.
            matched = ""
        else:
            matched = self._verifier.cached_result(login.address, _claimed_name(login), login.secret, hashes)
        if matched is None:
            login.unverified = True
        elif matched:
            login.matched_hash = matched
            self._admit(login, "password", login.user, "")
        else:
            if login.matched_hash:
                login.password_removed = True
            login.matched_hash, login.rejected_hashes = "", hashes
            self._reject(login, "password", _WRONG_PASSWORD)

    def _password_hashes(self, name: str) -> tuple[str, ...]:
        user = self.table.users.get(name)
        return () if user is None else user.password_hashes

    def _user_of_certificate(self, login: Login) -> str:
        """Returns the name of the user as whom the client's certificate signs in, or "" if there is none."""
        for name in login.certificate_names:
            if name in self._users_by_certificate:
                return self._users_by_certificate[name]
        return ""

    def _permissions_of(self, name: str) -> Permissions:
        """Returns the permissions of the user `name`. While access control is off they are unrestricted, but carry the
        user's id, so that it still owns its sessions and leases when access control is switched on.
        """
        if name not in self._permissions:
            user = self.table.users[name]
            like = self._permissions_by_roles.get(user.roles)
            if like is not None:
                rights = like.rights
            else:
                rights = self.table.rights_of(user) if self.enabled else BUILTIN_ROLES[ADMIN_ROLE]
            self._permissions[name] = self._permissions_by_roles[user.roles] = Permissions(name, user.id, rights, like)
        return self._permissions[name]

    def _admit(self, login: Login, method: str, name: str, detail: str) -> None:
        """Gives `login` the permissions of the user `name`, and audits the sign-in."""
        login.permissions = self._permissions_of(name)
        self._audit_sign_in(login, method, "ok", detail)

    def _reject(self, login: Login, method: str, refusal: str) -> None:
        """Stores in `login` the message `refusal`, which says why signing in by `method` has failed."""
        login.refusal = refusal
        self._audit_sign_in(login, method, Unauthenticated.reason, refusal)

    def _audit_sign_in(self, login: Login, method: str, result: str, detail: str) -> None:
        """Audits a sign-in by `method`, such as `password`, unless the last result for `login` was the same."""
        if login.audited != result:
            login.audited = result
            kind = AuditKind.SIGN_IN if result == "ok" else AuditKind.SIGN_IN_FAILED
            user = self.user_name(login)
            self.audit.record(kind, user=user, address=login.address, action=method, result=result, detail=detail)

    def user_name(self, login: Login) -> str:
        """Returns the name of the client's user for logs, also if signing in has failed.

        It returns "" if no such user exists, because the client may have sent its password in place of the name.
        """
        if login.permissions is not None:
            return login.permissions.user
        return login.user if login.user in self.table.users else ""

    def _not_signed_in(self, login: Login, action: str) -> RaftCacheError:
        """Returns the error for the request `action` of a client that is not signed in, and records the refusal."""
        if self.needs_table(login):
            return self._table_unusable()
        if login.unverified:
            return NodeOverloaded(
                "the password cannot be checked now, "
                "because too many attempts from this address are waiting or memory is low; "
                "try again in a moment"
            )
        self.audit.record(
            AuditKind.REFUSAL,
            user=self.user_name(login),
            address=login.address,
            action=action,
            result=Unauthenticated.reason,
        )
        return Unauthenticated(login.refusal if self.enabled else login.refusal + _NONE_NEEDED)

    def _table_unusable(self) -> Unavailable:
        """Returns the error for a request that cannot be checked, because the table is not `CURRENT`."""
        if self.state is TableState.NO_CLUSTER:
            return NodeUnavailable(_NO_CLUSTER)
        if self.state is TableState.MISSING:
            return NodeUnavailable(
                "this node has lost its copy of the users and roles, and is waiting to get one from another node"
            )
        return NodeUnavailable(
            "this node cannot reach the catalog (shard 0), so its copy of the users and roles may be out of date; "
            "try another node"
        )

    # --- What may the client do? --------------------------------------------------------------------------------------

    def require_key(self, login: Login, action: str, namespace: str, key: bytes, *, reads: bool, writes: bool) -> None:
        """Requires the right to read `key` if `reads`, and the right to write it if `writes`."""
        permissions = self.permissions(login, action)
        if not permissions.needs_check(namespace):
            return
        allowed = permissions.in_namespace(namespace)
        if writes and not allowed.writable.contains(key):
            raise self.deny(login, action, f"write this key in namespace {_quoted(namespace)}")
        if reads and not allowed.readable.contains(key):
            raise self.deny(login, action, f"read this key in namespace {_quoted(namespace)}")

    def require_range(
        self, login: Login, action: str, namespace: str, lo: bytes, hi: bytes | None, *, reads: bool, writes: bool
    ) -> None:
        """Like `require_key`, for every key of `[lo, hi)`. A `hi` of None means no upper bound."""
        permissions = self.permissions(login, action)
        if not permissions.needs_check(namespace):
            return
        allowed = permissions.in_namespace(namespace)
        keys = "this key" if hi == lo + b"\0" else "all these keys"
        if writes and not allowed.writable.covers(lo, hi):
            raise self.deny(login, action, f"write {keys} in namespace {_quoted(namespace)}")
        if reads and not allowed.readable.covers(lo, hi):
            raise self.deny(login, action, f"read {keys} in namespace {_quoted(namespace)}")

    def require_flush(self, login: Login, action: str, namespace: str) -> None:
        """Requires the right to delete all keys of the namespace with one command."""
        if forbidden := self.permissions(login, action).in_namespace(namespace).forbidden_flush:
            raise self.deny(login, action, forbidden)

    def require_namespace_admin(self, login: Login, action: str, namespace: str) -> None:
        """Requires the right to administer the namespace, which need not exist."""
        if not self.permissions(login, action).in_namespace(namespace).admin:
            raise self.deny(login, action, f"administer namespace {_quoted(namespace)}")

    def require_privilege(self, login: Login, action: str, privilege: Privilege) -> None:
        """Requires `privilege`. `MONITOR` works even with an expired table, so that operators can see what is wrong."""
        permissions = login.permissions if privilege is Privilege.MONITOR and self._is_verified(login) else None
        if not (permissions or self.permissions(login, action)).has(privilege):
            raise self.deny(login, action, f"do this without the privilege {privilege.value}")

    def may_monitor(self, login: Login) -> bool:
        """Returns whether the client has `Privilege.MONITOR`, even if this node's table of users may be out of date. A
        refusal is not written to the audit log.
        """
        permissions = login.permissions if self._is_verified(login) else None
        return permissions is not None and permissions.has(Privilege.MONITOR)

    def deny(self, login: Login, action: str, forbidden: str) -> PermissionDenied:
        """Records a refusal of the request `action` in the audit log, and returns its error for the caller to raise.

        `forbidden` completes the message "user NAME may not ...". It names the missing right, and no key or value.
        """
        user = self.user_name(login)
        message = f"user {user} may not {forbidden}"
        self.audit.record(
            AuditKind.REFUSAL,
            user=user,
            address=login.address,
            action=action,
            result=PermissionDenied.reason,
            detail=message,
        )
        return PermissionDenied(message, metadata={"user": user})


class _RightsSubscribers:
    """The callbacks that are told when rights may have changed, for example so that a watch is checked again."""

    def __init__(self) -> None:
        self.callbacks: dict[Callable[[], None], None] = {}
        self._announced_generation = 0
        self._unannounced: list[Callable[[], None]] = []
        """The callbacks that have yet to be told of the last change of rights. The next one is at the end."""

    def announce(self, generation: int) -> None:
        """Calls each callback that has not been told of `generation`. If one raises, the next call tells the others."""
        if self._announced_generation != generation:
            self._announced_generation = generation
            self._unannounced = list(self.callbacks)[::-1]
        while self._unannounced:
            callback = self._unannounced.pop()
            if callback in self.callbacks:
                callback()


def _same(old: object, new: object) -> bool:
    """Returns whether two versions of a user or role are equal. It is quick if they are the same object."""
    return old is new or old == new


def _claimed_name(login: Login) -> str:
    """Returns the user name that the client gave. An overlong name is truncated, but stays too long to be valid."""
    return login.user[: NAME_LENGTH_MAX + 1]


def _quoted(namespace: str) -> str:
    """Returns a namespace name that a client has chosen, shortened and quoted for an error message."""
    return repr(namespace[:64])


class _InlineHashScheduler:
    """A `HashScheduler` that needs no event loop: it skips every delay, and hashes in the calling thread."""

    def call_later(self, delay_ns: int, callback: Callable[[], None]) -> None:
        callback()

    def run_in_thread(self, work: Callable[[], str], done: Callable[[str | None], None]) -> None:
        done(work())


def standalone_authorizer() -> Authorizer:
    """Returns an authorizer that is attached to no node, event loop or audit file. It allows everything until
    `set_table` switches access control on.
    """
    clock = SystemClock()
    scheduler: HashScheduler = _InlineHashScheduler()
    return Authorizer(clock, PasswordVerifier(clock, scheduler), AuditLog(lambda kind, line: None, clock))
