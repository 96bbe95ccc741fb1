"""The console over TLS, which uses the same certificates and rules as the client port."""

import asyncio
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

from raftsql.limits import budget
from tests.support.certificates import Authority
from tests.support.console import Browser, served


def flags(authority: Authority, *more: str) -> tuple[str, ...]:
    certificate, key = authority.sign("node")
    return (
        "--tls-cert", str(certificate), "--tls-key", str(key),
        "--tls-ca", str(authority.certificate), *more,
    )  # fmt: skip


def trusting(authority: Authority) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=str(authority.certificate))


async def test_serves_only_https_with_certificate(tmp_path: Path) -> None:
    authority = Authority(tmp_path, "ca")
    async with served(tmp_path, *flags(authority)) as node:
        await node.add("root", role="admin")
        browser = Browser(node.address, tls=trusting(authority))
        response = await browser.post(
            "/api/login", {"user": "root", "password": "a long enough word"}
        )
        assert response.status == 200
        assert "Secure" in response.headers["set-cookie"]
        own = {"origin": f"https://{node.address}"}
        assert (await browser.post("/api/query", {"sql": "SELECT 1"}, **own)).status == 200
        plain = {"origin": f"http://{node.address}"}
        assert (await browser.post("/api/query", {"sql": "SELECT 1"}, **plain)).status == 403
        with pytest.raises((OSError, EOFError)):
            await Browser(node.address).get("/api/me")
        with pytest.raises(ssl.SSLError):
            await Browser(node.address, tls=ssl.create_default_context()).get("/api/me")


async def test_reloads_renewed_certificate(tmp_path: Path) -> None:
    old, new = Authority(tmp_path, "old"), Authority(tmp_path, "new")
    async with served(tmp_path, *flags(old)) as node:
        assert (await Browser(node.address, tls=trusting(old)).get("/api/me")).status == 200
        new.sign("node")
        assert (await Browser(node.address, tls=trusting(new)).get("/api/me")).status == 200
        (tmp_path / "node.crt").write_text("no certificate")
        assert (await Browser(node.address, tls=trusting(new)).get("/api/me")).status == 200


async def test_requires_client_certificate_if_configured(tmp_path: Path) -> None:
    authority, clients = Authority(tmp_path, "ca"), Authority(tmp_path, "clients")
    more = ("--tls-client-ca", str(clients.certificate))
    async with served(tmp_path, *flags(authority, *more)) as node:
        bare = trusting(authority)
        with pytest.raises((OSError, EOFError)):
            await Browser(node.address, tls=bare).get("/api/me")
        with_certificate = trusting(authority)
        with_certificate.load_cert_chain(*clients.sign("somebody"))
        assert (await Browser(node.address, tls=with_certificate).get("/api/me")).status == 200


async def test_stops_trusting_replaced_client_ca(tmp_path: Path) -> None:
    authority, clients = Authority(tmp_path, "ca"), Authority(tmp_path, "clients")
    more = ("--tls-client-ca", str(clients.certificate))
    async with served(tmp_path, *flags(authority, *more)) as node:
        before, after = trusting(authority), trusting(authority)
        before.load_cert_chain(*clients.sign("somebody"))
        assert (await Browser(node.address, tls=before).get("/api/me")).status == 200
        after.load_cert_chain(*Authority(tmp_path, "clients").sign("another"))
        assert (await Browser(node.address, tls=after).get("/api/me")).status == 200
        with pytest.raises((OSError, EOFError)):
            await Browser(node.address, tls=before).get("/api/me")


async def test_closes_unfinished_handshake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "EVICTION_AGE_SECONDS", 0.01)
    monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 0.05)
    async with served(tmp_path, *flags(Authority(tmp_path, "ca"))) as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(b"\x16\x03\x01")
        with suppress(ConnectionError):
            assert await asyncio.wait_for(reader.read(), 20) == b""
        writer.close()
