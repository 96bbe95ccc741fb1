"""The ways in which clients misbehave, in the order in which they run and are published."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import network
from benchmarks.difficult.sites import MAX_CLIENTS, Site, Visitors
from benchmarks.results import Cell
from benchmarks.systems import raftsql
from benchmarks.systems.base import HOST, Cluster

PAGES_PER_SECOND, ORDERS_PER_SECOND = 20, 10
"""The rates at which the other clients arrive."""

MAX_PAUSE_SECONDS = 20
MAX_RELEASE_SECONDS = 75
"""The longest waits for orders to resume, and for the leader to release its memory."""

LIMITS = {"write_pause": MAX_PAUSE_SECONDS, "release": MAX_RELEASE_SECONDS}
"""The figures that are None if they exceed a limit."""

GRACE_SECONDS = 4
"""The time after orders have resumed in which the remaining requests must be answered."""

RELEASED_FRACTION = 0.75
"""The part of its growth that the leader must give back."""

WRITERS = 8


@dataclass(frozen=True)
class Event:
    name: str
    title: str
    run: Callable[[Stage], Awaitable[None]]
    figures: Mapping[str, str]
    """The titles of the figures to publish, by their keys in `Cell.figures`."""
    drops_packets: bool = False

    @property
    def scenario(self) -> str:
        return f"difficult-{self.name}"


@dataclass
class Watch:
    """What the other clients saw during a period."""

    pages: Visitors
    orders: Visitors
    start: float = field(default_factory=time.monotonic)
    end: float = 0.0
    has_resumed: bool = False

    @property
    def pauses(self) -> dict[str, float | None]:
        writes = self.orders.pause(self.start, self.end) if self.has_resumed else None
        return {"write_pause": writes, "read_pause": self.pages.pause(self.start, self.end)}


class Stage:
    """A cluster during one event, with the site of the other clients and the outside service."""

    def __init__(
        self,
        cluster: Cluster,
        database: dict[str, Any],
        cell: Cell,
        turn_seconds: float,
        shrink: int,
    ) -> None:
        self._cluster, self._database, self._cell, self._shrink = cluster, database, cell, shrink
        self.turn_seconds = turn_seconds
        self._leader = cluster.endpoint().ports[0]
        self._calls: asyncio.Queue[asyncio.StreamWriter] = asyncio.Queue()
        self._tasks: list[asyncio.Task[Any]] = []
        self._cleanup = AsyncExitStack()
        self.failures = 0
        """The number of the other clients' requests that failed or got no response."""

    async def play(self, event: Event) -> None:
        """Run an event, and store its figures in the cell."""
        term = self._term()
        async with self._cleanup:
            service = await asyncio.start_server(self._on_call, HOST, 0, backlog=MAX_CLIENTS)
            self._cleanup.callback(service.close)
            self._service_port = service.sockets[0].getsockname()[1]
            self.others = self.start_site()
            await self.others.request("order")
            try:
                await event.run(self)
            finally:
                await _cancel(self._tasks)
        self.record(failures=self.failures)
        if term is not None:
            self._cell.elections = self._term() - term

    def _term(self) -> int | None:
        if not isinstance(self._cluster, raftsql.Cluster):
            return None
        return int(self._cluster.status(self._cluster.endpoint().ports[0])["term"])

    def _on_call(self, _: asyncio.StreamReader, call: asyncio.StreamWriter) -> None:
        self._cleanup.callback(call.close)
        self._calls.put_nowait(call)

    def record(self, **figures: float | None) -> None:
        for name, value in figures.items():
            self._cell.figures[name] = value and round(value, 3)

    def clients(self, count: int) -> int:
        return max(WRITERS, count // self._shrink)

    def seconds(self, seconds: float) -> float:
        return max(0.5, seconds / self._shrink)

    def start_site(self, **options: int) -> Site:
        site = Site(self._database, self._cluster.directory, **options)
        return self._cleanup.enter_context(closing(site))

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine in the background, at most until the end of the event."""
        self._tasks.append(task := asyncio.create_task(work))
        return task

    def send(self, site: Site, view: str, **parameters: float) -> asyncio.Task[str]:
        """Start a request that calls the service."""
        return self.start(site.request(view, service=self._service_port, **parameters))

    async def next_call(self) -> asyncio.StreamWriter:
        """Wait until a request calls the service. It continues when the call is closed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_PAUSE_SECONDS):
                return await self._calls.get()
        raise TimeoutError(f"a request made no progress for {MAX_PAUSE_SECONDS} s")

    def vanish(self, site: Site) -> None:
        """Make a site's host disappear, without closing its connections."""
        site.freeze()
        self._cleanup.enter_context(network.silenced(site.process_group, self._cluster.ports))

    @asynccontextmanager
    async def watch(self) -> AsyncIterator[Watch]:
        """Let other clients browse and order during a block, and then until an order succeeds."""
        watch = Watch(Visitors(self.others, "page"), Visitors(self.others, "order"))
        done = asyncio.Event()
        arrivals = [
            self.start(watch.pages.arrive(PAGES_PER_SECOND, done)),
            self.start(watch.orders.arrive(ORDERS_PER_SECOND, done)),
        ]
        yield watch
        has_resumed = partial(watch.orders.served_since, time.monotonic())
        watch.has_resumed = await _wait_for(has_resumed, MAX_PAUSE_SECONDS) is not None
        watch.end = time.monotonic()
        done.set()
        await asyncio.wait(arrivals, timeout=GRACE_SECONDS)
        await _cancel(arrivals)
        self.failures += watch.pages.failures + watch.orders.failures

    def megabytes(self) -> float:
        """Return the memory of the leader's processes, with shared pages divided among them."""
        return (
            _kibibytes(self._cluster.processes[self._cluster.ports.index(self._leader)].pid) / 1024
        )


def _kibibytes(pid: int) -> int:
    """Return the proportional set size of a process and its descendants."""
    with suppress(OSError, ValueError):  # The process has exited.
        words = Path(f"/proc/{pid}/smaps_rollup").read_text().split()
        lists = Path(f"/proc/{pid}/task").glob("*/children")
        children = [int(child) for each in lists for child in each.read_text().split()]
        return int(words[words.index("Pss:") + 1]) + sum(map(_kibibytes, children))
    return 0


async def _cancel(tasks: list[asyncio.Task[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def _wait_for(
    condition: Callable[[], object], seconds: float, interval: float = 0.1
) -> float | None:
    """Return the time until a condition holds, or None if that takes more than `seconds`."""
    start = time.monotonic()
    while not condition():
        if time.monotonic() - start > seconds:
            return None
        await asyncio.sleep(interval)
    return time.monotonic() - start


async def _open_readers(
    stage: Stage, site: Site
) -> tuple[list[asyncio.Task[str]], list[asyncio.StreamWriter]]:
    """Make pages wait for the service, each after a read that saw another state of the data."""
    requests, calls = [], []
    for _ in range(stage.clients(250)):
        await stage.others.request("order")
        requests.append(stage.send(site, "page"))
        calls.append(await stage.next_call())
    return requests, calls


async def _idle(stage: Stage) -> None:
    site = stage.start_site()
    await site.request("page")
    async with stage.watch() as normal:
        await asyncio.sleep(2 * stage.turn_seconds)
    before = stage.megabytes()
    requests, calls = await _open_readers(stage, site)
    async with stage.watch() as watch:
        await asyncio.sleep(2 * stage.turn_seconds)
    growth = stage.megabytes() - before
    for call in calls:
        call.close()
    await asyncio.gather(*requests)
    site.close()
    async with stage.watch():  # A busy site must release the memory too.
        limit = before + growth * (1 - RELEASED_FRACTION)
        seconds = stage.seconds(MAX_RELEASE_SECONDS)
        release = await _wait_for(lambda: stage.megabytes() <= limit, seconds, interval=1)
    stage.record(latency=watch.pages.median / normal.pages.median, growth=growth, release=release)


async def _query(stage: Stage) -> None:
    requests, calls = await _open_readers(stage, stage.start_site())
    async with stage.watch() as watch:
        calls[0].write(str(stage.seconds(10)).encode())
        await requests[0]
    stage.record(slowest_page=watch.pages.slowest)


async def _lock(stage: Stage) -> None:
    site, done = stage.start_site(), asyncio.Event()
    buyers, count = Visitors(site, "order"), stage.clients(200)
    await asyncio.gather(*(site.request("page") for _ in range(count)))
    holder = stage.send(site, "lock", seconds=stage.seconds(5))
    (await stage.next_call()).close()
    async with stage.watch() as watch:
        clients = [stage.start(buyers.repeat(done)) for _ in range(count)]
        await holder
        done.set()
        await asyncio.gather(*clients)
    stage.failures += buyers.failures
    stage.record(slowest_page=watch.pages.slowest)


async def _crowd(stage: Stage) -> None:
    buyers, done = Visitors(stage.others, "order"), asyncio.Event()
    clients: list[asyncio.Task[None]] = []

    async def throughput(count: int) -> float:
        """Add clients, give each of them the time for one order, and then measure."""
        has_settled = partial(buyers.served_since, time.monotonic())
        clients.extend([stage.start(buyers.repeat(done)) for _ in range(count - len(clients))])
        await _wait_for(lambda: has_settled() >= count, MAX_PAUSE_SECONDS)
        start = time.monotonic()
        await asyncio.sleep(3 * stage.turn_seconds)
        return buyers.throughput(start, time.monotonic())

    few, many = await throughput(WRITERS), await throughput(stage.clients(1000))
    done.set()
    await asyncio.gather(*clients)
    stage.failures += buyers.failures
    stage.record(throughput=many / few)


async def _die(stage: Stage, *, workers: int, vanishes: bool) -> None:
    """Stop a site while one order is being paid. In raftsql, the others have read and now wait."""
    site = stage.start_site(workers=workers, threads=WRITERS // workers)
    pages = [stage.send(site, "page") for _ in range(WRITERS)]  # Connect every worker.
    for call in [await stage.next_call() for _ in pages]:
        call.close()
    await asyncio.gather(*pages)
    for _ in range(WRITERS):
        stage.send(site, "order")
    await stage.next_call()
    await asyncio.sleep(0.3)
    (stage.vanish if vanishes else Site.freeze)(site)
    async with stage.watch() as watch:
        await asyncio.sleep(2 * stage.turn_seconds)
    stage.record(**watch.pauses)


async def _migration(stage: Stage) -> None:
    site = stage.start_site()
    stage.send(site, "migrate")
    (await stage.next_call()).close()
    await asyncio.sleep(0.2)  # The slow statement is running.
    stage.vanish(site)
    async with stage.watch() as watch:
        pass
    is_undone = watch.has_resumed and "note" not in await stage.others.request("columns")
    stage.record(**watch.pauses, rolled_back=int(is_undone))


_SLOWEST_PAGE = {"slowest_page": "Slowest page (s)"}
_PAUSES = {"write_pause": "Orders paused (s)", "read_pause": "Pages paused (s)"}

EVENTS = [
    Event("idle", "250 transactions are idle after a read", _idle, {
        "latency": "Median page latency, relative to normal",
        "growth": "Growth of the leader (MB)",
        "release": f"Time until {RELEASED_FRACTION:.0%} of that is released (s)",
    }),
    Event("query", "One of them runs a query of 10 s", _query, _SLOWEST_PAGE),
    Event("lock", "200 threads wait 5 s for a lock", _lock, _SLOWEST_PAGE),
    Event("crowd", "8 clients become 1,000", _crowd, {"throughput": "Relative throughput"}),
    *(
        Event(f"{fault}-{kind}", f"{WRITERS} writing {kind} {fault}",
              partial(_die, workers=workers, vanishes=vanishes), _PAUSES, drops_packets=vanishes)
        for fault, vanishes in (("freeze", False), ("vanish", True))
        for kind, workers in (("threads", 1), ("processes", WRITERS))
    ),
    Event("vanish-migration", "A host vanishes during a migration", _migration,
          {"write_pause": _PAUSES["write_pause"], "rolled_back": "Rolled back by then"},
          drops_packets=True),
]  # fmt: skip
