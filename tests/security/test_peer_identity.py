"""Tests that nodes reveal nothing to an impostor, and report the certificates that they reject."""

import socket
import ssl
from contextlib import suppress
from pathlib import Path

import pytest

import raftsql as driver
from raftsql.net.dialer import host_and_port
from tests.support.certificates import Authority
from tests.support.nodes import Cluster
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plain", "tls"])
def test_impostor_on_port_of_stopped_node_learns_nothing(
    cluster: Cluster, tmp_path: Path, uses_tls: bool
) -> None:
    leader, _, stopped = cluster.start_nodes(3)
    stopped.kill()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*Authority(tmp_path, "impostors").sign("impostor"))
    context.set_alpn_protocols(["h2"])
    with driver.connect(leader.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE confidential(data)")
    received: list[bytes] = []
    with socket.create_server(host_and_port(stopped.address)) as impostor:
        impostor.settimeout(30)
        while len(received) < 2:
            with impostor.accept()[0] as node:
                node.settimeout(5)
                if not node.recv(1, socket.MSG_PEEK):
                    continue  # A node has only checked whether the port is open.
                if uses_tls:
                    with pytest.raises(OSError):  # noqa: PT011
                        context.wrap_socket(node, server_side=True).close()
                    received.append(b"")
                    continue
                node.settimeout(0.3)
                received.append(b"")
                with suppress(TimeoutError):
                    while data := node.recv(1 << 16):
                        received[-1] += data
    for data in filter(None, received):  # One TLS record: the ClientHello.
        assert (data[0], int.from_bytes(data[3:5])) == (0x16, len(data) - 5)


def test_expired_peer_certificate_is_reported_and_can_be_renewed(tmp_path: Path) -> None:
    secured = Secured(tmp_path, 2)
    first, second = secured.nodes
    try:
        secured.start()
        second.kill()
        secured.peers.sign("peer2", days=-1)
        second.start()

        def warns(*words: str) -> bool:
            lines = first.output().splitlines()
            return any(all(word in line for word in ("expired", *words)) for line in lines)

        wait_until(
            lambda: warns("WARNING", "rejected the certificate"), "a warning as a server", 20
        )
        wait_until(lambda: warns("cannot verify the certificate"), "a warning as a client", 20)
        secured.peers.sign("peer2")  # No restart: both directions must use the new files.
        with secured.connect("") as connection:
            connection.execute("CREATE TABLE needs_both_nodes(a)")
    finally:
        secured.stop()
