"""Signs gRPC calls in, for both servers: finds the `Login` of a call, and refuses the call before its request is read.

    authorization header ─► LoginCache ─► Login ─► password unchecked? ─► the call waits
                                                   not signed in? ──────► UNAUTHENTICATED
                                                   signed in ───────────► the service, which checks the rights

Rules of this file:
- Only the methods in `Handlers.open_methods` are served without a sign-in. A new method needs one by default.
- A client that is not signed in learns nothing about the node, not even which limit it has met.
- A password can become unchecked again after a call has begun, because access control is switched on. So the servers ask
  once more just before they pass a message to a service.
"""

from collections.abc import Callable
from typing import Final

from raftcache.auth.authorizer import Authorizer, TableState
from raftcache.auth.login import Login, login_from_header
from raftcache.auth.permissions import Permissions
from raftcache.errors import RaftCacheError
from raftcache.gateway.grpc.server.handlers import ErrorStatus, Handlers

AUTHORIZATION_BYTES_MAX: Final = 2_048
"""The most bytes of an `authorization` header. A longer one counts as invalid without being parsed. The longest user
name and password take less in base64.
"""
_STATUSES_CACHED_MAX: Final = 64


class LoginCache:
    """The logins of recent calls, so that a client's credentials are checked once. When full, it forgets the oldest."""

    def __init__(self, authorizer: Authorizer, logins_max: int) -> None:
        self._authorizer = authorizer
        self._logins_max = logins_max
        self._logins: dict[tuple[str, bytes, tuple[str, ...]], Login] = {}

    def login_of(self, address: str, authorization: bytes, certificate_names: tuple[str, ...]) -> Login:
        """Returns the login of the client at `address` (`host:port`). Its `authorization` header may be empty."""
        if len(authorization) > AUTHORIZATION_BYTES_MAX:
            authorization = b"invalid"
        # The names are a part of the key, because a later connection from the same address may have another certificate.
        key = (address, authorization, certificate_names)
        login = self._logins.get(key)
        if login is None or not self._authorizer.is_reusable(login):
            if login is None and len(self._logins) >= self._logins_max:
                del self._logins[next(iter(self._logins))]
            login = login_from_header(address, authorization, certificate_names)
            self._logins[key] = login
        return login


class SignInGate:
    """Tells a gRPC server whether the client of a call is signed in, and what to answer if it is not."""

    def __init__(self, handlers: Handlers) -> None:
        self.authorizer: Authorizer = handlers.authorizer
        self._handlers = handlers
        self._statuses: dict[str, ErrorStatus] = {}
        """The statuses of recent refusals, by their message. Building one costs more than serving a call."""

    def refusal(self, login: Login, method: str) -> ErrorStatus | None:
        """Returns the error status that refuses a call of `method`, or None if the client is signed in. A refusal goes
        into the audit log. The error is `Overloaded` if the password has not been checked yet.
        """
        if self.authorizer.is_signed_in(login):
            return None
        try:
            self.authorizer.permissions(login, method)
        except RaftCacheError as error:
            if error.message not in self._statuses:
                if len(self._statuses) >= _STATUSES_CACHED_MAX:
                    self._statuses.clear()
                self._statuses[error.message] = self._handlers.error_status(error)
            return self._statuses[error.message]
        raise AssertionError(f"{login} has permissions, but is not signed in")

    def limit_status(self, login: Login, error: RaftCacheError) -> ErrorStatus:
        """Returns the status for a call that a limit has refused. Only a signed-in client learns which limit."""
        if not self.authorizer.is_signed_in(login):
            error = type(error)("this node is at one of its limits: use another node, or retry later")
        return self._handlers.error_status(error)


class RightsSubscription:
    """Tells an open stream when its client's rights may have changed, so that the stream can ask the authorizer again.
    It also does so when a token expires, or when this node's copy of the users and roles has not been confirmed for too
    long.
    """

    def __init__(self, authorizer: Authorizer, login: Login, on_change: Callable[[], None]) -> None:
        """`on_change` is called for each change until `close`. If a password check is due, the call waits for it."""
        self._checking_password = False
        """Whether the password is being checked again. The rights are unknown meanwhile, so `on_change` waits."""
        self._authorizer = authorizer
        self._login = login
        self._permissions: Permissions | None = self._usable_permissions()
        """The client's permissions when the stream was opened or last told of a change."""
        self._on_change: Callable[[], None] | None = on_change
        subscriber = self._on_announced
        self._subscriber: Callable[[], None] | None = subscriber
        authorizer.subscribe(subscriber)

    def close(self) -> None:
        """Stops the calls of `on_change`. It may be called repeatedly."""
        if self._subscriber is not None:
            self._authorizer.unsubscribe(self._subscriber)
        self._on_change = self._subscriber = None

    def is_waiting(self) -> bool:
        """Returns whether the client's rights are unknown for now, so that the stream must wait for `on_change`. That
        happens during a password check. It also happens just after this process was paused, when its copy of the rights
        may be stale.
        """
        if self._authorizer.check_hold():
            self._on_announced()
        return self._checking_password

    def _on_announced(self) -> None:
        """Calls `on_change` after any password check, unless this client's permissions are the same as before."""
        if self._checking_password:
            return
        if self._permissions is None or self._usable_permissions() is not self._permissions:
            self._checking_password = True
            self._authorizer.when_ready(self._login, self._on_ready)

    def _usable_permissions(self) -> Permissions | None:
        """Returns the client's permissions, or None if it is not signed in or this node cannot tell."""
        authorizer, login = self._authorizer, self._login
        return login.permissions if authorizer.is_ready(login) and authorizer.state is TableState.CURRENT else None

    def _on_ready(self) -> None:
        """Calls `on_change`, unless the subscription was closed while it waited for a password check."""
        self._checking_password, self._permissions = False, self._usable_permissions()
        on_change = self._on_change
        if on_change is not None:
            on_change()
