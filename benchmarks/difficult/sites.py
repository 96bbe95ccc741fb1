"""The shop's servers, and the visitors that measure them."""

import asyncio
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import time
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

from benchmarks.results import ROOT
from benchmarks.systems.base import HOST, TIMEOUT_SECONDS

MAX_CLIENTS = 1100
"""The number of requests that a site accepts at once. It starts threads only as it needs them."""


class Site:
    """One gunicorn server, with a process group of its own. It stands for an application's host."""

    def __init__(
        self,
        database: dict[str, Any],
        directory: Path,
        workers: int = 1,
        threads: int = MAX_CLIENTS,
    ) -> None:
        self._log = directory / "sites.log"
        with (
            socket.create_server((HOST, 0), backlog=MAX_CLIENTS) as listener,
            self._log.open("ab") as log,
        ):
            self._port = listener.getsockname()[1]
            command = [
                sys.executable, "-m", "gunicorn", "--preload", "--timeout=0", "--log-level=warning",
                f"--bind=fd://{listener.fileno()}", f"--workers={workers}", f"--threads={threads}",
                f"--worker-connections={2 * MAX_CLIENTS}", "--no-control-socket",
                "benchmarks.difficult.shop",
            ]  # fmt: skip
            self._process = subprocess.Popen(
                command, cwd=ROOT, env=os.environ | {"DATABASE": json.dumps(database)},
                pass_fds=[listener.fileno()], stdout=log, stderr=log, process_group=0,
            )  # fmt: skip

    @property
    def process_group(self) -> int:
        return self._process.pid

    async def request(self, view: str, **parameters: float) -> str:
        """Return the body of a response. Raises OSError if the request fails."""
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                reader, writer = await asyncio.open_connection(HOST, self._port)
                with closing(writer):
                    writer.write(f"GET /{view}?{urlencode(parameters)} HTTP/1.0\r\n\r\n".encode())
                    head, _, body = (await reader.read()).decode().partition("\r\n\r\n")
        except TimeoutError:
            raise TimeoutError(f"/{view} took over {TIMEOUT_SECONDS:.0f} s") from None
        if head.split()[1:2] != ["200"]:
            raise OSError(f"/{view} failed: {self._log.read_text(errors='replace')[-250:]}")
        return body

    def freeze(self) -> None:
        os.killpg(self.process_group, signal.SIGSTOP)

    def close(self) -> None:
        if self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process_group, signal.SIGKILL)
            self._process.wait()


class _Visit(NamedTuple):
    start: float
    end: float
    is_served: bool


class Visitors:
    """The requests for one view, and their outcomes."""

    def __init__(self, site: Site, view: str) -> None:
        self._site, self._view = site, view
        self._visits: list[_Visit] = []

    async def visit(self) -> None:
        """Send one request. A request that is canceled counts as failed."""
        start, is_served = time.monotonic(), False
        try:
            with suppress(OSError):
                await self._site.request(self._view)
                is_served = True
        finally:
            self._visits.append(_Visit(start, time.monotonic(), is_served))

    async def repeat(self, until: asyncio.Event) -> None:
        """Act as one client, which sends a request as soon as its previous one has ended."""
        while not until.is_set():
            await self.visit()

    async def arrive(self, per_second: int, until: asyncio.Event) -> None:
        """Send requests at a fixed rate, however long the earlier ones take."""
        async with asyncio.TaskGroup() as visits:
            while not until.is_set():
                visits.create_task(self.visit())
                await asyncio.sleep(1 / per_second)

    def served_since(self, start: float) -> int:
        """Return the number of successful requests that began after `start`."""
        return sum(visit.is_served and visit.start >= start for visit in self._visits)

    def throughput(self, start: float, end: float) -> float:
        return len(self._successes(start, end)) / (end - start)

    def pause(self, start: float, end: float) -> float:
        """Return the longest time between `start` and `end` without a successful response."""
        return max(b - a for a, b in pairwise([start, *self._successes(start, end), end]))

    def _successes(self, start: float, end: float) -> list[float]:
        return [each.end for each in self._visits if each.is_served and start < each.end < end]

    @property
    def median(self) -> float:
        return statistics.median(visit.end - visit.start for visit in self._visits)

    @property
    def slowest(self) -> float:
        return max(visit.end - visit.start for visit in self._visits)

    @property
    def failures(self) -> int:
        return sum(not visit.is_served for visit in self._visits)
