"""The interface of a test network, and functions that compute partitions.

There are two implementations. Network namespaces act on packets, and require root on Linux. Proxies
approximate the same faults on TCP connections, and work anywhere. Faults affect only the links
between nodes. Clients can always reach every node, so the tests would notice if an isolated leader
served stale reads.
"""

from typing import Final, Protocol

Link = tuple[int, int]
"""A directed link, as (source, target)."""

LINKS_VARIABLE: Final = "RAFTSQL_FAULTS_LINKS"
"""Environment variable that maps the addresses of a node's peers to their proxies, as JSON."""


class Network(Protocol):
    """A network that can inject faults between nodes."""

    name: str

    def address(self, node: int) -> str:
        """Return the address of a node, which may not have been started yet."""

    def wrap(self, node: int, command: list[str]) -> list[str]:
        """Return a command line that runs `command` in the node's part of the network."""

    def flags(self, node: int) -> list[str]:
        """Return the `raftsql serve` options that the node needs in this network."""

    def environment(self, node: int) -> dict[str, str]:
        """Return the environment variables that the node needs in this network."""

    def cut(self, links: set[Link]) -> None:
        """Cut these links, and restore all others."""

    def lose(self, percent: int) -> None:
        """Drop this percentage of the packets between nodes."""

    def delay(self, links: set[Link], seconds: float) -> None:
        """Delay these links by about `seconds`, and remove the delay from all others."""

    def close(self) -> None:
        """Release all resources of the network."""


def halves(nodes: list[int], alone: int) -> set[Link]:
    """Return the links between the first `alone` nodes and the rest, in both directions."""
    left, right = nodes[:alone], nodes[alone:]
    return {link for a in left for b in right for link in ((a, b), (b, a))}


def one_way(source: int, nodes: list[int]) -> set[Link]:
    """Return the outbound links of `source`."""
    return {(source, other) for other in nodes if other != source}


def bridge(nodes: list[int], middle: int) -> set[Link]:
    """Return the links to cut for a bridge partition, in which the two halves of the cluster can't
    reach each other but can both reach `middle`.
    """
    others = [node for node in nodes if node != middle]
    return halves(others, len(others) // 2)


def ring(nodes: list[int]) -> set[Link]:
    """Return the links to cut so that each node reaches only its neighbors.

    With three nodes, the ring is unidirectional.
    """
    count = len(nodes)
    position = {node: index for index, node in enumerate(nodes)}
    if count <= 3:
        return {(a, b) for a in nodes for b in nodes if (position[b] - position[a]) % count == 2}
    return {
        (a, b)
        for a in nodes
        for b in nodes
        if a != b and (position[b] - position[a]) % count not in (1, count - 1)
    }
