"""Loads TLS certificates, reloads them when their files change, and tracks their expiry.

The files are checked before each handshake, so rotating a certificate needs no restart. If the new
files are invalid, the node keeps using the old certificate and logs a warning.
"""

import logging
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm

from raftsql.util.shortages import is_shortage

log = logging.getLogger("raftsql.auth")


class CertificateFileError(OSError):
    """A certificate, key or CA file is unreadable or invalid."""


_Stamp = tuple[tuple[int, int, int], ...]

HTTP1: Final = "http/1.1"
HTTP2: Final = "h2"
"""ALPN protocol names."""


class Validity(NamedTuple):
    """The period in which a certificate is valid."""

    start: datetime
    end: datetime

    @classmethod
    def of(cls, certificate: x509.Certificate) -> Validity:
        return cls(certificate.not_valid_before_utc, certificate.not_valid_after_utc)


class CertificateExpiry(NamedTuple):
    """The validity of a certificate if it is known, and of its CAs in the order of their expiry."""

    certificate: Validity | None
    authorities: list[Validity]


class Certificates:
    """A certificate, its private key, and the certificate authority that verifies the remote end of
    a connection."""

    def __init__(
        self,
        certificate: Path,
        key: Path,
        authority: Path | None = None,
        protocol: str = HTTP2,
        *,
        host: str | None = None,
    ) -> None:
        """Load the certificate, key and CA files.

        If `authority` is None, clients need no certificate, and servers are verified against the
        system's trust store. If `host` is given, the certificate must be valid for that host.
        Raises CertificateFileError if a file is unreadable or invalid.
        """
        self._certificate = certificate
        self._key = key
        self._authority = authority
        self._protocol = protocol
        self._host = host
        self._stamp = self._current_stamp()
        self._server, self._client, self._credentials, self.expiry = self._read()
        self._last_tried: _Stamp | None = None
        """The file metadata at the last attempt to reload. Invalid files are not loaded again until
        they change."""
        self._last_error = ""
        for warning in self._warnings():  # They may keep the node from ever joining a cluster.
            log.warning("%s", warning)

    def server_context(self) -> ssl.SSLContext:
        """Return the context for incoming connections.

        The context requires a client certificate if a certificate authority is configured.
        """
        self.refresh()
        return self._server

    def client_context(self) -> ssl.SSLContext:
        self.refresh()
        return self._client

    def channel_credentials(self) -> grpc.ChannelCredentials:
        """Return the TLS credentials for an outgoing gRPC channel."""
        self.refresh()
        return self._credentials

    def refresh(self) -> bool:
        """Reload the files if they have changed, and return whether a new certificate is in use."""
        try:
            stamp = self._current_stamp()
            if stamp in (self._stamp, self._last_tried):
                return False
            self._last_tried = stamp
            self._server, self._client, self._credentials, self.expiry = self._read()
        except CertificateFileError as error:
            if error.__cause__ is not None and is_shortage(error.__cause__):
                self._last_tried = None  # The files may be valid.
            if str(error) != self._last_error:
                log.warning("cannot reload the TLS certificate, keeping the current one: %s", error)
            self._last_error = str(error)
            return False
        self._stamp = stamp
        self._last_error = ""
        log.info("reloaded the TLS certificate from %s", self._certificate)
        return True

    def problems(self) -> list[str]:
        """Describe what has expired or soon will, according to the current files."""
        self.refresh()
        return self._warnings()

    def _warnings(self) -> list[str]:
        now = datetime.now(UTC)
        warnings = []
        if text := expiry_warning(self.expiry.certificate, now):
            warnings.append(f"the certificate in {self._certificate} {text}. Renew it ({_GUIDE})")
        texts = (expiry_warning(authority, now) for authority in self.expiry.authorities)
        if text := next(filter(None, texts), ""):
            path = self._authority or self._certificate
            warnings.append(f"the CA certificate in {path} {text}. Replace the CA ({_GUIDE})")
        return warnings

    def _current_stamp(self) -> _Stamp:
        paths = (self._certificate, self._key, self._authority)
        return tuple(_stamp_of(path) for path in paths if path is not None)

    def _read(
        self,
    ) -> tuple[ssl.SSLContext, ssl.SSLContext, grpc.ChannelCredentials, CertificateExpiry]:
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for context in (server, client):
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.set_alpn_protocols([self._protocol])
            _load_certificate(context, self._certificate, self._key)
        if self._authority is None:
            client.load_default_certs()
        else:
            server.verify_mode = ssl.CERT_REQUIRED
            for context in (server, client):
                _load_authority(context, self._authority)
        if self._host is not None and _is_wrong_host(server, client, self._host):
            raise CertificateFileError(
                f"the certificate in {self._certificate} is not valid for {self._host}, which is"
                f" this node's advertised host. It is valid for {_hosts_in(self._certificate)}."
                f" Install the output of `raftsql cert create-node {self._host}`, or set"
                " --advertise to a host that the certificate lists"
            )
        authority = None if self._authority is None else _of_file(self._authority, Path.read_bytes)
        key = _of_file(self._key, Path.read_bytes)
        chain = _of_file(self._certificate, Path.read_bytes)
        expiry = CertificateExpiry(
            validity_of(chain), _authority_validities(chain, authority or b"")
        )
        return server, client, grpc.ssl_channel_credentials(authority, key, chain), expiry


def _load_certificate(context: ssl.SSLContext, certificate: Path, key: Path) -> None:
    try:
        context.load_cert_chain(certificate, key, password=lambda: b"")
    except (ssl.SSLError, ValueError) as error:
        raise CertificateFileError(
            f"invalid certificate or key in {certificate} and {key}: {error}"
        ) from error
    except OSError as error:
        raise CertificateFileError(f"{certificate}, {key}: {error.strerror}") from error


def _load_authority(context: ssl.SSLContext, path: Path) -> None:
    content = _of_file(path, Path.read_bytes)
    try:
        context.load_verify_locations(cadata=content.decode("ascii"))
    except (ssl.SSLError, ValueError) as error:
        raise CertificateFileError(f"invalid CA certificate in {path}: {error}") from error


_HOST_MISMATCH_CODES: Final = (62, 64)
"""OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH."""


def _is_wrong_host(server: ssl.SSLContext, client: ssl.SSLContext, host: str) -> bool:
    """Return whether `client` would reject the certificate of `server` because it lacks `host`.

    A handshake in memory applies the same matching rules as a real connection.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    connecting = client.wrap_bio(to_client, to_server, server_hostname=host)
    accepting = server.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (connecting, accepting, connecting):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLCertVerificationError as error:
        return error.verify_code in _HOST_MISMATCH_CODES
    return False


def _hosts_in(path: Path) -> str:
    """Return the host names and IP addresses that a certificate lists, for an error message."""
    extensions = x509.load_pem_x509_certificate(_of_file(path, Path.read_bytes)).extensions
    try:
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return "no host, because it has no subjectAltName"
    return ", ".join(str(name.value) for name in names)


def _of_file[T](path: Path, read: Callable[[Path], T]) -> T:
    try:
        return read(path)
    except OSError as error:
        raise CertificateFileError(f"{path}: {error.strerror}") from error


def _stamp_of(path: Path) -> tuple[int, int, int]:
    stat = _of_file(path, Path.stat)
    return (stat.st_mtime_ns, stat.st_ino, stat.st_size)


WARNING_DAYS: Final = 30
"""The number of days before its expiry from which a certificate is reported as a problem."""

WARNING_FRACTION: Final = 0.25
"""The maximum fraction of a certificate's lifetime during which its expiry is reported. Tools
usually renew a certificate with a third left."""

_GUIDE: Final = "docs/operations/certificates.md"


def validity_of(content: bytes) -> Validity | None:
    """Return the validity of the first certificate in a PEM file, or None."""
    try:
        return Validity.of(x509.load_pem_x509_certificate(content))
    except ValueError:
        return None


def _authority_validities(chain: bytes, trusted: bytes) -> list[Validity]:
    """Return the validities of the CAs that the first certificate of `chain` depends on.

    The other trusted CAs matter only when all of them expire, because a bundle may contain CAs that
    nobody uses any longer.
    """
    own, authorities = _parse(chain), _parse(trusted)
    last = sorted(authorities, key=lambda ca: ca.not_valid_after_utc)[-1:]
    path = own[:1]
    for certificate in path:
        issuers = [ca for ca in own + authorities if ca not in path and _issued(ca, certificate)]
        if issuers and certificate.issuer != certificate.subject:
            path.append(max(issuers, key=lambda ca: ca.not_valid_after_utc))
    return sorted(map(Validity.of, last + path[1:]), key=lambda validity: validity.end)


def _parse(content: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        return []


def _issued(authority: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
        return False
    return True


def expiry_warning(validity: Validity | None, now: datetime) -> str:
    """Return a warning if the certificate has expired or soon will, or an empty string."""
    if validity is None:
        return ""
    start, until = validity
    if until - now >= min(timedelta(days=WARNING_DAYS), WARNING_FRACTION * (until - start)):
        return ""
    if until <= now:
        return f"expired on {until:%Y-%m-%d %H:%M} UTC: clients that verify it cannot connect"
    return f"expires on {until:%Y-%m-%d %H:%M} UTC"
