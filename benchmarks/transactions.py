"""Interactive transactions in raftsql's default mode, in CONCURRENT mode, and in PostgreSQL.

    python -m benchmarks.transactions [--postgres DIR] [--only tpc-b order] [--turns 3]

Each client pauses after every statement, to simulate network latency and the application's own
work. Without that pause, a benchmark on loopback hides the cost of holding a lock.

raftsql runs on three nodes, and its transactions are serializable. PostgreSQL runs with one
synchronous standby at its default isolation level, READ COMMITTED. Both systems acknowledge a
commit once it is stored on two disks. All clients are asyncio tasks in this process. The systems
are measured alternately, in short runs called turns, because the speed of a shared machine varies
from minute to minute. The data is checked after every turn.

The TPC workloads are derived from the specifications and scaled down, so the results are not
comparable with published TPC results.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import re
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, Protocol

import asyncpg
import uvloop

import raftsql
from benchmarks.peers.postgres import PostgresServers
from benchmarks.peers.processes import NotInstalled
from benchmarks.raftsql_loads import TIMEOUT_S, Cluster

WARM_UP_S = 0.5
"""Unmeasured warm-up time before each run, in seconds."""
SLOW_TRANSACTION_S = 0.2
"""Time for which the slow client keeps each transaction open, in seconds."""
OTHER_CLIENTS = 4
"""Number of clients that insert rows concurrently with the slow client."""

DEFAULT, CONCURRENT, POSTGRES = "raftsql, default", "raftsql, CONCURRENT", "PostgreSQL"

Execute = Callable[..., Awaitable[Sequence[Any]]]
"""A function that runs a statement with values for its `?` placeholders, and returns the rows."""
Transaction = Callable[[Execute], Awaitable[None]]
"""A function that runs the statements between BEGIN and COMMIT.

The function is called again if the transaction is retried.
"""
Attempt = Callable[[], Awaitable[None]]


# Workloads.


@dataclass(frozen=True)
class Workload:
    """A schema and the transaction to run against it.

    All SQL is valid in both SQLite and PostgreSQL.
    """

    name: str
    setup: Sequence[str]
    """The statements that create the data.

    The placeholder `{id}` is replaced with the column type of a generated primary key.
    """
    draw: Callable[[Random], Transaction]
    """A function that returns a transaction with random inputs."""
    counted_table: str
    """The table to which each transaction adds exactly one row."""
    invariants: Sequence[str]
    """Conditions that hold after any number of transactions."""
    time_factor: int = 1
    """Factor by which to lengthen each run. A run must last much longer than one transaction."""


def _fill(table: str, count: int, columns: str) -> str:
    """Return an INSERT that generates `count` rows.

    `columns` is a SELECT list, which may refer to the zero-based row number as `i`.
    """
    numbers = f"n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < {count})"
    return f"WITH RECURSIVE {numbers} INSERT INTO {table} SELECT {columns} FROM n"


BRANCHES, TELLERS, ACCOUNTS = 100, 1_000, 100_000


def _tpc_b(rng: Random) -> Transaction:
    account, teller = rng.randrange(ACCOUNTS), rng.randrange(TELLERS)
    branch, delta = teller % BRANCHES, rng.randint(-5_000, 5_000)

    async def transaction(execute: Execute) -> None:
        await execute("UPDATE accounts SET balance = balance + ? WHERE id = ?", delta, account)
        await execute("SELECT balance FROM accounts WHERE id = ?", account)
        await execute("UPDATE tellers SET balance = balance + ? WHERE id = ?", delta, teller)
        await execute("UPDATE branches SET balance = balance + ? WHERE id = ?", delta, branch)
        await execute(
            "INSERT INTO history VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP)",
            account, teller, branch, delta,
        )  # fmt: skip

    return transaction


TPC_B = Workload(
    "tpc-b",
    setup=[
        "CREATE TABLE branches (id INTEGER PRIMARY KEY, balance BIGINT)",
        "CREATE TABLE tellers (id INTEGER PRIMARY KEY, branch INT, balance BIGINT)",
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, branch INT, balance BIGINT)",
        "CREATE TABLE history (account INT, teller INT, branch INT, delta INT, at TIMESTAMP)",
        _fill("branches", BRANCHES, "i, 0"),
        _fill("tellers", TELLERS, f"i, i % {BRANCHES}, 0"),
        _fill("accounts", ACCOUNTS, f"i, i % {BRANCHES}, 0"),
    ],
    draw=_tpc_b,
    counted_table="history",
    invariants=[
        f"(SELECT sum(balance) FROM {table}) = (SELECT coalesce(sum(delta), 0) FROM history)"
        for table in ("branches", "tellers", "accounts")
    ],
)

CUSTOMERS, ITEMS_PER_ORDER = 10_000, 3


def _order(rng: Random) -> Transaction:
    """Return a typical ORM transaction: load a customer, then insert an order and its items."""
    customer = rng.randrange(CUSTOMERS)
    prices = [rng.randint(100, 10_000) for _ in range(ITEMS_PER_ORDER)]

    async def transaction(execute: Execute) -> None:
        await execute("SELECT id, name FROM customers WHERE id = ? LIMIT 21", customer)
        sql = "INSERT INTO orders (customer_id, total) VALUES (?, ?) RETURNING id"
        ((order,),) = await execute(sql, customer, sum(prices))
        for price in prices:
            sql = "INSERT INTO order_items (order_id, price) VALUES (?, ?) RETURNING id"
            await execute(sql, order, price)

    return transaction


ORDER = Workload(
    "order",
    setup=[
        "CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT)",
        """CREATE TABLE orders (
            id {id}, customer_id INT REFERENCES customers DEFERRABLE INITIALLY DEFERRED, total INT
        )""",
        """CREATE TABLE order_items (
            id {id}, order_id INT REFERENCES orders DEFERRABLE INITIALLY DEFERRED, price INT
        )""",
        "CREATE INDEX orders_by_customer ON orders (customer_id)",
        "CREATE INDEX items_by_order ON order_items (order_id)",
        _fill("customers", CUSTOMERS, "i, 'customer ' || i"),
    ],
    draw=_order,
    counted_table="orders",
    invariants=[
        f"(SELECT count(*) FROM order_items) = {ITEMS_PER_ORDER} * (SELECT count(*) FROM orders)",
        """NOT EXISTS (
            SELECT 1 FROM orders
            WHERE total IS DISTINCT FROM
                (SELECT sum(price) FROM order_items WHERE order_id = orders.id)
        )""",
    ],
)

WAREHOUSES, DISTRICTS, DISTRICT_CUSTOMERS, ITEMS = 10, 100, 300, 10_000


def _new_order(rng: Random) -> Transaction:
    """Return a simplified TPC-C new-order transaction.

    Remote warehouses, skewed item selection and deliberate rollbacks are omitted.
    """
    district = rng.randrange(DISTRICTS)
    warehouse = district % WAREHOUSES
    customer = district * DISTRICT_CUSTOMERS + rng.randrange(DISTRICT_CUSTOMERS)
    items = sorted(rng.sample(range(ITEMS), rng.randint(5, 15)))  # Sorted, to avoid deadlocks.
    quantities = [rng.randint(1, 10) for _ in items]

    async def transaction(execute: Execute) -> None:
        await execute("SELECT tax FROM warehouse WHERE id = ?", warehouse)
        await execute("SELECT discount, name FROM customer WHERE id = ?", customer)
        sql = "UPDATE district SET last_order = last_order + 1 WHERE id = ? RETURNING last_order"
        ((order,),) = await execute(sql, district)
        sql = "INSERT INTO customer_order VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP)"
        await execute(sql, district, order, customer, len(items))
        await execute("INSERT INTO new_order VALUES (?, ?)", district, order)
        for number, (item, quantity) in enumerate(zip(items, quantities, strict=True)):
            ((price,),) = await execute("SELECT price FROM item WHERE id = ?", item)
            await execute(
                "UPDATE stock SET quantity = (quantity - ? + 81) % 91 + 10, sold = sold + ?"
                " WHERE warehouse = ? AND item = ? RETURNING quantity",
                quantity, quantity, warehouse, item,
            )  # fmt: skip
            sql = "INSERT INTO order_line VALUES (?, ?, ?, ?, ?, ?)"
            await execute(sql, district, order, number, item, quantity, quantity * price)

    return transaction


NEW_ORDER = Workload(
    "new-order",
    setup=[
        "CREATE TABLE warehouse (id INTEGER PRIMARY KEY, tax INT)",
        "CREATE TABLE district (id INTEGER PRIMARY KEY, last_order INT)",
        "CREATE TABLE customer (id INTEGER PRIMARY KEY, discount INT, name TEXT)",
        "CREATE TABLE item (id INTEGER PRIMARY KEY, price INT)",
        """CREATE TABLE stock (
            warehouse INT, item INT, quantity INT, sold INT, PRIMARY KEY (warehouse, item)
        )""",
        """CREATE TABLE customer_order (
            district INT, id INT, customer INT, lines INT, at TIMESTAMP, PRIMARY KEY (district, id)
        )""",
        "CREATE TABLE new_order (district INT, id INT, PRIMARY KEY (district, id))",
        """CREATE TABLE order_line (
            district INT, order_id INT, number INT, item INT, quantity INT, amount INT,
            PRIMARY KEY (district, order_id, number)
        )""",
        _fill("warehouse", WAREHOUSES, "i, i"),
        _fill("district", DISTRICTS, "i, 0"),
        _fill("customer", DISTRICTS * DISTRICT_CUSTOMERS, "i, i % 50, 'customer ' || i"),
        _fill("item", ITEMS, "i, 100 + i"),
        _fill("stock", WAREHOUSES * ITEMS, f"i / {ITEMS}, i % {ITEMS}, 10 + i % 91, 0"),
    ],
    draw=_new_order,
    counted_table="customer_order",
    invariants=[
        """NOT EXISTS (
            SELECT 1 FROM district AS d
            WHERE last_order <> (SELECT count(*) FROM new_order WHERE district = d.id)
        )""",
        "(SELECT coalesce(sum(lines), 0) FROM customer_order) = (SELECT count(*) FROM order_line)",
        "(SELECT coalesce(sum(quantity), 0) FROM order_line) = (SELECT sum(sold) FROM stock)",
    ],
    time_factor=2,
)

WORKLOADS = (TPC_B, ORDER, NEW_ORDER)

SLOW_CLIENT = "slow-client"
SLOW_CLIENT_SETUP = [f"CREATE TABLE {name} (id {{id}}, body TEXT)" for name in ("events", "notes")]
SLOW_CLIENT_TABLES = {"none": None, "same table": "events", "another table": "notes"}
"""The table into which the slow client inserts. The other clients insert into `events`."""


# Clients.


class Client(Protocol):
    """A connection in autocommit mode."""

    generated_id: str

    async def execute(self, sql: str, *values: object) -> Sequence[Any]: ...

    async def run(self, attempt: Attempt) -> None:
        """Call `attempt` in a transaction and commit. Retry the transaction after a conflict."""

    async def close(self) -> None: ...


Connect = Callable[[], Awaitable[Client]]


class RaftsqlClient:
    generated_id = "INTEGER PRIMARY KEY AUTOINCREMENT"

    def __init__(self, connection: raftsql.AsyncConnection) -> None:
        self._connection = connection

    @classmethod
    async def connect(cls, url: str, **options: Any) -> Client:
        connect = raftsql.AsyncConnection.connect
        client = cls(await connect(url, autocommit=True, timeout=TIMEOUT_S, **options))
        await client.execute("PRAGMA foreign_keys = ON")
        return client

    async def execute(self, sql: str, *values: object) -> Sequence[Any]:
        return await (await self._connection.execute(sql, values)).fetchall()

    async def run(self, attempt: Attempt) -> None:
        await self._connection.run_transaction(lambda _: attempt())

    async def close(self) -> None:
        await self._connection.close()


class PostgresClient:
    generated_id = "INTEGER PRIMARY KEY GENERATED BY DEFAULT AS IDENTITY"

    def __init__(self, connection: asyncpg.Connection) -> None:
        self._connection = connection

    @classmethod
    async def connect(cls, address: str) -> Client:
        return cls(await asyncpg.connect(f"postgresql://bench@{address}/postgres", ssl=False))

    async def execute(self, sql: str, *values: object) -> Sequence[Any]:
        return await self._connection.fetch(_number_placeholders(sql), *values)

    async def run(self, attempt: Attempt) -> None:
        async with self._connection.transaction():  # These workloads cannot deadlock.
            await attempt()

    async def close(self) -> None:
        await self._connection.close()


@cache
def _number_placeholders(sql: str) -> str:
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"${next(numbers)}", sql)


@asynccontextmanager
async def connected(connect: Connect, count: int) -> AsyncIterator[list[Client]]:
    """Open `count` connections for the duration of a block."""
    async with AsyncExitStack() as stack:
        clients = []
        for _ in range(count):
            clients.append(await connect())
            stack.push_async_callback(clients[-1].close)
        yield clients


# Measuring.


class TurnOver(Exception):
    """Raised to roll back a transaction that is still open when the measurement ends."""


class Turn:
    """One measurement of one system. Timing starts when the object is created."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._start = time.monotonic() + WARM_UP_S
        self.acknowledged = 0
        """The number of commits, including those outside the measured time."""
        self.commits = 0
        self.retried = 0
        """The number of measured commits that needed more than one attempt."""
        self.is_consistent = False

    @property
    def is_over(self) -> bool:
        return time.monotonic() >= self._start + self._seconds

    @property
    def rate(self) -> float:
        return self.commits / self._seconds

    def count_commit(self, attempts: int = 1) -> None:
        self.acknowledged += 1
        if 0 <= time.monotonic() - self._start < self._seconds:
            self.commits += 1
            self.retried += attempts > 1


async def commit(client: Client, transaction: Transaction, turn: Turn, delay_s: float) -> int:
    """Commit a transaction with a pause after each statement. Return the number of attempts."""
    attempts = 0

    async def execute_and_pause(sql: str, *values: object) -> Sequence[Any]:
        rows = await client.execute(sql, *values)
        if turn.is_over:
            raise TurnOver
        await asyncio.sleep(delay_s)
        return rows

    async def attempt() -> None:
        nonlocal attempts
        attempts += 1
        await transaction(execute_and_pause)

    await client.run(attempt)
    return attempts


async def measure(
    connect: Connect, workload: Workload, client_count: int, seconds: float, delay_s: float
) -> Turn:
    """Run a workload in a closed loop, and then check the data."""

    async def run_client(client: Client) -> None:
        rng = Random()
        await asyncio.sleep(rng.uniform(0, WARM_UP_S / 2))  # Stagger the clients.
        with suppress(TurnOver):
            while not turn.is_over:
                turn.count_commit(await commit(client, workload.draw(rng), turn, delay_s))

    async with connected(connect, client_count) as clients:
        rows_before = await _count_rows(clients[0], workload.counted_table)
        turn = Turn(seconds * workload.time_factor)
        await asyncio.gather(*map(run_client, clients))
        added = await _count_rows(clients[0], workload.counted_table) - rows_before
        ((holds,),) = await clients[0].execute(f"SELECT {' AND '.join(workload.invariants)}")
        turn.is_consistent = bool(holds) and added == turn.acknowledged
    return turn


async def measure_slow_client(connect: Connect, slow_table: str | None, seconds: float) -> Turn:
    """Measure autocommit inserts while one client runs slow transactions on `slow_table`."""
    slow_commits = 0

    async def run_other_client(client: Client) -> None:
        while not turn.is_over:
            await client.execute("INSERT INTO events (body) VALUES (?)", "fast")
            turn.count_commit()

    async def insert(execute: Execute) -> None:
        await execute(f"INSERT INTO {slow_table} (body) VALUES (?) RETURNING id", "slow")

    async def run_slow_client(client: Client) -> None:
        nonlocal slow_commits
        with suppress(TurnOver):
            while slow_table is not None:
                turn.retried += await commit(client, insert, turn, SLOW_TRANSACTION_S) > 1
                slow_commits += 1

    async def count_rows(client: Client) -> int:
        return await _count_rows(client, "events") + await _count_rows(client, "notes")

    async with connected(connect, 1 + OTHER_CLIENTS) as (slow, *others):
        rows_before = await count_rows(slow)
        turn = Turn(seconds)
        await asyncio.gather(run_slow_client(slow), *map(run_other_client, others))
        added = await count_rows(slow) - rows_before
        turn.is_consistent = added == turn.acknowledged + slow_commits
    return turn


async def _count_rows(client: Client, table: str) -> int:
    ((count,),) = await client.execute(f"SELECT count(*) FROM {table}")
    return count


async def set_up(systems: dict[str, Connect], statements: Sequence[str]) -> None:
    """Create a workload's data in each database. The two raftsql modes share one cluster."""
    for name in systems.keys() - {CONCURRENT}:
        async with connected(systems[name], 1) as (client,):
            for sql in statements:
                await client.execute(sql.format(id=client.generated_id))


# Reporting.

Results = dict[str, list[Turn]]
"""The measurements for each system, or for each slow-client case."""


def _median_rate(turns: list[Turn]) -> float:
    return median(turn.rate for turn in turns)


def _rates(turns: list[Turn]) -> list[str]:
    rates = [turn.rate for turn in turns]
    return [f"{median(rates):,.0f}", f"{min(rates):,.0f} to {max(rates):,.0f}"]


def _ratio(turns: list[Turn], baseline: list[Turn] | None, style: str) -> str:
    if not baseline or not _median_rate(baseline):
        return ""
    return format(_median_rate(turns) / _median_rate(baseline), style)


def _check(turns: list[Turn]) -> str:
    return "passed" if all(turn.is_consistent for turn in turns) else "**FAILED**"


def _print_row(cells: Iterable[object]) -> None:
    print(f"| {' | '.join(map(str, cells))} |", flush=True)


def _print_header(*titles: str) -> None:
    print()
    _print_row(titles)
    _print_row("---" for _ in titles)


async def report_workloads(systems: dict[str, Connect], options: argparse.Namespace) -> list[Turn]:
    """Measure the selected workloads, print a table, and return all measurements."""
    _print_header(
        "Workload", "Clients", "System", "Median commits/s", "Range", "Retried",
        "Relative to default", "Relative to PostgreSQL", "Consistency check",
    )  # fmt: skip
    all_turns: list[Turn] = []
    for workload in [each for each in WORKLOADS if each.name in options.only]:
        await set_up(systems, workload.setup)
        for clients in options.clients:
            results: Results = defaultdict(list)
            for _, (name, connect) in itertools.product(range(options.turns), systems.items()):
                delay_s = options.delay_ms / 1000
                turn = await measure(connect, workload, clients, options.seconds, delay_s)
                results[name].append(turn)
            for name, turns in results.items():
                retried = sum(t.retried for t in turns) / max(1, sum(t.commits for t in turns))
                ratios = [_ratio(turns, results.get(base), ".2f") for base in (DEFAULT, POSTGRES)]
                cells = [*_rates(turns), f"{retried:.1%}", *ratios, _check(turns)]
                _print_row([workload.name, clients, name, *cells])
                all_turns += turns
    return all_turns


async def report_slow_client(
    systems: dict[str, Connect], options: argparse.Namespace
) -> list[Turn]:
    """Measure the slow-client cases, print a table, and return all measurements."""
    _print_header(
        "System", "Slow client", "Median inserts/s of the others", "Range", "Rate kept",
        "Slow transactions retried", "Consistency check",
    )  # fmt: skip
    await set_up(systems, SLOW_CLIENT_SETUP)
    all_turns: list[Turn] = []
    for name, connect in systems.items():
        results: Results = defaultdict(list)
        for _, (case, table) in itertools.product(range(options.turns), SLOW_CLIENT_TABLES.items()):
            results[case].append(await measure_slow_client(connect, table, options.seconds))
        for case, turns in results.items():
            kept, retried = _ratio(turns, results["none"], ".0%"), sum(t.retried for t in turns)
            _print_row([name, case, *_rates(turns), kept, retried, _check(turns)])
            all_turns += turns
    return all_turns


async def report(systems: dict[str, Connect], options: argparse.Namespace) -> bool:
    """Run the selected benchmarks and print their tables. Return whether every check passed."""
    turns: list[Turn] = []
    if set(options.only) != {SLOW_CLIENT}:
        turns += await report_workloads(systems, options)
    if SLOW_CLIENT in options.only:
        turns += await report_slow_client(systems, options)
    return all(turn.is_consistent for turn in turns)


def raftsql_systems(url: str) -> dict[str, Connect]:
    """Return raftsql's two transaction modes as separate systems to benchmark."""
    return {
        DEFAULT: partial(RaftsqlClient.connect, url),
        CONCURRENT: partial(RaftsqlClient.connect, url, isolation_level="CONCURRENT"),
    }


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.transactions", description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )  # fmt: skip
    names = [*(workload.name for workload in WORKLOADS), SLOW_CLIENT]
    add = parser.add_argument
    add("--only", nargs="+", choices=names, default=names, help="Workloads to run")
    add("--clients", type=int, nargs="+", default=[16, 64], help="Numbers of connections")
    add("--delay-ms", type=float, default=2.0, help="Pause after each statement in milliseconds")
    add("--seconds", type=float, default=2.0, help="Measured time per turn; doubled for new-order")
    add("--turns", type=int, default=3, help="Number of turns per system")
    add("--postgres", type=Path, metavar="DIR", help="Directory of PostgreSQL's programs")
    return parser.parse_args(arguments)


def main() -> None:
    """Start the servers and run the benchmarks. Exit with status 1 if a check fails."""
    options = parse_arguments()
    with ExitStack() as stack:
        systems = raftsql_systems(stack.enter_context(Cluster(3)).url)
        try:
            postgres = stack.enter_context(PostgresServers(options.postgres))
        except NotInstalled:
            print("PostgreSQL is skipped, because it was not found. Use --postgres DIR.")
        else:
            systems[POSTGRES] = partial(PostgresClient.connect, postgres.clients[0].addresses[0])
        is_consistent = uvloop.run(report(systems, options))
    sys.exit(0 if is_consistent else 1)


if __name__ == "__main__":
    main()
