"""A test network that runs each node in its own Linux network namespace, connected by a bridge.

Partitions and packet loss are nftables rules in the receiving namespace. A delayed link is routed
through a TUN device (see `packet_delay`). The bridge has its own namespace, so the host has only
one extra interface, through which clients connect. The names of all namespaces and interfaces
contain the harness's process ID.
"""

import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from itertools import permutations
from typing import Final

from tests.faults.network import Link
from tests.faults.packet_delay import DEVICE, Distance, PacketDelayer, run_in_namespace
from tests.support.network_lock import changing_network

COMMAND_S: Final = 10.0
TRY_S: Final = 2.0
PORT: Final = 4001


def run(*command: str, text: str = "") -> str:
    """Run a command and return its output. Raise OSError with its stderr if it fails."""
    process = subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=COMMAND_S, check=False
    )
    if process.returncode:
        raise OSError(f"{' '.join(command)}: {process.stderr.strip()}")
    return process.stdout


class Namespaces:
    """The network of one cluster."""

    name = "namespaces"

    def __init__(self, distance: Distance | None = None) -> None:
        """Create the bridge and two namespaces. Raise OSError if the host doesn't allow it."""
        if os.geteuid() != 0 or not os.access(DEVICE, os.R_OK | os.W_OK):
            raise OSError("network namespaces require root and access to /dev/net/tun")
        self._suffix = f"{os.getpid() % 1_000_000:06d}"
        self._clients = f"rsf{self._suffix}"
        """The host's interface, which connects clients to the bridge."""
        self._hub = f"rsf{self._suffix}h"
        """The namespace that contains the bridge."""
        self._subnet = f"10.{213 + os.getpid() % 16}.{os.getpid() // 16 % 256}"
        self._namespaces: dict[int, str] = {}
        self._cut: set[Link] = set()
        self._loss_percent = 0
        self._delayed: set[Link] = set()
        self._is_distant = distance is not None
        self._delayer = PacketDelayer(distance or Distance())
        try:
            run("ip", "netns", "add", self._hub)
            run("ip", "-n", self._hub, "-batch", "-", text=_BRIDGE)
            with changing_network():
                run("ip", "-batch", "-", text=self._host_link_commands())
            run("ip", "-n", self._hub, "link", "set", "clients", "master", "bridge", "up")
            self._add(1)
            self._add(2)
            self._check_connectivity()
            self._update_routes()
        except OSError, subprocess.TimeoutExpired:
            self.close()
            raise

    def _host_link_commands(self) -> str:
        """Return the `ip` commands that connect the host to the bridge.

        Automatic IPv6 addresses are disabled. Otherwise, the kernel would add an address after a
        delay, and could disturb other tests that react to changes of the host's addresses.
        """
        return (
            f"link add {self._clients} type veth peer name clients netns {self._hub}\n"
            f"link set {self._clients} addrgenmode none\n"
            f"addr add {self._subnet}.254/24 dev {self._clients}\n"
            f"link set {self._clients} up\n"
        )

    def _host(self, node: int) -> str:
        return f"{self._subnet}.{node}"

    def address(self, node: int) -> str:
        if node not in self._namespaces:
            self._add(node)
            self._update_routes()
        return f"{self._host(node)}:{PORT}"

    def _add(self, node: int) -> None:
        namespace = f"rsf{self._suffix}n{node}"
        run("ip", "netns", "add", namespace)
        self._namespaces[node] = namespace
        pair = f"link add node{node} type veth peer name bridge netns {namespace}\n"
        run(
            "ip",
            "-n",
            self._hub,
            "-batch",
            "-",
            text=f"{pair}link set node{node} master bridge up\n",
        )
        up = f"addr add {self._host(node)}/24 dev bridge\nlink set bridge up\nlink set lo up\n"
        run("ip", "-n", namespace, "-batch", "-", text=up)
        # Routes are asymmetric when a link is delayed in only one direction.
        run(*self.wrap(node, ["sysctl", "-qw", *_NO_REVERSE_PATH_FILTER]))
        self._update_firewall(node)

    def _check_connectivity(self) -> None:
        """Raise OSError if the namespaces can't communicate, for example because of a host
        firewall.
        """
        with ExitStack() as stack:
            one, two = (
                stack.enter_context(run_in_namespace(self._namespaces[node], _socket))
                for node in (1, 2)
            )
            host = stack.enter_context(_socket())
            two.bind((self._host(2), PORT))
            for source in (one, host):
                source.sendto(b"?", (self._host(2), PORT))
                two.sendto(b"!", two.recvfrom(10)[1])
                source.recv(10)

    def wrap(self, node: int, command: list[str]) -> list[str]:
        return ["ip", "netns", "exec", self._namespaces[node], *command]

    def flags(self, node: int) -> list[str]:
        return ["--listen", self.address(node), "--insecure"]

    def environment(self, node: int) -> dict[str, str]:
        return {}

    def cut(self, links: set[Link]) -> None:
        changed = {target for _, target in self._cut ^ links}
        self._cut = set(links)
        for node in changed:
            self._update_firewall(node)

    def lose(self, percent: int) -> None:
        self._loss_percent = percent
        for node in self._namespaces:
            self._update_firewall(node)

    def delay(self, links: set[Link], seconds: float) -> None:
        self._delayer.seconds = seconds
        self._delayer.links = set(links)
        self._update_routes()

    def _update_routes(self) -> None:
        """Route the distant and the delayed links through the TUN devices."""
        links = set(permutations(self._namespaces, 2)) if self._is_distant else self._delayer.links
        for source in {source for source, _ in links}:
            if not self._delayer.has_device(source):
                self._delayer.open(source, self._namespaces[source])
        for _, target in links:
            if not self._delayer.has_device(target):
                self._delayer.open(target, self._namespaces[target])
        for source, target in links - self._delayed:
            destination = f"{self._host(target)}/32"
            run("ip", "-n", self._namespaces[source], "route", "replace", destination,
                "dev", "delay", "src", self._host(source))  # fmt: skip
            self._delayer.targets[self._host(target)] = target
        for source, target in self._delayed - links:
            with suppress(OSError):  # The route may already be gone.
                run(
                    "ip", "-n", self._namespaces[source], "route", "del", f"{self._host(target)}/32"
                )
        self._delayed = set(links)

    def _update_firewall(self, node: int) -> None:
        """Replace a node's firewall rules atomically."""
        cut = [self._host(source) for source, target in self._cut if target == node]
        lines = [f"ip saddr {host} drop" for host in sorted(cut)]
        if self._loss_percent:
            # Drop only packets between nodes, not those of clients.
            others = f"ip saddr {self._subnet}.0/24 ip saddr != {self._subnet}.254"
            match = (
                f"numgen random mod 100 < {self._loss_percent}" if self._loss_percent < 100 else ""
            )
            lines.append(f"{others} {match} drop")
        body = "\n".join(lines)
        text = (
            "flush ruleset\ntable ip faults {\nchain inbound {\n"
            f"type filter hook input priority 0;\n{body}\n}}\n}}\n"
        )
        run(*self.wrap(node, ["nft", "-f", "-"]), text=text)

    def close(self) -> None:
        self._delayer.close()
        # Delete the interface explicitly, because the kernel cleans up namespaces asynchronously.
        with changing_network(), suppress(OSError, subprocess.TimeoutExpired):
            run("ip", "link", "del", self._clients)
        for namespace in (*self._namespaces.values(), self._hub):
            with suppress(OSError, subprocess.TimeoutExpired):
                run("ip", "netns", "del", namespace)


def _socket() -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.settimeout(TRY_S)
    return sock


_NO_REVERSE_PATH_FILTER: Final = (
    "net.ipv4.conf.all.rp_filter=0",
    "net.ipv4.conf.default.rp_filter=0",
)
_BRIDGE: Final = "link add bridge type bridge\nlink set bridge up\n"
