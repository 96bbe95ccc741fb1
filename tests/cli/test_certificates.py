"""The development certificates that `raftsql up --tls` generates."""

import ssl
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from raftsql.cli import certificates
from raftsql.cli.certificates import certificates_in


def test_reuses_existing_certificates(tmp_path: Path) -> None:
    files = certificates_in(tmp_path / "certificates")
    original = [path.read_bytes() for path in files]
    assert [path.read_bytes() for path in certificates_in(tmp_path / "certificates")] == original
    ssl.create_default_context(cafile=files.authority).load_cert_chain(files.certificate, files.key)


def test_keeps_node_key_private_and_discards_ca_key(tmp_path: Path) -> None:
    files = certificates_in(tmp_path / "certificates")
    assert sorted(path.name for path in files.key.parent.iterdir()) == [
        "ca.crt", "node.crt", "node.key",
    ]  # fmt: skip
    assert files.key.parent.stat().st_mode & 0o077 == 0
    assert files.key.stat().st_mode & 0o077 == 0


def test_renews_all_files_before_expiry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    files = certificates_in(tmp_path)
    original = [path.read_bytes() for path in files]
    monkeypatch.setattr(certificates, "RENEW_BEFORE", timedelta(days=400))
    renewed = [path.read_bytes() for path in certificates_in(tmp_path)]
    assert all(old != new for old, new in zip(original, renewed, strict=True))


def test_replaces_unreadable_certificate(tmp_path: Path) -> None:
    certificates_in(tmp_path).certificate.write_text("garbage")
    files = certificates_in(tmp_path)
    ssl.create_default_context().load_cert_chain(files.certificate, files.key)


@pytest.mark.parametrize("host", ["localhost", "127.0.0.1", "::1"])
def test_certificate_passes_strict_verification(tmp_path: Path, host: str) -> None:
    """A generated certificate passes strict X.509 verification.

    Python enables strict X.509 verification by default.
    """
    files = certificates_in(tmp_path)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(files.certificate, files.key)
    client = ssl.create_default_context(cafile=files.authority)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    connecting = client.wrap_bio(to_client, to_server, server_hostname=host)
    for side in (connecting, server.wrap_bio(to_server, to_client, server_side=True)):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    connecting.do_handshake()


def test_key_matches_certificate_after_interrupted_renewal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificates_in(tmp_path)
    replace = Path.replace
    for steps in (1, 2):
        remaining = iter(range(steps))

        def interrupted_replace(
            path: Path, target: Path, remaining: Iterator[int] = remaining
        ) -> Path:
            if next(remaining, None) is None:
                raise KeyboardInterrupt
            return replace(path, target)

        with monkeypatch.context() as renewing:
            renewing.setattr(certificates, "RENEW_BEFORE", timedelta(days=400))
            renewing.setattr(Path, "replace", interrupted_replace)
            with pytest.raises(KeyboardInterrupt):
                certificates_in(tmp_path)
        files = certificates_in(tmp_path)
        ssl.create_default_context(cafile=files.authority).load_cert_chain(
            files.certificate, files.key
        )
