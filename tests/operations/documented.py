"""A three-node cluster that bootstraps as described in docs/operations/deployment.md."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.nodes import STABLE_LEADER, Cluster, Node


def voters(node: Node) -> list[int]:
    """Return the IDs of the voters, according to `node`."""
    return [m["node_id"] for m in node.status().get("members", []) if m["voter"]]


@contextmanager
def documented(directory: Path) -> Iterator[Cluster]:
    """Run a cluster that keeps only a short log, which forces new nodes to join from a snapshot."""
    cluster = Cluster(directory)
    for _ in range(3):
        cluster.node(*STABLE_LEADER, "--bootstrap-expect", "3", "--log-tail-entries", "1")
    for node in cluster.nodes:
        node.flags += ["--join", ",".join(peer.address for peer in cluster.nodes)]
    with cluster:
        cluster.start()
        yield cluster
