"""A test network for machines without network namespaces, with one TCP proxy per directed link.

Each node connects to its peers through the proxies. While a link is cut, the proxies hold back all
data in that direction, regardless of which node opened the connection. A lost packet is modeled as
a retransmission delay. The proxies approximate how a partition looks to a TCP application, but the
kernel never sees any loss.
"""

import asyncio
import json
import random
from contextlib import suppress
from typing import Final

from tests.driver.exactly_once import proxy
from tests.faults.network import LINKS_VARIABLE, Link
from tests.support.ports import free_ports

MAX_NODES: Final = 8
RETRANSMIT_S: Final = 0.2
"""Delay in seconds that simulates a lost packet.

The value is Linux's minimum retransmission timeout.
"""
MAX_READ_BYTES: Final = 1 << 14
POLL_S: Final = 0.02
"""Interval in seconds at which a proxy checks whether its cut link has been restored."""


class Proxies(proxy.Proxies):
    """The network of one cluster."""

    name = "proxies"

    def __init__(self) -> None:
        numbers = range(1, MAX_NODES + 1)
        self._pairs = [(a, b) for a in numbers for b in numbers if a != b]
        ports = free_ports(MAX_NODES + len(self._pairs))
        self._node_ports = dict(zip(numbers, ports, strict=False))
        proxies = ports[MAX_NODES:]
        self._proxy_ports = dict(zip(self._pairs, proxies, strict=True))
        super().__init__(0, {}, fault_every_s=1.0)
        self._cut: set[Link] = set()
        self._delayed: set[Link] = set()
        self._delay_s = 0.0
        self._loss_percent = 0
        self._loss_rng = random.Random(0)
        self.start()

    async def _listen(self) -> None:
        self._servers = [
            await asyncio.start_server(
                lambda reader, writer, pair=index: self._accept(reader, writer, pair),  # type: ignore[misc]
                "127.0.0.1",
                proxy_port,
            )
            for index, proxy_port in enumerate(self._proxy_ports.values())
        ]

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int
    ) -> None:
        """Proxy one connection. `port` is the index of its (source, target) pair."""
        source, target = self._pairs[port]
        await self._wait_until_restored((source, target))
        try:
            upstream = await asyncio.open_connection("127.0.0.1", self._node_ports[target])
        except OSError:  # The node is down.
            writer.transport.abort()
            return
        await self._forward_until_closed(
            proxy.Link((writer, upstream[1])),
            self._forward((source, target), reader, upstream[1]),
            self._forward((target, source), upstream[0], writer),
        )

    async def _forward(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError):
            while data := await reader.read(MAX_READ_BYTES):
                await self._wait_until_restored(link)
                if link in self._delayed:
                    await asyncio.sleep(self._delay_s)
                if self._loss_rng.random() * 100 < self._loss_percent:
                    await asyncio.sleep(RETRANSMIT_S)
                writer.write(data)
                await writer.drain()

    async def _wait_until_restored(self, link: Link) -> None:
        while link in self._cut:  # noqa: ASYNC110 - another thread changes the set.
            await asyncio.sleep(POLL_S)

    # The `Network` interface.

    def address(self, node: int) -> str:
        return f"127.0.0.1:{self._node_ports[node]}"

    def wrap(self, node: int, command: list[str]) -> list[str]:
        return command

    def flags(self, node: int) -> list[str]:
        return ["--listen", self.address(node)]

    def environment(self, node: int) -> dict[str, str]:
        proxies = {
            self.address(target): f"127.0.0.1:{proxy_port}"
            for (source, target), proxy_port in self._proxy_ports.items()
            if source == node
        }
        return {LINKS_VARIABLE: json.dumps(proxies)}

    def cut(self, links: set[Link]) -> None:
        self._cut = set(links)

    def lose(self, percent: int) -> None:
        self._loss_percent = percent

    def delay(self, links: set[Link], seconds: float) -> None:
        self._delayed, self._delay_s = set(links), seconds

    def close(self) -> None:
        self._cut = set()
        self.stop()
