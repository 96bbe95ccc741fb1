"""A cluster of real nodes for the shell tests, indexed by address."""

from __future__ import annotations

import itertools
import random
import subprocess
import time
from pathlib import Path
from typing import Any

from tests.support import usage
from tests.support.nodes import WAIT_TIMEOUT_SECONDS, Cluster, status_of
from tests.support.ports import free_ports, is_free


def short_ports(count: int) -> list[int]:
    """Return free four-digit ports.

    The documentation also uses four digits, so output tables have the same width.
    """
    candidates = random.sample(
        range(4100, 5200), 1100
    )  # Shuffle, so parallel workers rarely collide.
    return list(itertools.islice(filter(is_free, candidates), count))


class Nodes:
    """A cluster in which each node runs in a separate process."""

    def __init__(self, count: int, directory: Path, *, short: bool = False) -> None:
        ports = short_ports(count) if short else free_ports(count)
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.url = f"raftsql://{','.join(self.addresses)}/"
        self._cluster = Cluster(directory)
        flags = ["--join", ",".join(self.addresses), "--bootstrap-expect", str(count)]
        self._nodes = {
            address: self._cluster.node(*(flags if count > 1 else []), address=address).start()
            for address in self.addresses
        }

    @property
    def processes(self) -> dict[str, subprocess.Popen[bytes]]:
        """The running processes, by address."""
        return {node.address: node.process for node in self._cluster.nodes if node.process}

    def status(self, address: str) -> dict[str, Any]:
        return status_of(address)

    def wait_for_leader(self) -> str:
        """Wait until there is a leader and all nodes are voters. Return the leader's address."""
        leader = self._cluster.leader()
        count = len(self.addresses)
        leader.wait_for(
            lambda status: sum(member["voter"] for member in status["members"]) == count,
            f"{count} voters",
        )
        return leader.address

    def wait_until_busy(self, address: str) -> None:
        """Wait until a node has used much more CPU time than responding to status requests would
        need.
        """
        initial, deadline = self._cpu_seconds(address), time.monotonic() + WAIT_TIMEOUT_SECONDS
        while self._cpu_seconds(address) < initial + 0.3:
            assert time.monotonic() < deadline, "the node never became busy"
            self.status(address)

    def wait_until_idle(self, address: str) -> None:
        """Wait until a node's CPU usage drops below 5%."""
        deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
        while True:
            cpu_seconds, at = self._cpu_seconds(address), time.monotonic()
            for _ in range(2):
                self.status(address)
            if self._cpu_seconds(address) - cpu_seconds < 0.05 * (time.monotonic() - at):
                return
            assert time.monotonic() < deadline, "the node never became idle"

    def _cpu_seconds(self, address: str) -> float:
        """Return the CPU time of a node and its worker processes."""
        return sum(map(usage.cpu_seconds, usage.family([self.processes[address].pid])))

    def kill(self, address: str) -> None:
        self._nodes[address].kill()

    def stop(self) -> None:
        self._cluster.close()
