"""The two secrets that sign in as an administrator at one node, whatever the cluster's users and roles say.

    DATA/admin.token               new at each start; the way in on the node's own machine, and after a lost password
    auth.bootstrap_token_file      the operator's; for `raftcache init` from another machine

A node keeps only their hashes in memory.
"""

import os
from contextlib import suppress
from pathlib import Path

from raftcache.auth.hashing import NODE_TOKEN_ID, SECRET_BYTES_MAX, new_token, token_digest
from raftcache.errors import ConfigError
from raftcache.formats.text import read_text
from raftcache.storage.data_directory import ADMIN_TOKEN

DIGEST_VARIABLE = "RAFTCACHE_ADMIN_TOKEN_DIGEST"
"""The environment variable in which a supervisor gives its nodes the hash of the host's admin token. They all accept
that one token, because any of them may get a connection to a shared port.
"""
BOOTSTRAP_TOKEN_BYTES_MIN = 32
"""The minimum length of a bootstrap token. Guesses are not rate-limited, so a token needs 128 bits, which are 32
hexadecimal digits.
"""


def write_admin_token(data_dir: str) -> str:
    """Writes a new private `admin.token`, and returns its hash. Raises: `OSError`, which leaves no partial file."""
    path, token = f"{data_dir}/{ADMIN_TOKEN}", new_token(NODE_TOKEN_ID)
    # A new file, because somebody may have the old one open, or have widened its mode. This also frees its block.
    with suppress(FileNotFoundError):
        os.unlink(path)
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(token + b"\n")
    except OSError:
        with suppress(OSError):
            os.unlink(path)
        raise
    return token_digest(token)


def read_bootstrap_token(path: str) -> str:
    """Reads the token from the file `path`, strips the white space around it, and returns its hash.

    Raises: `ConfigError` if the file cannot be read, or does not hold one word of enough ASCII characters.
    """
    try:
        token = read_text(Path(path)).strip().encode()
    except OSError as error:
        problem = f"cannot be read: {error.strerror}"
    else:
        if BOOTSTRAP_TOKEN_BYTES_MIN <= len(token) <= SECRET_BYTES_MAX and all(0x20 < byte < 0x7F for byte in token):
            return token_digest(token)
        problem = f"must contain a single word of {BOOTSTRAP_TOKEN_BYTES_MIN} to {SECRET_BYTES_MAX} ASCII characters"
    raise ConfigError(
        f"auth.bootstrap_token_file: {path} {problem}; `openssl rand -hex 32` prints a good token",
        metadata={"path": "auth.bootstrap_token_file"},
    )
