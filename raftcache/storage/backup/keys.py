"""The keys that encrypt and authenticate backups.

A *backup key* is an X25519 identity of age (https://age-encryption.org/v1), and a *key file* is an identity file of
age, with one key on each line. The first key encrypts new backups. The others remain from rotations, to read older ones.

Anybody who knows the public half of a key can write a valid age file. So a backup is also authenticated with an HMAC,
whose key is derived from the secret half. The writer therefore holds the secret key. A separate signing key would hide
little from it: the scheduler reads each backup back, and may read the whole cluster.

No message quotes a line of a key file.
"""

import hmac
import os
import stat
from hashlib import sha256
from pathlib import Path
from tempfile import NamedTemporaryFile

import pyrage
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from raftcache.errors import ConfigError, Corruption
from raftcache.formats.text import decode_text, read_text
from raftcache.storage.fs.disk import OsDisk

KEY_FILE_BYTES_MAX = 1 << 20
"""The largest key file. It has room for thousands of rotations."""
_HMAC_PURPOSE = b"raftcache backup manifest v1"


class BackupKey:
    """One backup key. Its `id` is no secret, and names the key in backups and messages."""

    def __init__(self, secret: str) -> None:
        self._identity = pyrage.x25519.Identity.from_str(secret)
        self.id = sha256(str(self._identity.to_public()).encode()).hexdigest()[:16]
        self._hmac_key = HKDF(SHA256(), length=32, salt=None, info=_HMAC_PURPOSE).derive(secret.upper().encode())

    def encrypt(self, data: bytes) -> bytes:
        """Returns `data` as an age file."""
        return bytes(pyrage.encrypt(data, [self._identity.to_public()]))

    def decrypt(self, data: bytes, *, path: str) -> bytes:
        """Returns the content of an age file. `path` is only used in errors. Raises: `Corruption`."""
        try:
            return bytes(pyrage.decrypt(data, [self._identity]))
        except pyrage.DecryptError as error:
            raise Corruption(f"{path} cannot be decrypted: {error}") from error

    def hmac_of(self, data: bytes) -> bytes:
        """Returns the HMAC-SHA-256 of `data`, which only a holder of the secret key can compute."""
        return hmac.digest(self._hmac_key, data, "sha256")


class BackupKeyFile:
    """A key file. The constructor and `load` raise `ConfigError` if it is unreadable or malformed, or has no key."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._data = self._read()
        self._keys = self._parse(self._data)

    def load(self) -> dict[str, BackupKey]:
        """Returns the keys by id, in the file's order. A regular file is read again, so that a running scheduler
        follows a rotation. A pipe can be read only once.
        """
        if os.path.isfile(self._path) and (data := self._read()) != self._data:
            self._keys, self._data = self._parse(data), data
        return self._keys

    def _read(self) -> bytes:
        try:
            with self._path.open("rb") as file:
                return file.read(KEY_FILE_BYTES_MAX + 1)
        except OSError as error:
            raise ConfigError(f"the key file {self._path} cannot be read: {error.strerror}") from error

    def _parse(self, data: bytes) -> dict[str, BackupKey]:
        advice = "create a key file with `raftcache backup keygen FILE`"
        if len(data) > KEY_FILE_BYTES_MAX:
            raise ConfigError(f"{self._path} is too large for a key file; {advice}")
        keys = []
        for number, line in enumerate(map(str.strip, decode_text(data, str(self._path)).splitlines()), 1):
            if line and not line.startswith("#"):
                try:
                    keys.append(BackupKey(line))
                except pyrage.IdentityError:
                    found = "only a public key" if line.startswith("age1") else "not a key (AGE-SECRET-KEY-1...)"
                    raise ConfigError(f"line {number} of {self._path} is {found}; {advice}") from None
        if not keys:
            raise ConfigError(f"{self._path} has no key; {advice}")
        return {key.id: key for key in keys}


def new_key(created: str) -> tuple[str, str]:
    """Returns the id of a new key, and its lines for a key file. `created` is the current time, for a comment."""
    secret = str(pyrage.x25519.Identity.generate())
    key_id = BackupKey(secret).id
    return key_id, f"# Backup key {key_id}, created {created}\n{secret}\n"


def generate_key(path: Path, *, rotate: bool, created: str) -> list[str]:
    """Writes a `new_key` into a key file, atomically and durably, and returns the ids of the file's keys, the new one first.

    A new file is private to its owner. With `rotate`, the file must exist, and keeps its keys, its owner and its mode.

    Raises: `FileExistsError` if the file exists and `rotate` is false; `ConfigError`; `OSError`.
    """
    older = list(BackupKeyFile(path).load()) if rotate else []
    path = path.resolve()
    key_id, lines = new_key(created)
    with NamedTemporaryFile(dir=path.parent, prefix=f"{path.name}.", delete=False) as draft:
        try:
            draft.write(lines.encode())
            if rotate:
                draft.write(read_text(path).encode())
                status = path.stat()
                os.fchown(draft.fileno(), status.st_uid, status.st_gid)
                os.fchmod(draft.fileno(), stat.S_IMODE(status.st_mode))
            draft.flush()
            os.fsync(draft.fileno())
            if not rotate:
                path.touch(mode=0o600, exist_ok=False)
            os.replace(draft.name, path)
        finally:
            Path(draft.name).unlink(missing_ok=True)
    OsDisk().fsync_directory(os.fspath(path.parent))
    return [key_id, *older]
