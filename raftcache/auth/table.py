"""The users, roles and tokens of a cluster, and whether access control is on.

The table is a part of the cluster metadata. So a node gets it together with its membership, keeps it on its disk, and
can never know that access control is on without knowing who may get in.

Rules of this file:
- The methods are pure. A change returns a new table, or the same object if nothing changes, so it may be repeated after
  a lost response. Hashes, ids of tokens and times are therefore passed in.
- The name of a user may be used again, but the id never. Sessions and leases belong to ids.
- While access control is on, some administrator can always sign in.
- A token that stands for a login ends with the password that made it (`Token.outlives`).
"""

from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import UNSET, UnsetType

from raftcache.auth.hashing import LOGIN_DESCRIPTION, password_id
from raftcache.auth.roles import ADMIN_ROLE, BUILTIN_ROLES, NAME_LENGTH_MAX, Role, check_name
from raftcache.errors import InvalidRequest, PreconditionFailed
from raftcache.formats.struct_format import JsonFormat
from raftcache.model.ids import UserId

TABLE_BYTES_MAX: Final = 3 << 20
"""The most bytes of all users, roles and tokens as JSON. That is room for 8,000 users with a password and a token each.
One log entry may hold them twice, as a patch and as a full copy, and must fit into a frame of 8 MiB.
"""
PASSWORDS_MAX: Final = 2
"""The most passwords that a user has at a time: the old and the new one, while clients change over."""
ROLES_PER_USER_MAX: Final = 32
"""The most roles that one user may have. It bounds the time to merge a user's rights."""
TEXT_LENGTH_MAX: Final = 256
"""The most characters in the description of a token, and in the name that a user's certificate carries."""
_BOUND_DESCRIPTION: Final = "(ends with a password) "
"""Marks any other token that ends with a password, where the feature level does not allow `Token.password_id`."""


@dataclass(slots=True, frozen=True)
class User:
    """A person or program that can sign in. Its name is its key in `AuthTable.users`."""

    id: UserId
    roles: tuple[str, ...] = ()
    password_hashes: tuple[str, ...] = field(default=(), repr=False)
    """The Argon2 hashes of the passwords with which the user can sign in, oldest first."""
    certificate_name: str = ""
    """The name that a client certificate must carry to sign in as this user, or "" if no certificate does."""


@dataclass(slots=True, frozen=True)
class Token:
    """What the cluster stores of an API token, which signs in as `user`. Its id is its key in `AuthTable.tokens`."""

    user: str
    digest: str = field(repr=False)
    """The SHA-256 hash of the token. The token itself is shown once, and stored nowhere."""
    created_ms: int
    """When the token was made, in milliseconds since 1970."""
    expires_ms: int
    """From when the token is refused, in milliseconds since 1970 by the clock of the node that checks it."""
    description: str = ""
    password_id: str | UnsetType = UNSET
    """The `password_id` of the password whose removal ends the token. It is unset, and takes no space, for a service
    token and below the feature level `PASSWORD_BOUND_TOKENS`.
    """

    @property
    def ends_with_password(self) -> bool:
        """Whether the token stands for a login by password, as opposed to a service token."""
        return bool(self.password_id) or self.description.startswith((LOGIN_DESCRIPTION, _BOUND_DESCRIPTION))

    def outlives(self, removed_hashes: set[str]) -> bool:
        """Returns whether the token stays valid when its user loses the passwords with these hashes. A login whose
        password is not recorded may have been made with any of them.
        """
        if self.password_id is not UNSET:
            return self.password_id not in map(password_id, removed_hashes)
        return not (removed_hashes and self.ends_with_password)

    def bound_to_any_password(self) -> "Token":
        """Returns the token without a `password_id`, but such that it ends when its user loses any password."""
        token = replace(self, password_id=UNSET)
        if token.ends_with_password:
            return token
        return replace(token, description=(_BOUND_DESCRIPTION + self.description)[:TEXT_LENGTH_MAX])


@dataclass(slots=True, frozen=True)
class AuthTable:
    """One immutable version of a cluster's users, roles and API tokens, and of the switch for access control."""

    enabled: bool = False
    """Whether clients must sign in. While it is off, everybody may do everything, including adding users and roles."""
    next_user_id: int = 1
    """The id that the next new user gets."""
    users: dict[str, User] = field(default_factory=dict)
    roles: dict[str, Role] = field(default_factory=dict)
    """The roles that administrators have defined, by name. The built-in roles are not stored."""
    tokens: dict[str, Token] = field(default_factory=dict)
    rights_version: int = 1
    """Tells a later release what the grants in a backup meant. The backups of release 0.4 lack it."""

    def encode(self) -> bytes:
        """Returns all users, roles and tokens, with the hashes of their secrets, as JSON."""
        return _TABLE.encode(self)

    @staticmethod
    def decode(data: bytes) -> "AuthTable":
        """Parses the JSON that `encode` wrote. Raises: `ValueError` if it is malformed."""
        return _TABLE.decode(data)

    # --- Looking up ---------------------------------------------------------------------------------------------------

    def user(self, name: str) -> User:
        """Returns the user with this name. Raises: `PreconditionFailed` if there is none."""
        if name not in self.users:
            raise PreconditionFailed(
                f"there is no user {name[:NAME_LENGTH_MAX]!r}; `raftcache auth user list` shows those that exist"
            )
        return self.users[name]

    def role(self, name: str) -> Role:
        """Returns the built-in or defined role with this name. Raises: `PreconditionFailed` if there is none."""
        found = BUILTIN_ROLES.get(name) or self.roles.get(name)
        if found is None:
            raise PreconditionFailed(
                f"there is no role {name[:NAME_LENGTH_MAX]!r}; `raftcache auth role list` shows those that exist"
            )
        return found

    def rights_of(self, user: User) -> Role:
        """Returns all rights that the user has through any of its roles, as one role."""
        rights = Role()
        for name in user.roles:
            rights = rights.plus(self.role(name))
        return rights

    def administrators(self) -> list[str]:
        """Returns the names of the users who have the role `admin` and a password or certificate. Tokens do not count,
        because they expire.
        """
        return [
            name
            for name, user in self.users.items()
            if ADMIN_ROLE in user.roles and (user.password_hashes or user.certificate_name)
        ]

    # --- Changing -----------------------------------------------------------------------------------------------------

    def with_enabled(self, enabled: bool) -> "AuthTable":
        """Returns the table with access control switched on or off.

        Raises: `PreconditionFailed` if it is to be switched on and no administrator could sign in.
        """
        if enabled and not self.administrators():
            raise PreconditionFailed(
                "there is no administrator who could log in: first run `raftcache auth user add NAME --role admin`"
            )
        return self._changed(replace(self, enabled=enabled))

    def with_new_user(
        self, name: str, *, roles: tuple[str, ...] = (), password_hash: str = "", certificate_name: str = ""
    ) -> "AuthTable":
        """Returns the table with a new user, or `self` if exactly this user exists already.

        Raises: `InvalidRequest` for an invalid name; `PreconditionFailed` if a user with this name has other roles or
        credentials, another user has the certificate name, or a role does not exist.
        """
        check_name("user", name)
        hashes = (password_hash,) if password_hash else ()
        user = User(UserId(self.next_user_id), tuple(dict.fromkeys(roles)), hashes, certificate_name)
        if name in self.users:
            if replace(self.users[name], id=user.id) != user:
                raise PreconditionFailed(f"user {name} already exists; to change it, see `raftcache auth user --help`")
            return self
        return replace(self, next_user_id=self.next_user_id + 1)._with_user(name, user)

    def with_changed_user(self, name: str, user: User) -> "AuthTable":
        """Returns the table with the roles, passwords and certificate name of `user` given to the existing user `name`,
        and without the tokens that end with a password that it loses.

        Raises: `InvalidRequest` for too many roles; `PreconditionFailed` if the user or a role does not exist, if it
        would have too many passwords, or if no administrator would be left.
        """
        old = self.user(name)
        removed = set(old.password_hashes) - set(user.password_hashes)
        tokens = {key: token for key, token in self.tokens.items() if token.user != name or token.outlives(removed)}
        table = self if len(tokens) == len(self.tokens) else replace(self, tokens=tokens)
        return table._with_user(name, replace(user, id=old.id))

    def without_password_ids(self) -> "AuthTable":
        """Returns the table in the form that a cluster below the feature level `PASSWORD_BOUND_TOKENS` may store."""
        bound = {key: token.bound_to_any_password() for key, token in self.tokens.items() if token.password_id}
        return replace(self, tokens=self.tokens | bound)

    def _with_user(self, name: str, user: User) -> "AuthTable":
        """Validates `user`, and returns the table with it stored under `name`."""
        if len(user.roles) > ROLES_PER_USER_MAX:
            raise InvalidRequest(f"a user can have at most {ROLES_PER_USER_MAX} roles: merge some of them")
        for role in user.roles:
            self.role(role)
        if len(user.password_hashes) > PASSWORDS_MAX:
            raise PreconditionFailed(
                f"user {name} has {PASSWORDS_MAX} passwords already: first remove the old one, with "
                f"`raftcache auth user password {name} --remove-old`"
            )
        if user.certificate_name:
            _check_text("certificate_name", user.certificate_name)
            for other_name, other in self.users.items():
                if other.certificate_name == user.certificate_name and other_name != name:
                    raise PreconditionFailed(f"that certificate name already belongs to user {other_name}")
        return self._changed(replace(self, users=self.users | {name: user}))

    def without_user(self, name: str) -> "AuthTable":
        """Returns the table without this user and its tokens, or `self` if there is no such user.

        Raises: `PreconditionFailed` if it is the last administrator and access control is on.
        """
        users = {other: user for other, user in self.users.items() if other != name}
        tokens = {token_id: token for token_id, token in self.tokens.items() if token.user != name}
        return self._changed(replace(self, users=users, tokens=tokens))

    def with_role(self, name: str, role: Role) -> "AuthTable":
        """Returns the table with the role `name` defined as `role`, whether it existed or not.

        Raises: `InvalidRequest` for an invalid name or grant, and for the name of a built-in role.
        """
        check_name("role", name)
        _refuse_builtin(name)
        role.check(existing=self.roles.get(name))
        return self._changed(replace(self, roles=self.roles | {name: role}))

    def without_role(self, name: str) -> "AuthTable":
        """Returns the table without this role, which is also taken from every user who has it.

        Raises: `InvalidRequest` for a built-in role.
        """
        _refuse_builtin(name)
        users = self.users | {
            user_name: replace(user, roles=tuple(role for role in user.roles if role != name))
            for user_name, user in self.users.items()
            if name in user.roles
        }
        roles = {other: role for other, role in self.roles.items() if other != name}
        return self._changed(replace(self, users=users, roles=roles))

    def with_token(self, token_id: str, token: Token) -> "AuthTable":
        """Returns the table with a new token, and without the tokens that had expired when it was made.

        Raises: `InvalidRequest` for an invalid description; `PreconditionFailed` if its user does not exist, or another
        token has the id.
        """
        self.user(token.user)
        _check_text("description", token.description)
        if self.tokens.get(token_id, token) != token:
            raise PreconditionFailed("another token has the same random id: try again")
        unexpired = {other: kept for other, kept in self.tokens.items() if kept.expires_ms > token.created_ms}
        return self._changed(replace(self, tokens=unexpired | {token_id: token}))

    def without_token(self, token_id: str) -> "AuthTable":
        """Returns the table without this token, or `self` if there is no such token."""
        tokens = {other: token for other, token in self.tokens.items() if other != token_id}
        return self._changed(replace(self, tokens=tokens))

    def _changed(self, new: "AuthTable") -> "AuthTable":
        """Validates the changed table `new` and returns it, or returns `self` if nothing has changed.

        Raises: `PreconditionFailed` if `new` would lock out all administrators, or is too large.
        """
        if new == self:
            return self
        if new.enabled and not new.administrators():
            raise PreconditionFailed(
                "no administrator with a password or certificate would be left: first give another user the role admin"
            )
        if len(new.encode()) > TABLE_BYTES_MAX:
            raise PreconditionFailed(
                f"users, roles and tokens are limited to {TABLE_BYTES_MAX >> 20} MiB in total: "
                "delete some that are unused"
            )
        return new


def _refuse_builtin(name: str) -> None:
    """Raises `InvalidRequest` if `name` is that of a built-in role, which cannot be changed or deleted."""
    if name in BUILTIN_ROLES:
        raise InvalidRequest(f"the role {name} is built in, and cannot be changed: create a role of your own")


def _check_text(field_name: str, text: str) -> None:
    """Raises `InvalidRequest` unless `text`, the value of the request's field `field_name`, is one short line."""
    if len(text) > TEXT_LENGTH_MAX or not text.isprintable():
        raise InvalidRequest(
            f"the {field_name.replace('_', ' ')} must consist of at most {TEXT_LENGTH_MAX} printable characters",
            metadata={"field": field_name},
        )


_TABLE = JsonFormat("the table of users", AuthTable)
