"""A private network whose round trip can be switched between loopback and 1 ms.

The suite runs in its own network namespace. To add a delay, a route sends every packet to a TUN
device instead of the loopback device. A process reads each packet, holds it for half of the round
trip, and writes it back. The delay is below TCP, so it applies equally to every system and to
client and peer links. Open connections follow the route, so servers need no restart.
"""

import fcntl
import multiprocessing
import os
import re
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from benchmarks.results import DELAYED, LOOPBACK

ONE_WAY_SECONDS = 0.0005
MAX_PACKET_BYTES = 65535
DEVICE = "delay"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
IN_NAMESPACE = "RAFTSQL_BENCH_IN_NAMESPACE"
UNSHARE = ["unshare", "--net", "--map-user=65534", "--map-group=65534", "--keep-caps"]
"""The command that creates the namespace. PostgreSQL requires a user ID other than 0."""


def is_private() -> bool:
    """Return whether this program runs in its own network namespace."""
    return IN_NAMESPACE in os.environ


def enter_namespace() -> None:
    """Restart this program in a new network namespace, if the system permits that."""
    if is_private():
        return
    try:
        trial = [*UNSHARE, "ip", "tuntap", "add", DEVICE, "mode", "tun"]
        subprocess.run(trial, check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        print(
            "Skipping the 1 ms network: it needs unshare, ip, user namespaces and /dev/net/tun.",
            flush=True,
        )
        return
    # The delaying process inherits real-time priority, which can't be acquired in the namespace.
    with suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    os.execvpe(UNSHARE[0], [*UNSHARE, *sys.orig_argv], {**os.environ, IN_NAMESPACE: "1"})


@contextmanager
def available_networks() -> Iterator[list[str]]:
    """Set up the namespace, and yield the names of the networks that `use` accepts."""
    if not is_private():
        yield [LOOPBACK]
        return
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    for setting in "accept_local", "route_localnet":
        Path(f"/proc/sys/net/ipv4/conf/{DEVICE}/{setting}").write_text("1")
    _ip("link set lo up")
    _ip(f"link set {DEVICE} mtu {MAX_PACKET_BYTES} txqueuelen 10000 up")
    # Outgoing packets consult table 100 before the table of local addresses.
    _ip("rule add priority 2 table local")
    _ip("rule delete priority 0")
    _ip("rule add priority 1 iif lo table 100")
    process = multiprocessing.get_context("fork").Process(target=_delay_packets, args=[device])
    process.start()
    # Servers and clients inherit a lower priority, so that they rarely hold up a packet.
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    os.nice(10)
    try:
        yield [LOOPBACK, DELAYED]
    finally:
        process.kill()
        process.join()


@contextmanager
def use(network: str) -> Iterator[None]:
    """Send all packets through a network for the duration of a block."""
    if network != DELAYED:
        yield
        return
    route = f"127.0.0.0/8 dev {DEVICE} src 127.0.0.1 table 100"
    _ip(f"route add {route}")
    try:
        yield
    finally:
        _ip(f"route delete {route}")


@contextmanager
def silenced(process_group: int, ports: Sequence[int]) -> Iterator[None]:
    """Drop the packets that a process group's open connections send to some ports.

    That includes the kernel's acknowledgments, so the servers see a host that has vanished.
    """
    assert is_private(), "the rules must not affect other programs"
    listing = subprocess.run(["ss", "-Htnp"], check=True, capture_output=True, text=True).stdout
    with ExitStack() as rules:
        for source, destination, pid in re.findall(r":(\d+) +\S+:(\d+) .*?pid=(\d+)", listing):
            with suppress(ProcessLookupError):
                if int(destination) in ports and os.getpgid(int(pid)) == process_group:
                    rule = f"priority 0 ipproto tcp sport {source} dport {destination} blackhole"
                    _ip(f"rule add {rule}")
                    rules.callback(_ip, f"rule delete {rule}")
        yield


def round_trips(seconds: float) -> list[float]:
    """Measure the round trip of a TCP connection every 20 ms. Return the times in seconds."""
    deadline, times = time.monotonic() + seconds, []
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as near,
        listener.accept()[0] as far,
    ):
        while not times or time.monotonic() < deadline:
            started = time.monotonic()
            near.send(b"x")
            far.send(far.recv(1))
            near.recv(1)
            times.append(time.monotonic() - started)
            time.sleep(0.02)
    return times


def _delay_packets(device: int) -> None:
    os.setsid()  # A new session doesn't receive Ctrl-C, and has its own share of the CPU.
    parent = multiprocessing.parent_process().sentinel
    held: deque[tuple[float, bytes]] = deque()
    while True:
        # select() has a resolution of microseconds. poll() and epoll round up to milliseconds.
        timeout = max(0.0, held[0][0] - time.monotonic()) if held else None
        readable = select.select([device, parent], [], [], timeout)[0]
        if parent in readable:
            return
        if readable:
            held.append((time.monotonic() + ONE_WAY_SECONDS, os.read(device, MAX_PACKET_BYTES)))
        while held and held[0][0] <= time.monotonic():
            os.write(device, held.popleft()[1])


def _ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)
