"""Makes, hashes and compares passwords and API tokens.

A person chooses a password, so it may be guessable, and is hashed slowly with Argon2id (RFC 9106). A token has 256
random bits, so one round of SHA-256 protects it as well, and checking it costs a microsecond.
"""

import hashlib
import hmac
import secrets
from typing import Final

from raftcache.errors import InvalidRequest

PASSWORD_BYTES_MIN: Final = 8
"""The fewest bytes that a new password must have (NIST SP 800-63B)."""
SECRET_BYTES_MAX: Final = 1024
"""The most bytes of a password or token. A longer one is refused without being hashed."""
TOKEN_PREFIX: Final = b"rct_"
"""The prefix of every API token. It lets nodes tell tokens from passwords, and secret scanners find tokens."""
LOGIN_DESCRIPTION: Final = "raftcache auth login on "
"""How the description begins of every token that `raftcache auth login` asks for."""
NODE_TOKEN_ID: Final = "node"
"""The id of the token in a node's file `admin.token`. No API token has it."""

ARGON2_MEMORY_KIB: Final = 19 * 1024
"""The memory that hashing one password takes. With two passes and one lane this is OWASP's recommendation, and takes
about 30 ms. A hash records its own parameters, so they can be raised later.
"""


def check_new_password(password: bytes) -> None:
    """Raises `InvalidRequest` if `password` is too short, too long or looks like a token. The error message never
    contains the password.
    """
    if not PASSWORD_BYTES_MIN <= len(password) <= SECRET_BYTES_MAX:
        raise InvalidRequest(
            f"a password must have {PASSWORD_BYTES_MIN} to {SECRET_BYTES_MAX} bytes", metadata={"field": "password"}
        )
    if password.startswith(TOKEN_PREFIX):
        raise InvalidRequest(
            f"a password must not begin with {TOKEN_PREFIX.decode()}, which is the prefix of tokens",
            metadata={"field": "password"},
        )


def hash_password(password: bytes, *, memory_kib: int = ARGON2_MEMORY_KIB) -> str:
    """Returns the Argon2id hash of `password` with a random salt, as a string that includes salt and parameters.

    It blocks for about 30 ms without holding the GIL, so call it in a thread.
    """
    from argon2 import PasswordHasher  # Imported late: most starts of a node or command hash no password.

    return PasswordHasher(time_cost=2, memory_cost=memory_kib, parallelism=1).hash(password)


def matching_hash(password: bytes, hashes: tuple[str, ...]) -> str:
    """Returns the Argon2 hash in `hashes` that matches `password`, or "" if none does. A malformed hash matches
    nothing.

    It blocks for about 30 ms per hash without holding the GIL, so call it in a thread. Raises: `MemoryError`.
    """
    from argon2 import PasswordHasher, exceptions

    for each in hashes:
        try:
            PasswordHasher().verify(each, password)
        except (exceptions.VerificationError, ValueError) as error:
            # The library has no class for this error. It must not be taken for a wrong password.
            if "memory allocation" in str(error).lower():
                raise MemoryError(str(error)) from None
            continue
        return each
    return ""


def password_id(password_hash: str) -> str:
    """Returns a short name for a stored password hash. Because of the hash's salt, it reveals nothing of the password."""
    return hashlib.sha256(password_hash.encode()).hexdigest()[:16]


def new_token(token_id: str = "") -> bytes:
    """Returns a new API token, `rct_<id>_<secret>`. The id is public and names the token; it is random unless given."""
    return TOKEN_PREFIX + f"{token_id or secrets.token_hex(6)}_{secrets.token_hex(32)}".encode()


def token_id_of(token: bytes) -> str:
    """Returns the public id inside the API token `token`, or "" if it does not have the form of a token."""
    if not token.startswith(TOKEN_PREFIX):
        return ""
    token_id, separator, _ = token[len(TOKEN_PREFIX) :].partition(b"_")
    return token_id.decode() if separator and token_id.isalnum() else ""


def token_digest(token: bytes) -> str:
    """Returns the SHA-256 hash of a token in hexadecimal, which is stored in place of the token."""
    return hashlib.sha256(token).hexdigest()


def digests_match(given: str, stored: str) -> bool:
    """Returns whether two results of `token_digest` are equal. The time that it takes does not depend on the answer."""
    return hmac.compare_digest(given.encode(), stored.encode())
