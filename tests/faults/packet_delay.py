"""Packet delay for network namespaces, implemented with TUN devices.

A namespace routes the packets of a delayed link into its TUN device. One thread reads each packet,
waits for the delay, and writes the packet to the receiver's device. Jitter may reorder packets.
"""

import ctypes
import fcntl
import heapq
import math
import os
import random
import select
import struct
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tests.faults.network import Link

TUNSETIFF: Final = 0x400454CA
IFF_TUN: Final = 0x0001
IFF_NO_PI: Final = 0x1000
DEVICE: Final = "/dev/net/tun"
CLONE_NEWNET: Final = 0x40000000
MAX_PACKET_BYTES: Final = 65_536
JITTER: Final = 0.2
"""Random variation of each delay, as a fraction of the delay."""
MAX_QUEUED_PACKETS: Final = 20_000
"""Maximum number of delayed packets. Further packets are dropped."""
MAX_QUEUE_S: Final = 0.1
"""Maximum time that a packet waits for a link's bandwidth. Further packets are dropped."""


class Distance(NamedTuple):
    """The permanent properties of every link between two nodes. Faults add to them."""

    round_trip_ms: float = 0.0
    megabits: float = math.inf
    loss: float = 0.0


class PacketDelayer:
    """The TUN devices of one network, and the thread that forwards packets between them."""

    def __init__(self, distance: Distance) -> None:
        self.seconds = 0.0
        self.links: set[Link] = set()
        """The links that a fault delays by `seconds`."""
        self._distance = distance
        self._free_at: dict[Link, float] = {}
        self.targets: dict[str, int] = {}
        """The node ID for each destination address."""
        self._devices: dict[int, int] = {}
        self._queue: list[tuple[float, int, int, bytes]] = []
        self._rng = random.Random(0)
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def has_device(self, node: int) -> bool:
        """Return whether a node already has a TUN device."""
        return node in self._devices

    def open(self, node: int, namespace: str) -> None:
        """Create a TUN device in a node's namespace."""
        device = run_in_namespace(namespace, _device)
        up = ["ip", "-n", namespace, "link", "set", "delay", "txqueuelen", "5000", "up"]
        subprocess.run(up, check=True, timeout=10)
        self._devices[node] = device
        if self._thread is None:
            self._thread = threading.Thread(target=self._forward, name="packet delay", daemon=True)
            self._thread.start()

    def _forward(self) -> None:
        number = 0
        while not self._stop.is_set():
            now = time.monotonic()
            while self._queue and self._queue[0][0] <= now:
                _, _, device, packet = heapq.heappop(self._queue)
                with suppress(OSError):
                    os.write(device, packet)
            timeout = min(0.05, max(0.0, self._queue[0][0] - now)) if self._queue else 0.05
            sources = {device: node for node, device in list(self._devices.items())}
            for device in select.select(sources, [], [], timeout)[0]:
                with suppress(OSError):
                    number += 1
                    self._enqueue(number, sources[device], os.read(device, MAX_PACKET_BYTES))

    def _enqueue(self, number: int, source: int, packet: bytes) -> None:
        if packet[0] >> 4 != 4 or len(self._queue) >= MAX_QUEUED_PACKETS:
            return
        target = self.targets.get(".".join(map(str, packet[16:20])))
        if target is None:
            return
        link, distance, now = (source, target), self._distance, time.monotonic()
        start = max(now, self._free_at.get(link, now))
        if start - now > MAX_QUEUE_S or self._rng.random() < distance.loss:
            return
        self._free_at[link] = start + 8 * len(packet) / (distance.megabits * 1e6)
        due = self._free_at[link] + distance.round_trip_ms / 2000
        if link in self.links:
            due += self.seconds * self._rng.uniform(1 - JITTER, 1 + JITTER)
        heapq.heappush(self._queue, (due, number, self._devices[target], packet))

    def close(self) -> None:
        """Stop the thread, and close the devices, which removes them."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join(5)
        for device in self._devices.values():
            os.close(device)
        self._devices.clear()


def run_in_namespace[T](namespace: str, make: Callable[[], T]) -> T:
    """Call `make` in a temporary thread that has entered a namespace, and return its result."""
    results: list[T] = []

    def enter() -> None:
        libc = ctypes.CDLL(None, use_errno=True)
        with Path(f"/var/run/netns/{namespace}").open() as file:
            if libc.setns(file.fileno(), CLONE_NEWNET) == 0:
                with suppress(OSError):
                    results.append(make())

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join(10)
    if not results:
        raise OSError(f"cannot enter namespace {namespace}, or the call failed there")
    return results[0]


def _device() -> int:
    device = os.open(DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", b"delay", IFF_TUN | IFF_NO_PI)
    fcntl.ioctl(device, TUNSETIFF, request)
    return device
