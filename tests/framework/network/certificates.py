"""Certificates for tests: an authority, and what it signs. They pass the strict checks that are the default since Python 3.13."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftcache.server.system.dev_ca import _key_usage

SERVER_AND_CLIENT = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)
"""The extended key usages of a node's certificate, which many authorities give to clients too."""


@dataclass(frozen=True)
class Certificate:
    """A certificate and its key, both PEM."""

    chain: bytes
    key: bytes

    def write(self, stem: Path) -> tuple[str, str]:
        """Writes the files `STEM.crt` and `STEM.key`, and returns their paths."""
        stem.with_suffix(".crt").write_bytes(self.chain)
        stem.with_suffix(".key").write_bytes(self.key)
        return str(stem.with_suffix(".crt")), str(stem.with_suffix(".key"))


class Authority:
    """A certificate authority with a fresh key, for one test. With a `parent` it is an intermediate one."""

    def __init__(self, name: str = "test authority", parent: "Authority | None" = None) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        signer = parent or self
        certificate = (
            signer._builder(self._name, self._key.public_key())
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_key_usage(authority=True), critical=True)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(self._key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer._key.public_key()), critical=False)
        )
        self.chain = certificate.sign(signer._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        self._intermediate = self.chain if parent else b""

    def issue(
        self, name: str, *, usages: Sequence[x509.ObjectIdentifier] = (), more_names: Sequence[x509.GeneralName] = ()
    ) -> Certificate:
        """Returns a certificate for `name`, the loopback address and `more_names`. Without extended key `usages` it is
        valid for both ends of a client's connection, and not for the peer port.
        """
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        names = x509.SubjectAlternativeName([x509.DNSName(name), x509.IPAddress(ip_address("127.0.0.1")), *more_names])
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        certificate = (
            self._builder(subject, key.public_key())
            .add_extension(names, critical=False)
            .add_extension(issuer, critical=False)
        )
        if usages:
            certificate = certificate.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        return Certificate(
            certificate.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM) + self._intermediate,
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            ),
        )

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=1))
            .not_valid_after(now + timedelta(days=1))
        )
