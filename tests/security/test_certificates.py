"""Tests of certificate verification, TLS settings and certificate rotation."""

import ssl
from pathlib import Path
from typing import Any

import pytest

import raftsql
from raftsql.auth.secret import new_secret
from raftsql.auth.tls import CertificateFileError, Certificates
from raftsql.cli.main import main
from raftsql.server.node import load_tls
from raftsql.server.settings import ServeSettings, SettingsError, check, requires_login
from tests.support import nodes
from tests.support.certificates import Authority
from tests.support.nodes import Nodes
from tests.support.nodes import raftsql as run_raftsql
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until


def presented_certificate(port: int) -> bytes:
    """Return the certificate that a server presents, in DER format."""
    return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", port), timeout=10))


def der(path: Path) -> bytes:
    return ssl.PEM_cert_to_DER_cert(path.read_text())


@pytest.mark.slow
@pytest.mark.e2e
def test_rotates_certificate_without_restart(tmp_path: Path) -> None:
    secured = Secured(tmp_path)
    try:
        secured.start().with_users()
        with secured.connect("root") as before:
            old = presented_certificate(secured.port)
            certificate, _ = secured.clients.sign("node1")
            assert presented_certificate(secured.port) == der(certificate) != old
            assert before.execute("SELECT 1").fetchall() == [(1,)]
        certificate.write_text("no certificate")
        assert presented_certificate(secured.port) != old, (
            "an invalid file must not replace the certificate"
        )
        with secured.connect("root") as after:
            assert after.execute("SELECT what FROM secrets").fetchall() == [("hidden",)]
        node = secured.nodes[0]
        wait_until(lambda: "cannot reload the TLS certificate" in node.output(), "the error")
    finally:
        secured.stop()


@pytest.mark.e2e
def test_driver_trusts_only_configured_ca(secured: Secured) -> None:
    other = secured.strangers.certificate
    for options in ({"sslrootcert": str(other)}, {"sslrootcert": "", "sslmode": "verify-full"}):
        with pytest.raises(raftsql.Unavailable):
            raftsql.connect(f"raftsql://127.0.0.1:{secured.port}/", connect_timeout=3, **options)
    with pytest.raises(raftsql.Unavailable, match="if the node uses TLS"):
        raftsql.connect(f"raftsql://127.0.0.1:{secured.port}/?sslmode=disable", connect_timeout=3)
    with pytest.raises(raftsql.InterfaceError, match="nowhere"):
        raftsql.connect(f"raftsql://127.0.0.1:{secured.port}/?sslrootcert=/nowhere")


@pytest.mark.e2e
def test_cli_explains_tls_mismatch(secured: Secured, capsys: pytest.CaptureFixture[str]) -> None:
    node = f"127.0.0.1:{secured.port}"
    assert main(["status", "--url", node]) == 3
    assert "if the node uses TLS" in capsys.readouterr().err
    for command in ("status", "verify"):
        url = f"raftsql://{node}/?sslrootcert={secured.strangers.certificate}"
        assert main([command, "--url", url]) == 3
        assert "sslrootcert" in capsys.readouterr().err
    done = nodes.raftsql("status", "--url", url)
    assert done.stderr.count("\n") == 1, "gRPC must not print its own error too"


@pytest.mark.e2e
def test_backup_from_named_node_uses_tls_and_credentials_from_url(
    secured: Secured, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    url, copy = secured.url(secured.port, "root"), tmp_path / "copy.db"
    done = main(["backup", str(copy), "--node", "1", "--url", url])
    assert done == 0, capsys.readouterr().err
    assert copy.exists()


@pytest.mark.e2e
def test_client_ca_requires_client_certificates(tmp_path: Path) -> None:
    secured = Secured(tmp_path)
    customers = Authority(tmp_path, "for-customers")
    secured.nodes[0].flags += ["--tls-client-ca", str(customers.certificate)]
    certificate, key = customers.sign("customer")
    stranger, stranger_key = secured.strangers.sign("no-customer")
    try:
        node = secured.nodes[0].start()
        url = secured.url(secured.port)

        def connects(**options: Any) -> bool:
            try:
                raftsql.connect(url, connect_timeout=5, timeout=5, **options).close()
            except raftsql.Unavailable:
                return False
            return True

        from tests.support.nodes import wait_until

        wait_until(lambda: connects(sslcert=str(certificate), sslkey=str(key)), "the node")
        assert not connects()
        assert not connects(sslcert=str(stranger), sslkey=str(stranger_key))
        assert node.process is not None
    finally:
        secured.stop()


def settings_of(tmp_path: Path, **overrides: Any) -> ServeSettings:
    nodes = Authority(tmp_path, "nodes")
    certificate, key = nodes.sign("node")
    files = {"tls_cert": str(certificate), "tls_key": str(key), "tls_ca": str(nodes.certificate)}
    return ServeSettings(**(files | {"advertise": "127.0.0.1:4001"} | overrides))


def test_clients_and_peers_cannot_share_ca(tmp_path: Path) -> None:
    settings = settings_of(tmp_path)
    shared = settings_of(tmp_path, tls_client_ca=settings.tls_ca)
    assert load_tls(settings, new_secret()).dialer.certificates is not None
    with pytest.raises(CertificateFileError, match="same CA"):
        load_tls(shared, new_secret())


def test_error_names_invalid_certificate_file(tmp_path: Path) -> None:
    nodes = Authority(tmp_path, "nodes")
    certificate, key = nodes.sign("node")
    _, other_key = nodes.sign("other")
    for bad in (
        (certificate, other_key),
        (certificate, tmp_path / "missing"),
        (key, key),
        (certificate, key, key),
    ):
        with pytest.raises(CertificateFileError, match=str(tmp_path)):
            Certificates(*bad)


def test_reload_follows_swapped_link(tmp_path: Path) -> None:
    nodes, link = Authority(tmp_path, "nodes"), tmp_path / "current"
    for version in "old", "new":
        (tmp_path / version).mkdir()
        for file, name in zip(nodes.sign("node"), ("crt", "key"), strict=True):
            file.rename(tmp_path / version / name)
    link.symlink_to("old")
    settings = settings_of(tmp_path, tls_cert=str(link / "crt"), tls_key=str(link / "key"))
    certificates = load_tls(settings, new_secret()).dialer.certificates
    assert certificates is not None
    assert not certificates.refresh()
    link.unlink()
    link.symlink_to("new")
    assert certificates.refresh()


def test_server_context_reflects_earlier_refresh(tmp_path: Path) -> None:
    """Incoming and outgoing connections share the certificate, and either kind of connection can
    trigger a reload.
    """
    nodes = Authority(tmp_path, "nodes")
    certificate, key = nodes.sign("node")
    certificates = Certificates(certificate, key, nodes.certificate)
    before = certificates.server_context()
    assert certificates.server_context() is before
    nodes.sign("node")
    assert certificates.refresh()
    assert certificates.server_context() is not before, (
        "later handshakes must use the new certificate"
    )


def test_non_loopback_address_requires_tls_and_users(tmp_path: Path) -> None:
    plain = ServeSettings(listen="0.0.0.0:4001", advertise="10.0.0.1:4001")
    with pytest.raises(SettingsError, match=r"--tls-cert, --tls-key and --tls-ca"):
        check(plain)
    check(ServeSettings(listen="0.0.0.0:4001", advertise="10.0.0.1:4001", insecure=True))
    safe = settings_of(tmp_path, listen="0.0.0.0:4001")
    check(safe)
    assert requires_login(safe)
    assert not requires_login(ServeSettings())
    assert requires_login(ServeSettings(auth="on"))


@pytest.mark.parametrize("missing", ["tls_cert", "tls_key", "tls_ca"])
def test_rejects_incomplete_tls_settings(tmp_path: Path, missing: str) -> None:
    with pytest.raises(SettingsError, match=missing):
        check(settings_of(tmp_path, **{missing: ""}))


@pytest.mark.e2e
@pytest.mark.parametrize("command", [["-c", "SELECT 1"], ["status", "--url"]])
def test_tls_client_of_plain_node_is_told_to_turn_tls_off(nodes: Nodes, command: list[str]) -> None:
    """Even with TLS disabled, a node accepts TLS connections from other nodes on its port.

    A client that uses TLS must still get an error that explains the mismatch.
    """
    done = run_raftsql(*command, f"raftsql://{nodes.advertised()[0]}/?sslmode=verify-full")
    assert done.returncode != 0
    assert "remove sslrootcert" in done.stderr or "does not use TLS" in done.stderr
