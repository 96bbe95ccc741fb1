"""Creates the X.509 certificates for `raftsql cert` and `raftsql up --tls`."""

import tempfile
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftsql.auth.tls import validity_of

LIFETIME: Final = timedelta(days=365)
"""Validity of the certificates of `raftsql up`."""

RENEW_BEFORE: Final = timedelta(days=30)
"""`raftsql up` replaces certificates that expire within this time."""

_BACKDATE: Final = timedelta(days=1)
"""Time by which new certificates are backdated, in case the system clock is set back."""

LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")


class KeyPair(NamedTuple):
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    def write_certificate(self, path: Path) -> None:
        write_certificate(self.certificate, path)

    def write_key(self, path: Path) -> None:
        """Write the key to a new file that only its owner can read."""
        path.touch(mode=0o600, exist_ok=False)
        path.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def write_certificate(certificate: x509.Certificate, path: Path) -> None:
    path.write_bytes(certificate.public_bytes(Encoding.PEM))


def create_authority(name: str, expires: datetime) -> KeyPair:
    """Return a new self-signed certificate authority."""
    key = ec.generate_private_key(ec.SECP256R1())
    certificate = (
        _builder(name, key.public_key(), expires)
        .issuer_name(_common_name(name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(is_authority=True), critical=True)
        .sign(key, hashes.SHA256())
    )
    return KeyPair(certificate, key)


def issue(authority: KeyPair, hosts: Iterable[str], expires: datetime) -> KeyPair:
    """Return a new key, and a certificate for the IP addresses and host names in `hosts`."""
    key = ec.generate_private_key(ec.SECP256R1())
    names = x509.SubjectAlternativeName(map(_general_name, hosts))
    return KeyPair(_sign(authority, key.public_key(), names, expires), key)


def renew(authority: KeyPair, current: x509.Certificate, expires: datetime) -> x509.Certificate:
    """Return a new certificate with the key and names of `current`."""
    names = current.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return _sign(authority, current.public_key(), names, expires)


def _sign(
    authority: KeyPair,
    key: CertificatePublicKeyTypes,
    names: x509.SubjectAlternativeName,
    expires: datetime,
) -> x509.Certificate:
    # Nodes connect to each other, so each node is both a server and a client.
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    signer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.key.public_key())
    return (
        _builder("raftsql node", key, expires)
        .issuer_name(authority.certificate.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(is_authority=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(names, critical=False)
        .add_extension(signer, critical=False)
        .sign(authority.key, hashes.SHA256())
    )


def _builder(
    name: str, key: CertificatePublicKeyTypes, expires: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(_common_name(name))
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(datetime.now(UTC), expires) - _BACKDATE)
        .not_valid_after(expires)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)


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
    node = issue(authority, LOCAL_HOSTS, expires)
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
    validity = validity_of(certificate.read_bytes()) if certificate.exists() else None
    return validity is not None and validity.end > datetime.now(UTC) + RENEW_BEFORE
