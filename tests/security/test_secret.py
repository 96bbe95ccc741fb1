"""Tests that a process needs the cluster secret to act as a node, with or without TLS."""

from pathlib import Path
from typing import Any

import grpc
import pytest

import raftsql as driver
from raftsql_proto import peers_pb2
from tests.operations.load import Load
from tests.support.nodes import Cluster, raftsql, status_of
from tests.support.secure_cluster import OFFSET, Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(120)]


def test_node_with_different_secret_cannot_join(tmp_path: Path) -> None:
    """A process that joined without the secret would receive all data, and could act on behalf of
    any user.
    """
    cluster = Cluster(tmp_path)
    try:
        founder = cluster.bootstrap()
        secret = tmp_path / "another"
        secret.write_text("a secret that someone has made up for it")
        intruder = cluster.node("--join", founder.address, "--secret-file", str(secret)).start()
        assert intruder.wait_for_exit() != 0
        assert "different cluster secret" in intruder.output()
        assert len(founder.status()["members"]) == 1
    finally:
        cluster.close()


@pytest.mark.slow
def test_rotates_secret_under_load(tmp_path: Path) -> None:
    old, new = "the first secret, which is long enough", "the next secret, which is long enough"
    secret = tmp_path / "secret"
    secret.write_text(old)
    cluster = Cluster(tmp_path)
    try:
        nodes = cluster.start_nodes(3, "--secret-file", str(secret))

        admin = cluster.url.replace("//", "//root:password@")

        def statuses() -> list[dict[str, Any]]:
            return [status_of(f"raftsql://root:password@{node.address}/") for node in nodes]

        def change_to(*lines: str) -> None:
            secret.write_text("\n".join(lines))
            for node in nodes:
                node.stop()
                node.start()
                wait_until(lambda: all(s.get("ready") for s in statuses()), "all nodes to be ready")

        raftsql("user", "add", "root", "--role", "admin", "--url", cluster.url, stdin="password\n")
        with Load(admin) as load:
            change_to(old, new)
            change_to(new, old)
            wait_until(
                lambda: all(s.get("passwords_to_reencrypt") == 0 for s in statuses()),
                "the password to be encrypted with the new secret",
            )
            change_to(new)
            load.wait_for_progress(wait_until)
        with driver.connect(admin) as connection:
            load.assert_complete(connection)

        stolen = tmp_path / "stolen"
        stolen.write_text(old)
        intruder = cluster.node("--join", nodes[0].address, "--secret-file", str(stolen)).start()
        assert intruder.wait_for_exit() != 0
        assert "different cluster secret" in intruder.output()
    finally:
        cluster.close()


def test_peer_certificate_without_secret_cannot_join(secured: Secured) -> None:
    certificate = secured.peers.sign("peer-without-secret")
    with secured.channel(port=secured.port + OFFSET, certificate=certificate) as channel:
        join = channel.unary_unary(
            "/raftsql.v1.Peers/Join",
            request_serializer=peers_pb2.JoinRequest.SerializeToString,
        )
        with pytest.raises(grpc.RpcError) as raised:
            join(peers_pb2.JoinRequest(), timeout=20)
    assert raised.value.code() == grpc.StatusCode.UNAUTHENTICATED
