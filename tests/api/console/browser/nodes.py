"""A cluster of real nodes that serve the console."""

import json
from pathlib import Path
from urllib.request import urlopen

import raftsql
from tests.support.nodes import STABLE_LEADER, Cluster, Node
from tests.support.ports import free_port
from tests.support.waiting import wait_until


class Consoles:
    """A cluster in which every node serves the console. Nodes are identified by list index."""

    def __init__(self, directory: Path, count: int = 3, *flags: str) -> None:
        """Start the nodes, and wait until all of them are voters."""
        self.cluster = Cluster(directory)
        self.flags = flags
        self.pages: list[str] = []
        try:
            for _ in range(count):
                self._start()
            self.cluster.start()
        except BaseException:
            self.cluster.close()
            raise

    def _start(self) -> None:
        page = f"127.0.0.1:{free_port()}"
        flags = [*STABLE_LEADER, "--http", page, "--console", *self.flags]
        if self.pages:
            flags += ["--join", self.nodes[0].address]
        self.cluster.node(*flags).start().wait_until_ready()
        self.pages.append(page)

    @property
    def nodes(self) -> list[Node]:
        """All nodes, including stopped ones."""
        return self.cluster.nodes

    @property
    def url(self) -> str:
        """The cluster URL for the driver."""
        return self.cluster.url

    def leader(self) -> int:
        """Return the index of the leader."""
        return self.nodes.index(self.cluster.leader())

    def follower(self) -> int:
        """Return the index of a follower."""
        return (self.leader() + 1) % len(self.nodes)

    def number(self, index: int) -> int:
        """Return the node ID of the node at position `index` in the list of nodes."""
        with urlopen(f"http://{self.pages[index]}/console/api/me", timeout=10) as response:
            return int(json.loads(response.read())["node_id"])

    def restart(self, index: int) -> None:
        """Restart a killed node, and wait until it is ready."""
        self.nodes[index].start().wait_until_ready()
        wait_until(lambda: self.nodes[index].status().get("ready", True), "the node to be ready")

    def execute(self, sql: str) -> None:
        """Run a script through the driver, and wait until every running node has applied it."""
        connection = raftsql.connect(self.url, autocommit=True, timeout=30)
        try:
            connection.executescript(sql)
        finally:
            connection.close()
        self.wait_for_apply()

    def wait_for_apply(self) -> None:
        """Wait until every running node has applied all committed entries.

        The console may read from its own node, so a test could otherwise see stale data.
        """
        committed = self.cluster.leader().wait_for(bool, "a status")["commit_index"]
        for node in self.nodes:
            if node.process is not None:
                node.wait_for(lambda status: status["applied_index"] >= committed, "all entries")

    def end(self) -> None:
        """Stop all nodes."""
        self.cluster.close()
