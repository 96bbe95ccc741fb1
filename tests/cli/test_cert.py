"""`raftsql cert`, which creates a CA and issues and renews node certificates."""

import shutil
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509

from raftsql.auth.tls import CertificateFileError, Certificates
from raftsql.cli.certificates import create_authority
from raftsql.cli.main import main

CERTS = Path("certs")
NODE = CERTS / "10.0.0.1"


@pytest.fixture(autouse=True)
def _created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert cert("create-ca") == 0
    assert cert("create-node 10.0.0.1 db.example.com ::1") == 0


def cert(arguments: str) -> int:
    return main(["cert", *arguments.split()])


def load(host: str, directory: Path = NODE) -> Certificates:
    files = (directory / name for name in ("node.crt", "node.key", "ca.crt"))
    return Certificates(*files, host=host)


def expiry(path: Path) -> datetime:
    return x509.load_pem_x509_certificate(path.read_bytes()).not_valid_after_utc


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


def test_certificate_is_valid_for_exactly_the_given_hosts() -> None:
    for host in ("10.0.0.1", "db.example.com", "::1"):
        load(host)
    for host in ("10.0.0.2", "example.com", "localhost"):
        with pytest.raises(CertificateFileError, match=r"10\.0\.0\.1, db\.example\.com, ::1"):
            load(host)


def test_certificate_passes_strict_verification() -> None:
    """`ssl.create_default_context` sets VERIFY_X509_STRICT."""
    context = ssl.create_default_context(cafile=CERTS / "ca.crt")
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(to_client, to_server, server_hostname="::1")
    server = load("::1").server_context().wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


@pytest.mark.parametrize("host", ["3fa85f64", "db.1st", "my_node", "2001:db8::1"])
def test_accepts_unusual_host(host: str) -> None:
    assert cert(f"create-node {host}") == 0
    load(host, CERTS / host)


def test_keys_are_private_and_node_does_not_receive_ca_key() -> None:
    assert {path.name for path in NODE.iterdir()} == {"ca.crt", "node.crt", "node.key"}
    for path in (CERTS, CERTS / "ca.key", NODE / "node.key"):
        assert path.stat().st_mode & 0o077 == 0


def test_added_node_uses_existing_ca() -> None:
    before = contents()
    assert cert("create-node 10.0.0.4") == 0
    assert before.items() < contents().items()
    added = x509.load_pem_x509_certificate((CERTS / "10.0.0.4" / "node.crt").read_bytes())
    added.verify_directly_issued_by(x509.load_pem_x509_certificate(before[NODE / "ca.crt"]))


def test_renewal_changes_only_the_certificate() -> None:
    assert cert("renew 10.0.0.1 --days 1") == 0
    before = contents()
    expired = expiry(NODE / "node.crt")
    assert cert("renew 10.0.0.1 --days 400") == 0
    assert [path for path, _ in contents().items() - before.items()] == [NODE / "node.crt"]
    assert expiry(NODE / "node.crt") > expired
    load("db.example.com")


def test_certificate_lasts_ten_years() -> None:
    assert expiry(NODE / "node.crt") > datetime.now(UTC) + timedelta(days=3649)


def test_certificate_does_not_outlast_ca() -> None:
    assert cert("create-node db --days 9999") == 0
    assert expiry(CERTS / "db" / "node.crt") == expiry(CERTS / "ca.crt")


def assert_fails(arguments: str, hint: str, capsys: pytest.CaptureFixture[str]) -> None:
    before = contents()
    assert cert(arguments) == 1
    assert hint in capsys.readouterr().err
    assert contents() == before


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        ("create-ca", "create-node"),
        ("create-node 10.0.0.1", "renew"),
        ("create-node 10.0.0.2 --dir elsewhere", "create-ca"),
        ("renew 10.0.0.2", "create-node"),
        ("create-ca --dir certs/ca.crt/below", "certs/ca.crt"),
    ],
)
def test_failure_changes_nothing(
    arguments: str, hint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert_fails(arguments, hint, capsys)


@pytest.mark.parametrize("name", ["ca.key", "ca.crt"])
def test_rejects_corrupted_or_mismatched_ca(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cert("create-ca --dir other") == 0
    for content in (b"garbage", Path("other", name).read_bytes()):
        (CERTS / name).write_bytes(content)
        assert_fails("create-node db", name, capsys)


def test_rejects_renewal_by_another_ca(capsys: pytest.CaptureFixture[str]) -> None:
    assert cert("create-ca --dir other") == 0
    shutil.copytree(NODE, Path("other", NODE.name))
    assert_fails("renew 10.0.0.1 --dir other", "different CA", capsys)


def test_rejects_expired_ca(capsys: pytest.CaptureFixture[str]) -> None:
    authority = create_authority("old", datetime.now(UTC) - timedelta(days=1))
    authority.write_key(Path("ca.key"))
    authority.write_certificate(Path("ca.crt"))
    assert_fails("create-node db --dir .", "expired", capsys)


@pytest.mark.parametrize(
    "arguments",
    ["db:4001", "fe80::1%eth0", "../db", "a,b", "0.0.0.0", "10.0.0.256", "bücher", "db --days 0"],
)
def test_rejects_invalid_arguments(arguments: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        cert(f"create-node {arguments}")
