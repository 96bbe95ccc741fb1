"""Workloads for raftsql, through the blocking and asyncio drivers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

import uvloop

import raftsql
from benchmarks.loads import Request, closed, run_single_client
from benchmarks.results import OURS, Measured
from benchmarks.work import (
    BIG,
    FILLED_ROWS,
    INSERT,
    MIXED_READS,
    NAME,
    RANGE,
    RANGE_FROM,
    READ_ID,
    SELECT,
    Client,
    Work,
)
from tests.support.nodes import Nodes

TIMEOUT_S = 60.0


class Raftsql:
    """An asyncio client with one connection per task. The first address is the leader."""

    by = OURS

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)

    def url(self, at: str = "leader") -> str:
        """Return a URL for all nodes, or for a single follower."""
        chosen = self.addresses[-1:] if at == "follower" else self.addresses
        return f"raftsql://{','.join(chosen)}/"

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a workload in a new event loop."""
        if work.at == "follower" and len(self.addresses) < 2:
            return None
        return self.send_request(request_for(work), at=work.at, clients=clients, seconds=seconds)

    def send_request(
        self, send_request: Request, *, at: str = "leader", clients: int, seconds: float
    ) -> Measured:
        """Measure `clients` tasks that each call `send_request` repeatedly."""
        url = self.url(at)
        connect = partial(raftsql.AsyncConnection.connect, url, autocommit=True, timeout=TIMEOUT_S)
        return uvloop.run(closed(connect, send_request, clients=clients, seconds=seconds))

    def fill(self) -> None:
        """Create and populate the table `foo`."""
        with raftsql.connect(self.url(), autocommit=True, timeout=TIMEOUT_S) as connection:
            connection.execute("CREATE TABLE foo (id INTEGER PRIMARY KEY, name TEXT)")
            connection.executemany(INSERT, [(NAME,)] * FILLED_ROWS)


class Blocking(Raftsql):
    """A single blocking client, like a web server's worker process."""

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a single-row workload."""
        send_request = _BLOCKING.get(work.kind)
        if clients > 1 or send_request is None:
            return None
        with raftsql.connect(self.url(work.at), autocommit=True, timeout=TIMEOUT_S) as connection:
            return run_single_client(partial(send_request, connection, work), seconds=seconds)


def _insert_blocking(connection: raftsql.Connection, work: Work) -> None:
    connection.execute(INSERT, (work.name,))


def _read_blocking(connection: raftsql.Connection, work: Work) -> None:
    connection.execute(SELECT, (READ_ID,), consistency=work.level).fetchone()


_BLOCKING: Final[dict[str, Callable[[raftsql.Connection, Work], None]]] = {
    "insert": _insert_blocking,
    "read": _read_blocking,
}


def request_for(work: Work) -> Callable[[Any], Awaitable[object]]:
    """Return the function that a client calls repeatedly to run the workload `work`."""
    return {
        "insert": _insert, "batch": _batch, "read": _read,
        "range": _range, "big": _big, "mixed": _mixed,
    }[work.kind](work)  # fmt: skip


def _insert(work: Work) -> Callable[[Any], Awaitable[object]]:
    values = (work.name,)
    return lambda connection: connection.execute(INSERT, values)


def _batch(work: Work) -> Callable[[Any], Awaitable[object]]:
    rows = [(work.name,)] * work.rows

    async def send_request(connection: Any) -> None:
        if work.inside:
            await connection.execute("BEGIN")
        await connection.executemany(INSERT, rows)
        if work.inside:
            await connection.execute("COMMIT")

    return send_request


def _read(work: Work) -> Callable[[Any], Awaitable[object]]:
    async def send_request(connection: Any) -> object:
        cursor = await connection.execute(SELECT, (READ_ID,), consistency=work.level)
        return await cursor.fetchone()

    return send_request


def _range(work: Work) -> Callable[[Any], Awaitable[object]]:
    values = (RANGE_FROM, RANGE_FROM + work.rows)

    async def send_request(connection: Any) -> object:
        return await (await connection.execute(RANGE, values, consistency=work.level)).fetchall()

    return send_request


def _big(work: Work) -> Callable[[Any], Awaitable[object]]:
    async def send_request(connection: Any) -> object:
        cursor = await connection.execute(BIG, (work.rows,), consistency=work.level)
        return await cursor.fetchall()

    return send_request


def _mixed(work: Work) -> Callable[[Any], Awaitable[object]]:
    write, read, turn = _insert(work), _read(work), 0

    async def send_request(connection: Any) -> object:
        nonlocal turn
        turn += 1
        return await (write if turn % (MIXED_READS + 1) == 0 else read)(connection)

    return send_request


class Cluster(Nodes):
    """A raftsql cluster and its benchmark clients."""

    clients: Sequence[Client] = ()

    def __enter__(self) -> Cluster:
        super().__enter__()
        leader = self.wait_for_leader(voters=len(self.addresses))
        others = [one for k, one in enumerate(self.addresses, 1) if k != leader]
        self.clients = [Raftsql([self.addresses[leader - 1], *others])]
        return self

    def pids(self) -> list[int]:
        """Return the process IDs of the running nodes."""
        return [one.pid for one in self.processes.values() if one.poll() is None]
