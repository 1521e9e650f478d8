"""The admin calls that create and revoke API tokens."""

import re
from dataclasses import replace
from typing import Final

from raftcache.auth.hashing import TOKEN_PREFIX, new_token, password_id, token_digest, token_id_of
from raftcache.auth.roles import Privilege, check_name
from raftcache.auth.table import AuthTable, Token
from raftcache.catalog.settings import DAY_MS
from raftcache.clock import Clock
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.formats.feature_level import PASSWORD_BOUND_TOKENS
from raftcache.node.admin.auth.caller import AdminCaller
from raftcache.node.admin.auth.table_updater import AuthChange, AuthTableUpdater

LIFETIME_DEFAULT_MS: Final = 90 * DAY_MS
"""How long a token is valid unless its request says otherwise. Only an administrator may ask for longer."""
LIFETIME_MS_MAX: Final = 3_650 * DAY_MS
"""The longest that any token is valid."""
OWN_TOKENS_MAX: Final = 64
"""The most valid tokens that a user may create itself, so that no user fills the `AuthTable`."""

_TOKEN_ID: Final = re.compile(r"[0-9a-f]{12}")
_TOKEN: Final = re.compile(TOKEN_PREFIX + rb"[0-9a-f]{12}_[0-9a-f]{64}")


class TokenAdmin:
    """Serves `raftcache auth token`. The calls raise the errors of `AuthTable` and `AuthTableUpdater.update`."""

    def __init__(self, updater: AuthTableUpdater, clock: Clock) -> None:
        self._updater = updater
        self._clock = clock

    async def create(
        self, caller: AdminCaller, user: str, *, lifetime_ms: int, description: str, secret: bytes
    ) -> tuple[AuthChange, Token, bytes]:
        """Creates an API token for `user`, or for the caller if `user` is empty. Returns the outcome, the stored
        record, and the token itself. A `lifetime_ms` of 0 means the default. `secret` is the token to store, or empty
        for a random token. Passing it makes the call safe to repeat.

        Raises: `PermissionDenied` if a non-administrator asks for another user's token or more than the default
        lifetime. A non-administrator who signed in with a token is denied too, because the new token could outlive the
        old one.
        """
        user = user or caller.permissions().user
        lifetime_ms = lifetime_ms or LIFETIME_DEFAULT_MS
        secret = secret or new_token()
        check_name("user", user)
        if not _TOKEN.fullmatch(secret):
            raise InvalidRequest(
                "a token must consist of rct_, 12 hexadecimal digits, _ and another 64 hexadecimal digits",
                metadata={"field": "secret"},
            )
        if lifetime_ms > LIFETIME_MS_MAX:
            raise InvalidRequest("a token is valid for at most ten years", metadata={"field": "lifetime_ms"})
        token_id, now_ms = token_id_of(secret), self._clock.wall_ms()
        token = Token(user, token_digest(secret), now_ms, now_ms + lifetime_ms, description)

        def authorize() -> None:
            if caller.has(Privilege.ADMIN) or user != caller.verified_user:
                caller.require(Privilege.ADMIN)
            elif caller.sign_in_method == "token":
                raise caller.deny("create a token with a token: log in with a password or certificate")
            elif lifetime_ms > LIFETIME_DEFAULT_MS:
                raise caller.deny(f"create a token for more than {LIFETIME_DEFAULT_MS // DAY_MS} days")

        def change(table: AuthTable) -> AuthTable:
            nonlocal token
            stored = table.tokens.get(token_id)
            if stored is not None and (stored.user, stored.digest) == (user, token.digest):
                token = stored
                return table
            valid = sum(each.user == user and each.expires_ms > now_ms for each in table.tokens.values())
            if valid >= OWN_TOKENS_MAX and not caller.has(Privilege.ADMIN):
                raise PreconditionFailed(
                    f"user {user} has {valid} tokens: `raftcache auth token revoke` removes unused ones"
                )
            return table.with_token(token_id, token)

        authorize()
        token = self._bound_to_login(token, caller)
        self._updater.admit_own_change(caller)
        name = f"token {token_id} of user {user}"
        outcome = await self._updater.update(
            caller, change, done=f"{name} was created", unchanged=f"{name} already exists", authorize=authorize
        )
        if token.ends_with_password:
            outcome.warnings.append(
                "this token ends when the password of your login is replaced or removed; for a service, have an "
                "administrator create a token for the service's own user"
            )
        return outcome, token, secret

    def _bound_to_login(self, token: Token, caller: AdminCaller) -> Token:
        """Returns the new `token`, made to end with the caller's password if it would prolong the caller's login.

        That is so for a token that callers make for themselves, with a password or with a token that ends with one. The
        exception is a service token that an administrator makes with the password itself.
        """
        if token.user != caller.permissions().user:
            return token
        login, method = caller.login, caller.sign_in_method
        if method == "password" and (token.ends_with_password or not caller.has(Privilege.ADMIN)):
            source = password_id(login.matched_hash)
        elif method == "token" and (parent := caller.authorizer.table.tokens[login.token_id]).ends_with_password:
            source = parent.password_id or ""
        else:
            return token
        if source and self._updater.feature_level >= PASSWORD_BOUND_TOKENS:
            return replace(token, password_id=source)
        return token.bound_to_any_password()

    async def revoke(self, caller: AdminCaller, token_id: str) -> AuthChange:
        """Revokes a token if it exists. Unless the caller is an administrator, other users' tokens count as absent."""
        if not _TOKEN_ID.fullmatch(token_id):
            raise InvalidRequest(
                "the id of a token has 12 hexadecimal digits; `raftcache auth token list` shows it",
                metadata={"field": "id"},
            )
        self._updater.admit_own_change(caller)

        def change(table: AuthTable) -> AuthTable:
            token = table.tokens.get(token_id)
            if token is None or not (caller.has(Privilege.ADMIN) or token.user == caller.verified_user):
                return table
            return table.without_token(token_id)

        return await self._updater.update(
            caller,
            change,
            done=f"token {token_id} was revoked",
            unchanged=f"there is no token {token_id}",
            authorize=lambda: None,  # `change` has checked the caller.
        )
