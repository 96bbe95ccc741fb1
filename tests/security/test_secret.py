"""Tests that a process needs the cluster secret to act as a node, with or without TLS."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from raftsql_proto import peers_pb2
from tests.support.nodes import Cluster, raftsql, status_of, wait_until
from tests.support.secure_cluster import OFFSET, Secured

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


def test_rotates_secret_with_rolling_restarts(tmp_path: Path) -> None:
    old, new = "the first secret, which is long enough", "the next secret, which is long enough"
    secret = tmp_path / "secret"
    secret.write_text(old)
    cluster = Cluster(tmp_path)
    try:
        nodes = cluster.start_nodes(2, "--secret-file", str(secret))

        def admin(password: str) -> str:
            return cluster.url.replace("//", f"//root:{password}@")

        def change_to(*lines: str, password: str) -> None:
            secret.write_text("\n".join(lines))
            for node in nodes:
                node.stop()
                node.start()
                wait_until(
                    lambda: status_of(admin(password)).get("leader"), "a leader for both nodes"
                )

        raftsql("user", "add", "root", "--role", "admin", "--url", cluster.url, stdin="old word\n")
        change_to(old, new, password="old%20word")
        change_to(new, old, password="old%20word")
        raftsql("user", "passwd", "root", "--url", admin("old%20word"), stdin="new word\n")
        change_to(new, password="new%20word")
        assert len(status_of(admin("new%20word"))["members"]) == 2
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
