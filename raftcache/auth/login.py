"""`Login`: the credentials that a client has given, and what its node has concluded from them."""

from base64 import b64decode

from raftcache.auth.hashing import token_digest, token_id_of
from raftcache.auth.permissions import Permissions


class Login:
    """The credentials that one client has presented on one connection, together with the cached result of checking them.

    A protocol server creates one when a client connects or presents other credentials, keeps it, and passes it to the
    `Authorizer` with each request. The credentials never change. The authorizer checks them again whenever users or
    roles have changed, so a `Login` holds no right that was revoked.
    """

    def __init__(
        self,
        address: str,
        *,
        user: str = "",
        secret: bytes = b"",
        certificate_names: tuple[str, ...] = (),
        nopass: bool = False,
    ) -> None:
        self.address = address
        """The client's socket address as `host:port`, for the audit log and for slowing down guessing."""
        self.user = user
        """The name of the user that the client claims to be, or "" if it gave only a token or nothing."""
        self.secret = secret
        """The password or token that the client gave, or no bytes."""
        self.secret_digest: str = token_digest(secret) if secret else ""
        """The `token_digest` of `secret`, or "" if there is no secret. It is kept because it is checked again whenever
        the users change.
        """
        self.token_id: str = token_id_of(secret)
        """The public id inside `secret`, or "" if that does not have the form of a token."""
        self.certificate_names = certificate_names
        """The names in the client's verified certificate. They count only if the client gave no user and no secret."""
        self.nopass = nopass
        """Whether any password will do while access control is off and `user` does not exist. Redis treats its user
        `default` so, if a client names it.
        """

        # Only the `Authorizer` reads and writes the following fields.
        self.generation = -1
        """The `Authorizer.generation` for which `permissions`, `refusal` and `unverified` were computed."""
        self.permissions: Permissions | None = None
        """What the client may do, or None if it is not signed in."""
        self.refusal = ""
        """The error message that tells the client why it is not signed in."""
        self.unverified = False
        """Whether the password has yet to be checked, which takes a while."""
        self.matched_hash = ""
        """The stored password hash that the password is known to match, or ""."""
        self.rejected_hashes: tuple[str, ...] | None = None
        """The stored password hashes that the password is known not to match, or None if no check has failed."""
        self.password_removed = False
        """Whether the client's password was valid earlier, but is no longer one of the user's passwords."""
        self.audited = ""
        """The sign-in result that was last written to the audit log. It keeps the same result from being logged again.
        """

    def __repr__(self) -> str:
        """Returns a description without the secret."""
        return f"Login({self.address!r}, user={self.user!r})"


def login_from_header(address: str, authorization: bytes, certificate_names: tuple[str, ...] = ()) -> Login:
    """Returns the `Login` of a gRPC or HTTP client from the value of its `authorization` header, which may be empty.

    The value is `Bearer TOKEN` (RFC 6750), or `Basic` with `user:password` in base64 (RFC 7617). Anything else gives a
    login that cannot sign in, not even by its certificate.
    """
    if not authorization:
        return Login(address, certificate_names=certificate_names)
    scheme, _, value = authorization.partition(b" ")
    if scheme.lower() == b"bearer" and value.strip():
        return Login(address, secret=value.strip())
    if scheme.lower() == b"basic":
        try:
            user, _, password = b64decode(value.strip(), validate=True).partition(b":")
        except ValueError:
            user, password = b"", b""
        # Without a colon, what looks like a name may be a password. It must not reach the audit log.
        if password:
            return Login(address, user=user.decode("utf-8", "replace"), secret=password)
    return Login(address, secret=b"\0")
