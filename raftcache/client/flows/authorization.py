"""Keeps the `authorization` header that a client sends with every call, and follows a secret that is rotated.

Rules of this file:
- a function that supplies the secret is called at first use, every `REFRESH_SECONDS`, and when a node refuses the secret;
- a refused request is repeated only if the secret has changed. So a wrong password costs one attempt for each call;
- once the function has supplied a secret, its failures raise nothing. An error between two attempts of a write would
  hide that the first may have been applied.
"""

from typing import Final

from raftcache.client.flows.failure import CallFailure
from raftcache.client.model.credentials import Credentials
from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import ConfigError, Unauthenticated

REFRESH_SECONDS: Final = 10.0
"""If the application supplies its password or token through a function, the result is cached for this long."""
REFUSED_REFRESH_SECONDS: Final = 1.0
"""A secret that nodes refuse is fetched again at most this often, to protect its store from a busy client."""


class AuthorizationHeader:
    """The current value of one client's `authorization` header. Threads share it without a lock: a race between them
    causes one more call of the function that supplies the secret.
    """

    __slots__ = ("_clock", "_credentials", "_may_change", "_refresh_at_ns", "_refused_refresh_at_ns", "_value")

    def __init__(self, credentials: Credentials, clock: Clock) -> None:
        self._credentials = credentials
        self._clock = clock
        self._may_change = credentials.may_change
        self._value = "" if self._may_change else credentials.header()
        self._refresh_at_ns = self._refused_refresh_at_ns = clock.monotonic_ns()

    def current(self) -> str:
        """Returns the value to send now, or "" if the client has no credentials.

        Raises: `ConfigError` if a function supplies the secret, and has never succeeded.
        """
        if self._may_change and self._clock.monotonic_ns() >= self._refresh_at_ns:
            self._refresh()
        return self._value

    def on_failure(self, failure: CallFailure, sent: str) -> None:
        """Handles a failed call whose header had the value `sent`. If the node refused that, it fetches the secret
        again, at most once a second. If the header has changed, it marks `failure` as retryable.
        """
        if self._may_change and not failure.retryable and failure.reason == Unauthenticated.reason:
            now_ns = self._clock.monotonic_ns()
            if self._value == sent and now_ns >= self._refused_refresh_at_ns:
                self._refresh()
                self._refused_refresh_at_ns = now_ns + int(REFUSED_REFRESH_SECONDS * NS_PER_SECOND)
            failure.retryable = self._value != sent

    def _refresh(self) -> None:
        """Calls the function that supplies the secret. Raises: `ConfigError` if it fails, and has never succeeded."""
        try:
            self._value = self._credentials.header()
        except Exception as error:  # noqa: BLE001 - the function is the caller's, and may raise anything
            self._report(error)
        self._refresh_at_ns = self._clock.monotonic_ns() + int(REFRESH_SECONDS * NS_PER_SECOND)

    def _report(self, error: Exception) -> None:
        """Logs that the function which supplies the secret has raised `error`, without quoting its message.

        Raises: `ConfigError` if there is no earlier secret to go on with.
        """
        import logging  # Imported late: most programs never get here.

        why = (
            error.message
            if isinstance(error, ConfigError)
            else f"the function that provides it raised {type(error).__name__}"
        )
        if not self._value:
            raise ConfigError(f"the password or token is not available: {why}") from error
        logging.getLogger("raftcache.client").warning("continuing to use the previous password or token: %s", why)
