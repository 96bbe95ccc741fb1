"""A constant-rate load for the soak test.

Latency is measured from the time at which an operation was due, so a stall counts against every
operation that it delays (no coordinated omission). The tables keep a constant size, because each
write either updates a row or replaces the oldest rows.
"""

import asyncio
import random
from collections import Counter
from typing import Any, Final, Self

import raftsql

CLIENTS: Final = 16
ROWS: Final = 5_000
WIDTH: Final = 200
TIMEOUT_S: Final = 30.0
SCHEMA: Final = """
CREATE TABLE account(id INTEGER PRIMARY KEY, balance INTEGER NOT NULL, note TEXT);
CREATE TABLE event(slot INTEGER PRIMARY KEY, client INTEGER, at DEFAULT CURRENT_TIMESTAMP, body);
CREATE INDEX event_client ON event(client);
CREATE TABLE queue(id INTEGER PRIMARY KEY AUTOINCREMENT, client INTEGER, body TEXT);
"""

Latencies = dict[str, float]


class Load:
    """The clients of the soak test, and their latencies since the last sample."""

    def __init__(self, urls: list[str], rate: float) -> None:
        """Divide the clients evenly among the databases at `urls`."""
        self._urls = urls
        self._interval = CLIENTS / rate
        self._connections: list[Any] = []
        self._rngs = [random.Random(f"soak {number}") for number in range(CLIENTS)]
        self._offsets = [rng.uniform(0, self._interval) for rng in self._rngs]
        self.operations: Counter[str] = Counter()
        self._latencies: dict[str, list[float]] = {}

    async def __aenter__(self) -> Self:
        for url in self._urls:
            await self._prepare(url)
        urls = (self._urls[number % len(self._urls)] for number in range(CLIENTS))
        self._connections = [await self._connection(url) for url in urls]
        return self

    async def __aexit__(self, *_: object) -> None:
        for connection in self._connections:
            await connection.close()

    async def _prepare(self, url: str) -> None:
        """Create the tables, and fill them to their steady-state size."""
        rng = random.Random("soak")
        async with await self._connection(url) as connection:
            await connection.executescript(SCHEMA)
            accounts = [(number, 1000, _text(rng)) for number in range(ROWS)]
            await connection.executemany("INSERT INTO account VALUES(?, ?, ?)", accounts)
            events = [(slot, slot % CLIENTS, _text(rng)) for slot in range(ROWS)]
            await connection.executemany(
                "INSERT INTO event(slot, client, body) VALUES(?, ?, ?)", events
            )
            queued = [(slot % CLIENTS, _text(rng)) for slot in range(ROWS)]
            await connection.executemany("INSERT INTO queue(client, body) VALUES(?, ?)", queued)

    async def _connection(self, url: str) -> Any:
        return await raftsql.AsyncConnection.connect(url, autocommit=True, timeout=TIMEOUT_S)

    async def run(self, seconds: float) -> None:
        """Run the operations that are due within `seconds`. Any error ends the run."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(CLIENTS):
                tasks.create_task(self._client(number, seconds))

    async def _client(self, number: int, seconds: float) -> None:
        connection = self._connections[number]
        rng = self._rngs[number]
        loop = asyncio.get_running_loop()
        due = loop.time() + self._offsets[number]
        end = loop.time() + seconds
        while due < end:
            await asyncio.sleep(max(0.0, due - loop.time()))
            kind = rng.choices(list(KINDS), WEIGHTS)[0]
            await KINDS[kind](connection, number, rng)
            self.operations[kind] += 1
            self._latencies.setdefault("reads" if kind in READS else "writes", []).append(
                (loop.time() - due) * 1000
            )
            due += self._interval

    def latencies(self) -> Latencies:
        """Return percentiles of the latencies since the last call, in milliseconds, and clear the
        samples.
        """
        latencies, self._latencies = self._latencies, {}
        percentiles = {}
        for kind, times in latencies.items():
            times.sort()
            percentiles[f"{kind}_p50_ms"] = times[len(times) // 2]
            percentiles[f"{kind}_p99_ms"] = times[len(times) * 99 // 100]
        return percentiles


def _text(rng: random.Random) -> str:
    return rng.randbytes(WIDTH // 2).hex()


async def _update(connection: Any, client: int, rng: random.Random) -> None:
    sql = "UPDATE account SET balance = balance + ?, note = ? WHERE id = ?"
    await connection.execute(sql, (rng.randint(-9, 9), _text(rng), rng.randrange(ROWS)))


async def _replace(connection: Any, client: int, rng: random.Random) -> None:
    sql = "INSERT OR REPLACE INTO event(slot, client, body) VALUES(?, ?, ?)"
    await connection.execute(sql, (rng.randrange(ROWS), rng.randrange(CLIENTS), _text(rng)))


async def _queue(connection: Any, client: int, rng: random.Random) -> None:
    """Append a row to the queue, and delete the oldest rows."""
    await connection.execute("INSERT INTO queue(client, body) VALUES(?, ?)", (client, _text(rng)))
    await connection.execute(
        "DELETE FROM queue WHERE id <= (SELECT max(id) FROM queue) - ?", (ROWS,)
    )


async def _transfer(connection: Any, client: int, rng: random.Random) -> None:
    source, target = rng.sample(range(ROWS), 2)
    move = "UPDATE account SET balance = balance + ? WHERE id = ?"
    async with connection.transaction("IMMEDIATE"):
        await connection.execute(move, (-1, source))
        await connection.execute(move, (1, target))


async def _read(connection: Any, client: int, rng: random.Random) -> None:
    cursor = await connection.execute("SELECT * FROM account WHERE id = ?", (rng.randrange(ROWS),))
    await cursor.fetchall()


async def _scan(connection: Any, client: int, rng: random.Random) -> None:
    """Read a few hundred rows with session consistency, which a follower may serve."""
    cursor = await connection.execute(
        "SELECT * FROM event WHERE client = ?", (rng.randrange(CLIENTS),), consistency="session"
    )
    await cursor.fetchall()


async def _page(connection: Any, client: int, rng: random.Random) -> None:
    """Read twice in one transaction, which always runs in a read worker."""
    async with connection.transaction("DEFERRED"):
        await _read(connection, client, rng)
        await _read(connection, client, rng)


KINDS: Final = {
    "update": _update,
    "replace": _replace,
    "queue": _queue,
    "transfer": _transfer,
    "read": _read,
    "scan": _scan,
    "page": _page,
}
WEIGHTS: Final = (30, 15, 10, 10, 25, 5, 5)
READS: Final = {"read", "scan", "page"}
