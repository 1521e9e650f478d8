"""The `manifest.json` of an encrypted backup: an *envelope* with the encrypted manifest and an HMAC.

    key ──HMAC──► envelope: the backup's name, and its manifest ──SHA-256──► each encrypted file

So one HMAC covers every byte of a backup, and nothing is decrypted or decompressed before it is authenticated. An
unfinished backup has an envelope too, so a resumed save never vouches for a file that somebody else has put there.
"""

import hmac
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Annotated

import msgspec

from raftcache.errors import Corruption
from raftcache.storage.backup.keys import BackupKey
from raftcache.storage.backup.manifest import BackupManifest, UnixMs, convert_fields, decode_fields, encode_fields


@dataclass(slots=True, frozen=True, kw_only=True)
class ManifestEnvelope:
    """An encrypted manifest, with what can be read without the key. No field is authentic until `open` has returned."""

    key_id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\Z")]
    started_ms: UnixMs
    name: str
    """The name under which the backup was saved. It keeps one backup from passing for another."""
    encrypted_manifest: bytes
    hmac: bytes = b""

    @staticmethod
    def of(manifest: BackupManifest, key: BackupKey, *, name: str) -> "ManifestEnvelope":
        """Encrypts and authenticates the manifest of the backup `name`."""
        envelope = ManifestEnvelope(
            key_id=key.id, started_ms=manifest.started_ms, name=name, encrypted_manifest=key.encrypt(manifest.encode())
        )
        return replace(envelope, hmac=envelope._expected_hmac(key))

    def encode(self) -> bytes:
        """Returns the content of `manifest.json`. Its checksum tells damage from a wrong key."""
        return encode_fields(msgspec.to_builtins(self))

    def open(self, key: BackupKey, *, name: str, path: str) -> BackupManifest:
        """Returns the manifest, if a holder of `key` has saved it as that of the backup `name`.

        Raises: `Corruption`, `UnsupportedVersion`.
        """
        if not hmac.compare_digest(self.hmac, self._expected_hmac(key)):
            raise Corruption(f"{path} fails authentication: it was changed or forged without the key {key.id}")
        if self.name != name:
            raise Corruption(f"{path} belongs to the backup {self.name}, and is valid only in a folder of that name")
        return BackupManifest.decode(key.decrypt(self.encrypted_manifest, path=path), path=path)

    def _expected_hmac(self, key: BackupKey) -> bytes:
        # Only the name can contain a space, so it comes last.
        text = f"{self.key_id} {self.started_ms} {sha256(self.encrypted_manifest).hexdigest()} {self.name}"
        return key.hmac_of(text.encode(errors="surrogatepass"))


def decode_manifest_file(data: bytes, *, path: str) -> BackupManifest | ManifestEnvelope:
    """Parses the `manifest.json` of a plain or an encrypted backup. Raises: `Corruption`, `UnsupportedVersion`."""
    fields = decode_fields(data, path=path)
    if fields.get("key_id"):
        return convert_fields(fields, ManifestEnvelope, path=path)
    return BackupManifest.from_fields(fields, path=path)
