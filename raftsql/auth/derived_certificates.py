"""Certificates that nodes derive from the cluster secret, for clusters without configured TLS.

Nodes must authenticate each other without sending a credential that an impostor could reuse.
Mutual TLS does exactly that, so nodes use it even if the operator has no certificates. Every node
derives the same certificate authority from the secret, and issues itself a certificate at startup.
Only a holder of the secret can present a certificate that the other nodes accept.
"""

import hashlib
import ssl
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from raftsql.auth.secret import ClusterSecret
from raftsql.auth.tls import HTTP2

NODE_NAME: Final = "node.raftsql.invalid"
"""The host name in every derived certificate. The Raft handshake identifies the individual node."""

NOT_BEFORE: Final = datetime(1970, 1, 1, tzinfo=UTC)
NOT_AFTER: Final = datetime(9999, 12, 31, tzinfo=UTC)
"""The expiry date of derived certificates. This special value means that a certificate never
expires (RFC 5280, section 4.1.2.5), so a wrong clock can't split the cluster. To revoke the
certificates, replace the cluster secret."""

_PEM: Final = serialization.Encoding.PEM


class DerivedCertificates:
    """This node's certificate, and the certificate authority for each secret that the node
    accepts."""

    def __init__(self, secret: ClusterSecret) -> None:
        authorities = [_Authority(seed) for seed in secret.authority_seeds()]
        key = ec.generate_private_key(ec.SECP256R1())
        trusted = b"".join(authority.certificate() for authority in authorities)
        certificate = authorities[0].issue(key.public_key())
        private_key = key.private_bytes(
            _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        self._credentials = grpc.ssl_channel_credentials(trusted, private_key, certificate)
        self._server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        with TemporaryDirectory() as directory:  # The ssl module loads keys only from files.
            path = Path(directory, "node.pem")
            path.write_bytes(certificate + private_key)
            for context in (self._server, self._client):
                context.minimum_version = ssl.TLSVersion.TLSv1_3
                context.verify_mode = ssl.CERT_REQUIRED
                context.set_alpn_protocols([HTTP2])
                context.load_cert_chain(path)
                context.load_verify_locations(cadata=trusted.decode())

    def server_context(self) -> ssl.SSLContext:
        return self._server

    def client_context(self) -> ssl.SSLContext:
        return self._client

    def channel_credentials(self) -> grpc.ChannelCredentials:
        return self._credentials


class _Authority:
    """The certificate authority that is derived from one secret."""

    def __init__(self, seed: bytes) -> None:
        # A number of 248 bits is always smaller than the order of the curve.
        self._key = ec.derive_private_key(int.from_bytes(seed[:31]) + 1, ec.SECP256R1())
        public_key = self._key.public_key().public_bytes(
            serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
        )
        # While a secret is being replaced, nodes trust two authorities, whose names must differ.
        self._name = _name(f"raftsql {hashlib.sha256(public_key).hexdigest()[:16]}")

    def certificate(self) -> bytes:
        """Return the authority's self-signed certificate."""
        is_authority = x509.BasicConstraints(ca=True, path_length=0)
        return self._sign(self._name, self._key.public_key(), is_authority)

    def issue(self, key: ec.EllipticCurvePublicKey) -> bytes:
        """Issue a node certificate for `key`, signed by this authority."""
        host_name = x509.SubjectAlternativeName([x509.DNSName(NODE_NAME)])
        return self._sign(_name(NODE_NAME), key, host_name)

    def _sign(
        self, subject: x509.Name, key: ec.EllipticCurvePublicKey, extension: x509.ExtensionType
    ) -> bytes:
        builder = x509.CertificateBuilder(
            issuer_name=self._name,
            subject_name=subject,
            public_key=key,
            serial_number=x509.random_serial_number(),
            not_valid_before=NOT_BEFORE,
            not_valid_after=NOT_AFTER,
        ).add_extension(extension, critical=True)
        return builder.sign(self._key, hashes.SHA256()).public_bytes(_PEM)


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])
