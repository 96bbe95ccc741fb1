"""A TCP proxy in front of each node that drops responses and resets connections.

Faults affect only client connections, which are recognized by their preamble. A fault is triggered
by a response, so the request has always reached the node. A faulty driver would then apply the
write twice, or wrongly report that the write failed.
"""

import asyncio
import random
import threading
import time
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, Final

from raftsql_common.frames import PREAMBLE
from tests.support.ports import stop_listening

MAX_READ_BYTES: Final = 1 << 16
FAULTS: Final = {"cut": 4, "drop_responses": 6, "drop_requests": 3, "hang": 1}
"""The relative frequency of each fault.

- cut: reset the connection immediately.
- drop_responses: drop responses for a while, then reset the connection.
- drop_requests: drop requests for a while, then reset the connection.
- hang: drop responses and leave the connection open.
"""
MAX_DROP_S: Final = 0.15
"""Maximum time in seconds for which data is dropped before the connection is reset."""


class Link:
    """One proxied connection."""

    def __init__(self, writers: tuple[asyncio.StreamWriter, asyncio.StreamWriter]) -> None:
        self._writers = writers
        self.is_client = False
        self.drops_responses = self.drops_requests = self.is_faulty = False

    def cut(self) -> None:
        """Reset both sides of the connection."""
        for writer in self._writers:
            with suppress(RuntimeError):  # The loop is closing.
                writer.transport.abort()


class Proxies:
    """One proxy for each node.

    The proxies run in a background thread, and one seed determines all of their faults.
    """

    def __init__(self, seed: int, targets: dict[int, int], *, fault_every_s: float) -> None:
        self.injected: Counter[str] = Counter()
        self._targets = targets
        """Maps each proxy port to the port of its node."""
        self._rng = random.Random(seed)
        self._every_s = fault_every_s
        self._next_at = float("inf")
        self._links: set[Link] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="proxies")

    def start(self) -> None:
        """Start listening, with fault injection disabled."""
        self._thread.start()
        asyncio.run_coroutine_threadsafe(self._listen(), self._loop).result(10)

    async def _listen(self) -> None:
        self._servers = [
            await asyncio.start_server(
                lambda reader, writer, port=target: self._accept(reader, writer, port),  # type: ignore[misc]
                "127.0.0.1",
                port_to_bind,
            )
            for port_to_bind, target in self._targets.items()
        ]

    def enable_faults(self) -> None:
        """Enable fault injection."""
        self._next_at = time.monotonic()

    def heal(self) -> None:
        """Disable fault injection and reset the connections that have an active fault."""
        self._next_at = float("inf")
        self._loop.call_soon_threadsafe(self._cut_faulty_links)

    def _cut_faulty_links(self) -> None:
        for link in self._links:
            if link.is_faulty:
                link.cut()

    def stop(self) -> None:
        """Close all connections and stop the thread."""
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(10)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)
        self._loop.close()

    async def _end(self) -> None:
        for server in self._servers:
            await stop_listening(server)
        for link in list(self._links):
            link.cut()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _accept(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int
    ) -> None:
        task = self._loop.create_task(self._serve(reader, writer, port))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: writer.transport.abort())  # It may have no link yet.

    async def _serve(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int
    ) -> None:
        try:
            to_reader, to_writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:  # The node is down.
            writer.transport.abort()
            return
        link = Link((writer, to_writer))
        await self._forward_until_closed(
            link, self._requests(link, reader, to_writer), self._responses(link, to_reader, writer)
        )

    async def _forward_until_closed(self, link: Link, *pumps: Coroutine[Any, Any, None]) -> None:
        """Forward data in both directions until either direction closes."""
        self._links.add(link)
        directions = [self._loop.create_task(pump) for pump in pumps]
        try:
            await asyncio.wait(directions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._links.discard(link)
            link.cut()
            for direction in directions:
                direction.cancel()
            await asyncio.gather(*directions, return_exceptions=True)

    async def _requests(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        seen = b""
        with suppress(OSError):
            while data := await reader.read(MAX_READ_BYTES):
                if len(seen) < len(PREAMBLE):
                    seen += data
                    link.is_client = seen.startswith(PREAMBLE)
                if not link.drops_requests:
                    writer.write(data)
                    await writer.drain()

    async def _responses(
        self, link: Link, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with suppress(OSError):
            while data := await reader.read(MAX_READ_BYTES):
                if link.is_client and not link.is_faulty and time.monotonic() >= self._next_at:
                    self._inject_fault(link)
                if not link.drops_responses:
                    writer.write(data)
                    await writer.drain()

    def _inject_fault(self, link: Link) -> None:
        kind = self._rng.choices(list(FAULTS), list(FAULTS.values()))[0]
        self.injected[kind] += 1
        self._next_at = time.monotonic() + self._rng.expovariate(1 / self._every_s)
        link.is_faulty = True
        link.drops_requests = kind == "drop_requests"
        link.drops_responses = not link.drops_requests
        if kind == "cut":
            link.cut()
        elif kind != "hang":
            self._loop.call_later(self._rng.uniform(0.005, MAX_DROP_S), link.cut)
