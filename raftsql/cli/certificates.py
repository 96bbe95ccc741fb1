"""Certificates for `raftsql up --tls`, which are valid only for this machine."""

from __future__ import annotations

import tempfile
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftsql.net.tls import valid_until

LIFETIME: Final = timedelta(days=365)

RENEW_BEFORE: Final = timedelta(days=30)
"""Certificates that expire within this time are replaced at the next start."""

_BACKDATE: Final = timedelta(days=1)
"""Time by which new certificates are backdated, in case the system clock is set back."""

_LOCAL_NAMES: Final = (
    x509.DNSName("localhost"),
    x509.IPAddress(ip_address("127.0.0.1")),
    x509.IPAddress(ip_address("::1")),
)


class KeyPair(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    def write_certificate(self, path: Path) -> None:
        path.write_bytes(self.certificate.public_bytes(Encoding.PEM))

    def write_key(self, path: Path) -> None:
        """Write the key to a new file that only its owner can read."""
        path.touch(mode=0o600, exist_ok=False)
        path.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def create_authority(name: str, expires: datetime) -> KeyPair:
    """Return a new self-signed certificate authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = (
        _builder(name, key, expires)
        .issuer_name(_common_name(name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(is_authority=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return KeyPair(certificate, key)


def issue_for_localhost(authority: KeyPair, name: str, expires: datetime) -> KeyPair:
    """Return a new certificate for servers and clients on the loopback addresses."""
    key = ec.generate_private_key(ec.SECP256R1())
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    certificate = (
        _builder(name, key, expires)
        .issuer_name(authority.certificate.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(is_authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName(_LOCAL_NAMES), critical=False)
        .add_extension(signer, critical=False)
        .sign(authority.key, hashes.SHA256())
    )
    return KeyPair(certificate, key)


def _builder(
    name: str, key: ec.EllipticCurvePrivateKey, expires: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_common_name(name))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(datetime.now(UTC), expires) - _BACKDATE)
        .not_valid_after(expires)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


class DevelopmentCertificates(NamedTuple):
    """The paths of the node certificate, its private key and the CA certificate."""

    certificate: Path
    key: Path
    authority: Path

    def flags(self) -> list[str]:
        certificate, key, authority = self
        return [f"--tls-cert={certificate}", f"--tls-key={key}", f"--tls-ca={authority}"]


def certificates_in(directory: Path) -> DevelopmentCertificates:
    """Return the certificate paths in `directory`, replacing missing or expiring certificates."""
    files = DevelopmentCertificates(
        directory / "node.crt", directory / "node.key", directory / "ca.crt"
    )
    if files.key.exists() and _is_current(files.certificate) and _is_current(files.authority):
        return files
    expires = datetime.now(UTC) + LIFETIME
    authority = create_authority("raftsql up CA", expires)
    node = issue_for_localhost(authority, "raftsql up", expires)
    directory.mkdir(parents=True, exist_ok=True)
    directory.chmod(0o700)
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        node.write_certificate(Path(scratch, files.certificate.name))
        node.write_key(Path(scratch, files.key.name))
        authority.write_certificate(Path(scratch, files.authority.name))
        # Write the CA certificate last. If this is interrupted, the next start recreates all files.
        files.authority.unlink(missing_ok=True)
        for path in files:
            Path(scratch, path.name).replace(path)
    return files


def _is_current(certificate: Path) -> bool:
    expires = valid_until(certificate.read_bytes()) if certificate.exists() else None
    return expires is not None and expires > datetime.now(UTC) + RENEW_BEFORE
