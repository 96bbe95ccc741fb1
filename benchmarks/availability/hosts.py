"""Gives each node a host of its own: a cloud disk, limited memory, and a link that can fail.

Each raftsql node runs with its own group ID, by which nftables recognizes its packets. All of this
needs root.
"""

import ctypes
import os
import shutil
import signal
from abc import abstractmethod
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import ClassVar

from benchmarks import plan
from benchmarks.availability.disks import BYTES_PER_SECOND, IOPS, LATENCY_SECONDS, Disk, libc
from benchmarks.availability.memory import MemoryLimit
from benchmarks.availability.operators import LONG_SECONDS
from benchmarks.systems import base, raftsql
from benchmarks.systems.base import output_of, wait_for

MEMORY_BYTES = plan.COLD_MB * 10**6 // 4
CONDITION = "Hosts"
"""The name under which a run's conditions contain the result of `describe`."""
SETTLED_WAL_BYTES = 8 << 20
CAUGHT_UP_SECONDS = 2.0
"""The time by which a node that has caught up may be behind the leader."""
FIRST_GROUP = 60_000
_CLONE_NEWNS = 0x20000
_CLONE_NEWNET = 0x40000000


def is_possible() -> bool:
    return os.geteuid() == 0 and all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control")))


def isolate() -> None:
    """Give this thread, and the threads and processes that it starts, private mounts and ports."""
    if libc.unshare(_CLONE_NEWNS | _CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create namespaces")
    output_of("mount", "--make-rprivate", "/")
    output_of("ip", "link", "set", "lo", "up")


def describe() -> str:
    return (
        f"{plan.COLD_MB / 1000} GB of data, {MEMORY_BYTES // 10**6} MB of memory and a disk of "
        f"{BYTES_PER_SECOND // 10**6} MB/s, {IOPS:,} IOPS and {LATENCY_SECONDS * 1000:g} ms"
    )


class OwnHosts(base.Cluster):
    """Gives the nodes of another cluster class their own disks and memory. Call `isolate` first."""

    has_write_caches: ClassVar = False
    has_memory_limits: ClassVar = True
    disk_speed: ClassVar = 1.0
    """A factor for the rates of the disks."""

    def __init__(self, directory: Path, flags: tuple[str, ...]) -> None:
        super().__init__(directory, flags=flags)
        self.disks: dict[int, Disk] = {}
        self._memory: dict[int, MemoryLimit] = {}

    @abstractmethod
    def settle(self) -> None:
        """Wait until all nodes have applied and checkpointed the earlier writes."""

    def start(self) -> None:
        for node in range(len(self.ports)):
            self._add_host(node)
        super().start()

    def start_node(self, node: int, command: list[str] | None = None) -> None:
        if node not in self.disks:
            self._add_host(node)
        command = command or self.command(node)
        if self.has_memory_limits:
            command = self._memory[node].wrap(command)
        super().start_node(node, command)

    def _add_host(self, node: int) -> None:
        self.disks[node] = Disk(self.data(node), has_write_cache=self.has_write_caches)
        self.disks[node].limit(self.disk_speed)
        if self.has_memory_limits:
            self._memory[node] = MemoryLimit(MEMORY_BYTES)

    def erase(self, node: int) -> None:
        """Delete the data of a node that is not running."""
        for path in self.data(node).iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.unlink()

    def stop(self) -> None:
        with ExitStack() as stack:
            for memory in self._memory.values():
                stack.callback(memory.close)
            for disk in self.disks.values():
                disk.limit(0)
                stack.callback(disk.close)
            super().stop()

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        """Lift the disks' limits for work that is not measured."""
        for disk in self.disks.values():
            disk.limit(0)
        try:
            yield
        finally:
            for disk in self.disks.values():
                disk.trim()
                disk.limit(self.disk_speed)


class Hosts(OwnHosts, raftsql.Cluster):
    """A raftsql cluster on its own hosts."""

    def __init__(self, directory: Path) -> None:
        self._config = directory / "raftsql.toml"
        self._config.touch()
        super().__init__(directory, flags=(f"--config={self._config}",))

    def start_node(self, node: int, command: list[str] | None = None) -> None:
        as_group = ["setpriv", f"--regid={FIRST_GROUP + node}", "--clear-groups"]
        super().start_node(node, [*as_group, *(command or self.command(node))])

    def _of_all_nodes(self, field: str) -> list[int]:
        return [int(self.status(port)[field]) for port in self.ports]

    def wait_for_replay(self, seconds: float = LONG_SECONDS) -> None:
        """Wait until each node has applied what the leader has. Followers begin later."""
        applied = partial(self._of_all_nodes, "applied_index")
        target = max(wait_for(applied, "the status of all nodes"))
        wait_for(lambda: min(applied()) >= target, "the replay", seconds, interval=0.2)

    def wait_until_caught_up(self) -> None:
        """Wait until all nodes are ready voters, and close behind a leader that keeps writing."""

        def have_caught_up() -> int | None:
            self.wait_for_replay(CAUGHT_UP_SECONDS)
            return self.find_leader()

        wait_for(have_caught_up, "all nodes to catch up", LONG_SECONDS, interval=0.2)

    def settle(self) -> None:
        self.wait_for_replay()
        sizes = partial(self._of_all_nodes, "wal_bytes")
        wait_for(lambda: max(sizes()) < SETTLED_WAL_BYTES, "checkpoints", LONG_SECONDS, 0.2)

    @contextmanager
    def configured(self, **settings: int) -> Iterator[None]:
        """Change reloadable settings for the duration of a block."""
        self._reload("".join(f"{name} = {value}\n" for name, value in settings.items()))
        try:
            yield
        finally:
            self._reload("")

    def _reload(self, text: str) -> None:
        self._config.write_text(text)
        for process in self.processes.values():
            process.send_signal(signal.SIGHUP)

    @contextmanager
    def losing_packets(
        self, node: int, percent: int = 100, *, only_clients: bool = False
    ) -> Iterator[None]:
        """Drop packets that a node sends, or that are sent to its port."""
        to_node = f"tcp dport {self.ports[node]}"
        matches = [to_node, f"meta skgid {FIRST_GROUP + node}"]
        if only_clients:
            matches = [f"{to_node} meta skgid {os.getgid()}"]
        # A drop on the way out would report an error to the sender, so those rules only mark.
        marks = " ".join(f"{match} meta mark set 1;" for match in matches)
        output_of(
            "nft",
            f"table ip loss {{ chain sent {{ type filter hook output priority 0; {marks} }};"
            " chain received { type filter hook input priority 0;"
            f" meta mark 1 numgen random mod 100 <= {percent - 1} drop; }}; }}",
        )
        try:
            yield
        finally:
            output_of("nft", "delete table ip loss")
