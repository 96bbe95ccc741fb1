"""The counted workloads. They send the same statements as the benchmarks of the same names."""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from raftsql_common.frames import Begin
from tests.call_counts.clock import Clock
from tests.call_counts.cluster import TIMEOUT_MS, Client, Cluster, running_cluster
from tests.call_counts.counter import CallCounter

CLIENTS = 16
KEYS = 1000
"""The number of rows in each table that the transactions look up."""

_KEYS = f"WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < {KEYS - 1})"
_BANK_TABLES = ("b_branch", "b_teller", "b_account")
SCHEMA = [
    "CREATE TABLE inserted (id INTEGER PRIMARY KEY, field0 TEXT)",
    "CREATE TABLE shop_customer (id INTEGER PRIMARY KEY, name TEXT)",
    """CREATE TABLE shop_order (
        id INTEGER PRIMARY KEY AUTOINCREMENT, customer_id INT REFERENCES shop_customer, total INT
    )""",
    """CREATE TABLE shop_item (
        id INTEGER PRIMARY KEY AUTOINCREMENT, order_id BIGINT REFERENCES shop_order, price INT
    )""",
    "CREATE INDEX shop_order_by_customer ON shop_order (customer_id)",
    "CREATE INDEX shop_item_by_order ON shop_item (order_id)",
    f"{_KEYS} INSERT INTO shop_customer SELECT i, printf('%020d', i) FROM n",
    *(
        f"CREATE TABLE {table} (id INTEGER PRIMARY KEY, branch INT, balance BIGINT, filler TEXT)"
        for table in _BANK_TABLES
    ),
    *(
        f"{_KEYS} INSERT INTO {table} SELECT i, i / 10, 0, printf('%084d', i) FROM n"
        for table in _BANK_TABLES
    ),
    """CREATE TABLE b_history (
        account INT, teller INT, branch INT, delta INT, at TIMESTAMP, filler TEXT
    )""",
]

Statements = Generator[tuple[Any, ...], Any]
"""Yields the SQL and the values of each statement in a transaction, and receives its result."""


def order(customer: int) -> Statements:
    yield "SELECT id, name FROM shop_customer WHERE id = ? LIMIT 21", customer
    done = yield "INSERT INTO shop_order (customer_id, total) VALUES (?, 0) RETURNING id", customer
    ((order,),) = done.rows
    for price in (100, 200, 300):
        yield "INSERT INTO shop_item (order_id, price) VALUES (?, ?) RETURNING id", order, price
    yield "UPDATE shop_order SET total = ? WHERE id = ?", 600, order


def tpc_b(account: int) -> Statements:
    teller, branch = account, account // 10
    yield "UPDATE b_account SET balance = balance + ? WHERE id = ?", 5, account
    yield "SELECT balance FROM b_account WHERE id = ?", account
    yield "UPDATE b_teller SET balance = balance + ? WHERE id = ?", 5, teller
    yield "UPDATE b_branch SET balance = balance + ? WHERE id = ?", 5, branch
    sql = "INSERT INTO b_history VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP, ?)"
    yield sql, account, teller, branch, 5, "x" * 22


def inserts(
    cluster: Cluster, clients: list[Client], operations: int, *, batch: int, round_trip_ms: int
) -> None:
    sql, client = "INSERT INTO inserted (field0) VALUES (?)", clients[0]
    for _ in range(operations // batch):
        writes = [client.write_frame(sql, "x" * 100) for _ in range(batch)]
        client.ask(writes, round_trip_ms=round_trip_ms)


def transactions(
    cluster: Cluster,
    clients: list[Client],
    operations: int,
    *,
    body: Callable[[int], Statements],
    begin: Begin,
) -> None:
    """Let the clients take turns, with one request each. The nodes run after every third turn."""
    keys = (number * 37 % KEYS for number in count())  # Distinct keys cause no conflicts.

    def request(client: Client, frame: Any) -> Generator[None, None, Any]:
        client.send([frame])
        for _ in range(TIMEOUT_MS):
            yield
            if client.received:
                (response,) = client.responses()
                return response
        raise TimeoutError(f"no response to {frame}")

    def turns(client: Client, delay: int) -> Iterator[None]:
        yield from [None] * delay
        for _ in range(operations // len(clients)):
            transaction, statements = client.next_id(), body(next(keys))
            frame = client.statement_frame(transaction, begin, *next(statements))
            while True:
                result = yield from request(client, frame)
                try:
                    frame = client.statement_frame(transaction, Begin.NO, *statements.send(result))
                except StopIteration:
                    break
            yield from request(client, client.commit_frame(transaction))

    running = {number: turns(client, number % 7) for number, client in enumerate(clients)}
    for turn in count():
        if turn % 3 == 0:
            cluster.wait(1.5)
        number = turn % len(clients)
        if number in running and next(running[number], "finished"):
            del running[number]
        if not running:
            return


class Workload(NamedTuple):
    operations: int
    run: Callable[[Cluster, list[Client], int], None]


WORKLOADS = {
    "lone-insert": Workload(200, partial(inserts, batch=1, round_trip_ms=2)),
    # The driver's 64 tasks form two batches, which alternate.
    "64-tasks": Workload(1280, partial(inserts, batch=32, round_trip_ms=5)),
    "tpc-b": Workload(96, partial(transactions, body=tpc_b, begin=Begin.DEFERRED)),
    "tpc-b-concurrent": Workload(96, partial(transactions, body=tpc_b, begin=Begin.CONCURRENT)),
    "order": Workload(96, partial(transactions, body=order, begin=Begin.DEFERRED)),
    "order-concurrent": Workload(96, partial(transactions, body=order, begin=Begin.CONCURRENT)),
}


def measure(workload: Workload, clock: Clock) -> dict[str, dict[str, dict[str, float]]]:
    """Run a workload on a new cluster, after a warm-up that fills the caches.

    Return the counts per operation, by role, kind of count and function. The counts for "follower"
    are the mean of both followers.
    """
    with TemporaryDirectory() as directory, running_cluster(Path(directory), clock) as cluster:
        clients = [cluster.connect() for _ in range(CLIENTS)]
        for sql in SCHEMA:
            clients[0].ask([clients[0].write_frame(sql)])
        leader, followers = CallCounter(), CallCounter()
        _run(workload, cluster, clients)
        for node in cluster.nodes.values():
            node.counter = leader if node is cluster.leader else followers
        _run(workload, cluster, clients)
        for node in cluster.nodes.values():
            node.counter = None
    return {
        "leader": leader.divided_by(workload.operations),
        "follower": followers.divided_by(2 * workload.operations),
    }


def _run(workload: Workload, cluster: Cluster, clients: list[Client]) -> None:
    workload.run(cluster, clients, workload.operations)
    cluster.wait(100)  # A heartbeat tells the followers that the last entry is committed.
    cluster.wait(100)  # They apply it.
