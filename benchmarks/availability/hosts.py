"""Gives each raftsql node a host of its own: a rate-limited disk, and a network link that can fail.

Each node runs with its own group ID, by which nftables recognizes its packets. This needs root.
"""

from __future__ import annotations

import ctypes
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from benchmarks.availability.disks import Disk, libc
from benchmarks.systems import raftsql
from benchmarks.systems.base import output_of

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


class Hosts(raftsql.Cluster):
    """A cluster whose nodes have their own disks. Call `isolate` first."""

    has_write_caches = False

    def __init__(self, directory: Path, speed: float = 1.0) -> None:
        """`speed` is a factor for the rates of the disks."""
        self._config = directory / "raftsql.toml"
        self._config.touch()
        super().__init__(directory, flags=(f"--config={self._config}",))
        self.disks: dict[int, Disk] = {}
        self._speed = speed

    def start_node(self, node: int, command: list[str] | None = None) -> None:
        if node not in self.disks:
            self.disks[node] = Disk(self.data(node), has_write_cache=self.has_write_caches)
            self.disks[node].limit(self._speed)
        as_group = ["setpriv", f"--regid={FIRST_GROUP + node}", "--clear-groups"]
        super().start_node(node, [*as_group, *(command or self.command(node))])

    def stop(self) -> None:
        with ExitStack() as stack:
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
                disk.limit(self._speed)

    def cache_databases(self) -> None:
        """Read each database into the page cache, from which some hosts evict idle pages."""
        for disk in self.disks.values():
            output_of("dd", f"if={disk.path}/database.db", "of=/dev/null", "bs=1M")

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
