"""Nodes and clients explain what to do about a certificate for the wrong host."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import raftsql
from raftsql.auth.tls import Certificates
from raftsql.cli.main import main
from raftsql_shell.shell import ShellClient
from tests.support.certificates import Authority
from tests.support.secure_cluster import Secured


def test_reload_keeps_current_certificate(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = Authority(tmp_path, "nodes")
    certificates = Certificates(*authority.sign("node"), authority.certificate, host="localhost")
    before = certificates.server_context()
    authority.sign("node", hosts=["10.0.0.2"])
    assert certificates.server_context() is before
    assert "create-node localhost" in caplog.text


@pytest.mark.e2e
def test_node_does_not_start(tmp_path: Path) -> None:
    secured = Secured(tmp_path)
    secured.peers.sign("peer1", hosts=["10.0.0.2"])
    try:
        node = secured.nodes[0].start()
        assert node.wait_for_exit() == 2
    finally:
        secured.stop()
    assert "10.0.0.2" in node.output()
    assert "create-node 127.0.0.1" in node.output()
    assert not node.directory.exists()


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """Two nodes, of which the first is running. Its certificates lack the name localhost."""
    secured = Secured(tmp_path_factory.mktemp("secured"), 2)
    secured.clients.sign("node1", hosts=["127.0.0.1"])
    secured.peers.sign("peer1", hosts=["127.0.0.1"])
    try:
        secured.nodes[0].start().wait_until_ready()
        yield secured
    finally:
        secured.stop()


@pytest.mark.e2e
def test_clients_give_hint(secured: Secured, capsys: pytest.CaptureFixture[str]) -> None:
    url = secured.url(secured.port).replace("127.0.0.1", "localhost")
    with pytest.raises(raftsql.Unavailable, match="certificate lists"):
        raftsql.connect(url, connect_timeout=1)
    assert main(["status", "--url", url]) == 3
    assert "certificate lists" in capsys.readouterr().err


@pytest.mark.e2e
def test_address_uses_tls_of_default_url(secured: Secured, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTSQL_URL", secured.url(secured.port))
    assert main(["status", "--url", f"127.0.0.1:{secured.port}"]) == 0
    with closing(ShellClient(f"127.0.0.1:{secured.port}").connection) as connection:
        assert connection.execute("SELECT 1").fetchone() == (1,)


@pytest.mark.e2e
def test_joining_node_gives_hint(secured: Secured) -> None:
    joining = secured.nodes[1]
    joining.flags += ["--join", f"localhost:{secured.port}"]
    assert joining.start().wait_for_exit() == 1
    assert "certificate lists" in joining.output()


@pytest.mark.e2e
def test_joining_node_skips_untrusted_address(secured: Secured) -> None:
    joining = secured.nodes[1]
    joining.flags += ["--join", f"localhost:{secured.port},127.0.0.1:{secured.port}"]
    joining.start().wait_until_ready()
    assert f"localhost:{secured.port} is for other hosts" in joining.output()
