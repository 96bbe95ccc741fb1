"""If a peer port is blocked or in use, the message names the port and the setting."""

import asyncio
import socket
from pathlib import Path

import pytest

from raftsql.cluster.bootstrap import Bootstrap
from raftsql.net.dialer import Dialer, Probe, Unreachable, host_and_port
from raftsql.storage.files import Files
from raftsql_proto.peers_pb2 import Introduction
from tests.support.fake_nodes import DIALER, pair, set_identity
from tests.support.nodes import raftsql
from tests.support.ports import free_port
from tests.support.secure_cluster import OFFSET, Secured
from tests.support.server import parse_settings

PEER_PORT_DIALER = Dialer(DIALER.secret, offset=OFFSET)


def peer_address(address: str) -> str:
    host, port = host_and_port(address)
    return f"{host}:{port + OFFSET}"


@pytest.mark.e2e
@pytest.mark.slow
def test_reports_peer_port_in_use(tmp_path: Path) -> None:
    cluster = Secured(tmp_path)
    address, directory = cluster.nodes[0].address, tmp_path / "data"
    with socket.create_server(host_and_port(peer_address(address))):
        result = raftsql(
            "serve", "--data-dir", str(directory), "--listen", address, *cluster.flags(1)
        )
    assert result.returncode == 1
    assert f"{peer_address(address)}: address already in use" in result.stderr
    assert "peer_port_offset" in result.stderr
    assert "Traceback" not in result.stderr
    assert not directory.exists()


@pytest.mark.parametrize("result", [Probe.REFUSED, Probe.UNKNOWN])
async def test_link_reports_blocked_peer_port_once(
    result: Probe, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A firewall either refuses connections or drops their packets."""
    attempts = asyncio.Queue[str]()

    async def probe(address: str) -> Probe:
        attempts.put_nowait(address)
        return result

    monkeypatch.setattr("raftsql.net.dialer.probe", probe)
    one, two = pair()
    set_identity(one, dialer=PEER_PORT_DIALER)
    links = one.links()
    for _ in range(3):
        assert await attempts.get() == peer_address(two.me.address)
    await links.close()
    (reason,) = [str(event[2]) for event in one.events if event[0] == "rejected"]
    assert peer_address(two.me.address) in reason
    assert "peer_port_offset" in reason


@pytest.mark.parametrize("blocked", ["member", "leader"])
async def test_joining_node_reports_blocked_peer_port(
    blocked: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node is told to join through a member, which refers it to the leader."""
    addresses = {name: f"127.0.0.1:{free_port()}" for name in ("member", "leader")}
    settings = parse_settings("--data-dir", str(tmp_path / "data"), "--join", addresses["member"])
    bootstrap = Bootstrap(settings, Files(), "same", PEER_PORT_DIALER)
    attempts = asyncio.Queue[None]()

    async def call(address: str, *_: object) -> Introduction:
        if address != addresses[blocked]:
            return Introduction(cluster=7, address=address, leader=addresses["leader"])
        attempts.put_nowait(None)
        raise Unreachable("timed out")

    monkeypatch.setattr(PEER_PORT_DIALER, "call", call)
    joining = asyncio.create_task(bootstrap.data_dir())
    for _ in range(2):
        await attempts.get()
    joining.cancel()
    await asyncio.wait([joining])
    assert peer_address(addresses[blocked]) in bootstrap.waiting_for
    assert "peer_port_offset" in bootstrap.waiting_for
