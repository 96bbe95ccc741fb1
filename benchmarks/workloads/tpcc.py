"""A workload derived from TPC-C 5.11: its five transactions, and its consistency conditions.

Comments refer to the clauses of the specification. The workload differs from the specification in
these ways: the tables are smaller, clients have no keying or think time, delivery is not deferred,
and addresses are one column. Money is stored in cents, and rates in basis points.

Each transaction changes a row before it depends on that row, and locks stock in key order. The data
therefore stays consistent at READ COMMITTED, and PostgreSQL cannot deadlock.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import product
from random import Random

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation, Workload, create, fill, text

DISTRICTS = range(1, 11)
SYLLABLES = ["BAR", "OUGHT", "ABLE", "PRI", "PRES", "ESE", "ANTI", "CALLY", "ATION", "EING"]
LOADED_AT = "2000-01-01 00:00:00"

SCHEMA = (
    """CREATE TABLE warehouse (
        w INTEGER PRIMARY KEY, name TEXT, address TEXT, tax INT, ytd BIGINT)""",
    """CREATE TABLE district (
        w INT, d INT, name TEXT, address TEXT, tax INT, ytd BIGINT, next_o INT,
        PRIMARY KEY (w, d))""",
    """CREATE TABLE customer (
        w INT, d INT, c INT, first TEXT, last TEXT, address TEXT, credit TEXT, discount INT,
        balance BIGINT, ytd BIGINT, payments INT, deliveries INT, data TEXT,
        PRIMARY KEY (w, d, c))""",
    """CREATE TABLE history (
        c_w INT, c_d INT, c INT, w INT, d INT, at TIMESTAMP, amount INT, data TEXT)""",
    """CREATE TABLE orders (
        w INT, d INT, o INT, c INT, at TIMESTAMP, carrier INT, lines INT, all_local INT,
        PRIMARY KEY (w, d, o))""",
    "CREATE TABLE new_order (w INT, d INT, o INT, PRIMARY KEY (w, d, o))",
    """CREATE TABLE order_line (
        w INT, d INT, o INT, number INT, i INT, supply_w INT, delivered_at TIMESTAMP,
        quantity INT, amount INT, info TEXT, PRIMARY KEY (w, d, o, number))""",
    "CREATE TABLE item (i INTEGER PRIMARY KEY, name TEXT, price INT, data TEXT)",
    """CREATE TABLE stock (
        w INT, i INT, quantity INT, ytd INT, orders INT, remote_orders INT, info TEXT, data TEXT,
        PRIMARY KEY (w, i))""",
    "CREATE INDEX customer_by_name ON customer (w, d, last, first)",
    "CREATE INDEX orders_by_customer ON orders (w, d, c, o)",
)

IN_DISTRICT = "w = t.w AND d = t.d"
IN_ORDER = f"{IN_DISTRICT} AND o = t.o"
DELIVERED = """SELECT w, d, c, amount FROM orders JOIN order_line USING (w, d, o)
    WHERE delivered_at IS NOT NULL"""


def _for_all(table: str, condition: str) -> str:
    return f"NOT EXISTS (SELECT 1 FROM {table} AS t WHERE ({condition}) IS NOT TRUE)"


def _sums_to_zero_per_customer(*queries: str) -> str:
    rows = " UNION ALL ".join(queries)
    return f"NOT EXISTS (SELECT 1 FROM ({rows}) AS t GROUP BY w, d, c HAVING sum(amount) <> 0)"


# Clauses 3.3.2.1 to 3.3.2.12. Condition 11 is omitted, because it holds only before a delivery.
CONDITIONS = (
    _for_all("warehouse", "ytd = (SELECT sum(ytd) FROM district WHERE w = t.w)"),
    _for_all(
        "district",
        f"""next_o - 1 = (SELECT max(o) FROM orders WHERE {IN_DISTRICT}) AND next_o - 1 =
            (SELECT coalesce(max(o), t.next_o - 1) FROM new_order WHERE {IN_DISTRICT})""",
    ),
    "NOT EXISTS (SELECT 1 FROM new_order GROUP BY w, d HAVING max(o) - min(o) + 1 <> count(*))",
    _for_all(
        "district",
        f"""(SELECT sum(lines) FROM orders WHERE {IN_DISTRICT}) =
            (SELECT count(*) FROM order_line WHERE {IN_DISTRICT})""",
    ),
    _for_all("orders", f"(carrier IS NULL) = EXISTS (SELECT 1 FROM new_order WHERE {IN_ORDER})"),
    _for_all("orders", f"lines = (SELECT count(*) FROM order_line WHERE {IN_ORDER})"),
    """NOT EXISTS (SELECT 1 FROM orders JOIN order_line USING (w, d, o)
        WHERE (delivered_at IS NULL) <> (carrier IS NULL))""",
    _for_all("warehouse", "ytd = (SELECT sum(amount) FROM history WHERE w = t.w)"),
    _for_all("district", f"ytd = (SELECT sum(amount) FROM history WHERE {IN_DISTRICT})"),
    _sums_to_zero_per_customer(
        DELIVERED,
        "SELECT c_w, c_d, c, -amount FROM history",
        "SELECT w, d, c, -balance FROM customer",
    ),
    _sums_to_zero_per_customer(DELIVERED, "SELECT w, d, c, -balance - ytd FROM customer"),
)


class UnusedItem(Exception):
    """Rolls back the 1% of new orders that name an unused item (2.4.1.4)."""


def _last_name(number: int) -> str:
    return "".join(SYLLABLES[int(digit)] for digit in f"{number:03}")


@dataclass
class TpcC(Workload):
    warehouses: int
    customers: int
    """The number of customers in each district, which is also its initial number of orders."""
    items: int

    data_set, unit, invariants = "tpc-c", "tx/s", CONDITIONS

    @property
    def last_names(self) -> int:
        return self.customers // 3

    def set_up(self, client: Client) -> None:
        """Create the initial population (4.3.3)."""
        rng = Random(0)
        uniform = rng.randint
        warehouses, items = range(1, self.warehouses + 1), range(1, self.items + 1)
        districts = list(product(warehouses, DISTRICTS))
        district_ytd = 1000 * self.customers
        create(client, *SCHEMA)
        tables: dict[str, list[tuple[object, ...]]] = {
            "item": [(i, text(rng, 19), uniform(100, 10_000), text(rng, 38)) for i in items],
            "warehouse": [
                (w, text(rng, 8), text(rng, 56), uniform(0, 2000), district_ytd * len(DISTRICTS))
                for w in warehouses
            ],
            "stock": [
                (w, i, uniform(10, 100), 0, 0, 0, text(rng, 24 * len(DISTRICTS)), text(rng, 38))
                for w, i in product(warehouses, items)
            ],
            "district": [
                (w, d, text(rng, 8), text(rng, 56), uniform(0, 2000), district_ytd,
                 self.customers + 1)
                for w, d in districts
            ],
            "customer": [], "history": [], "orders": [], "new_order": [], "order_line": [],
        }  # fmt: skip
        for w, d in districts:
            for o, c in enumerate(rng.sample(range(1, self.customers + 1), self.customers), 1):
                tables["customer"].append((
                    w, d, c, text(rng, 12), _last_name(c % self.last_names), text(rng, 56),
                    "BC" if rng.random() < 0.1 else "GC", uniform(0, 5000), -1000, 1000, 1, 0,
                    text(rng, uniform(300, 500)),
                ))  # fmt: skip
                tables["history"].append((w, d, c, w, d, LOADED_AT, 1000, text(rng, 18)))
                is_new, lines = o > 0.7 * self.customers, uniform(5, 15)
                carrier = None if is_new else uniform(1, 10)
                tables["orders"].append((w, d, o, c, LOADED_AT, carrier, lines, 1))
                if is_new:
                    tables["new_order"].append((w, d, o))
                tables["order_line"] += [
                    (w, d, o, number, rng.choice(items), w, None if is_new else LOADED_AT, 5,
                     uniform(1, 999_999) if is_new else 0, text(rng, 24))
                    for number in range(1, lines + 1)
                ]  # fmt: skip
        for table, rows in tables.items():
            fill(client, table, rows)
        client.execute("ANALYZE")

    def operation(self, client: Client, rng: Random, number: int) -> Operation:
        terminal = Terminal(self, client, rng, w=number % self.warehouses + 1)
        deck: list[Callable[[], Operation]] = []

        def run() -> None:
            if not deck:  # A shuffled deck keeps a short run close to the required mix (5.2.4.2).
                deck.extend([terminal.new_order, terminal.payment] * 10)
                deck.extend([terminal.order_status, terminal.delivery, terminal.stock_level])
                rng.shuffle(deck)
            with suppress(UnusedItem):
                client.transaction(deck.pop()())

        return run


class Terminal:
    """A client with a home warehouse.

    Each public method chooses the inputs of a transaction, and returns a function that runs its
    statements. A retry therefore uses the same inputs.
    """

    def __init__(self, scale: TpcC, client: Client, rng: Random, w: int) -> None:
        self._scale, self._execute, self._rng, self._w = scale, client.execute, rng, w

    def new_order(self) -> Operation:
        """Clause 2.4."""
        execute, rng, w = self._execute, self._rng, self._w
        d, c = rng.choice(DISTRICTS), self._non_uniform(self._scale.customers)
        lines = sorted(
            (self._warehouse(0.01), self._non_uniform(self._scale.items, 0.08), rng.randint(1, 10))
            for _ in range(rng.randint(5, 15))
        )
        if rng.random() < 0.01:
            lines[-1] = (w, self._scale.items + 1, 1)
        all_local = int(all(supply_w == w for supply_w, _, _ in lines))

        def run() -> None:
            execute("SELECT tax FROM warehouse WHERE w = ?", w)
            sql = "SELECT discount, last, credit FROM customer WHERE w = ? AND d = ? AND c = ?"
            execute(sql, w, d, c)
            sql = """UPDATE district SET next_o = next_o + 1 WHERE w = ? AND d = ?
                RETURNING next_o - 1, tax"""
            ((o, _),) = execute(sql, w, d)
            sql = "INSERT INTO orders VALUES (?, ?, ?, ?, CURRENT_TIMESTAMP, NULL, ?, ?)"
            execute(sql, w, d, o, c, len(lines), all_local)
            execute("INSERT INTO new_order VALUES (?, ?, ?)", w, d, o)
            for number, (supply_w, i, quantity) in enumerate(lines, 1):
                item = execute("SELECT price, name, data FROM item WHERE i = ?", i)
                if not item:
                    raise UnusedItem
                ((_, info, _),) = execute(
                    """UPDATE stock SET quantity = (quantity - ? + 81) % 91 + 10, ytd = ytd + ?,
                        orders = orders + 1, remote_orders = remote_orders + ?
                    WHERE w = ? AND i = ? RETURNING quantity, substr(info, ?, 24), data""",
                    quantity, quantity, int(supply_w != w), supply_w, i, 24 * d - 23,
                )  # fmt: skip
                sql = "INSERT INTO order_line VALUES (?, ?, ?, ?, ?, ?, NULL, ?, ?, ?)"
                execute(sql, w, d, o, number, i, supply_w, quantity, quantity * item[0][0], info)

        return run

    def payment(self) -> Operation:
        """Clause 2.5."""
        execute, rng, w = self._execute, self._rng, self._w
        d, amount, c_w = rng.choice(DISTRICTS), rng.randint(100, 500_000), self._warehouse(0.15)
        c_d = d if c_w == w else rng.choice(DISTRICTS)
        find_customer = self._customer(c_w, c_d)

        def run() -> None:
            sql = "UPDATE warehouse SET ytd = ytd + ? WHERE w = ? RETURNING name, address"
            ((w_name, _),) = execute(sql, amount, w)
            sql = "UPDATE district SET ytd = ytd + ? WHERE w = ? AND d = ? RETURNING name, address"
            ((d_name, _),) = execute(sql, amount, w, d)
            c = find_customer()
            ((credit, *_),) = execute(
                """UPDATE customer SET balance = balance - ?, ytd = ytd + ?, payments = payments + 1
                WHERE w = ? AND d = ? AND c = ?
                RETURNING credit, first, last, address, discount, balance""",
                amount, amount, c_w, c_d, c,
            )  # fmt: skip
            if credit == "BC":
                sql = """UPDATE customer SET data = substr(? || data, 1, 500)
                    WHERE w = ? AND d = ? AND c = ? RETURNING substr(data, 1, 200)"""
                execute(sql, f"{c} {c_d} {c_w} {d} {w} {amount} ", c_w, c_d, c)
            sql = "INSERT INTO history VALUES (?, ?, ?, ?, ?, CURRENT_TIMESTAMP, ?, ?)"
            execute(sql, c_w, c_d, c, w, d, amount, f"{w_name}    {d_name}")

        return run

    def order_status(self) -> Operation:
        """Clause 2.6."""
        execute, w, d = self._execute, self._w, self._rng.choice(DISTRICTS)
        find_customer = self._customer(w, d)

        def run() -> None:
            c = find_customer()
            sql = "SELECT balance, first, last FROM customer WHERE w = ? AND d = ? AND c = ?"
            execute(sql, w, d, c)
            sql = """SELECT o, at, carrier FROM orders WHERE w = ? AND d = ? AND c = ?
                ORDER BY o DESC LIMIT 1"""
            ((o, _, _),) = execute(sql, w, d, c)
            sql = """SELECT i, supply_w, quantity, amount, delivered_at FROM order_line
                WHERE w = ? AND d = ? AND o = ?"""
            execute(sql, w, d, o)

        return run

    def delivery(self) -> Operation:
        """Clause 2.7."""
        execute, w, carrier = self._execute, self._w, self._rng.randint(1, 10)

        def run() -> None:
            for d in DISTRICTS:
                sql = """DELETE FROM new_order WHERE w = ? AND d = ?
                    AND o = (SELECT min(o) FROM new_order WHERE w = ? AND d = ?) RETURNING o"""
                for (o,) in execute(sql, w, d, w, d):
                    sql = (
                        "UPDATE orders SET carrier = ? WHERE w = ? AND d = ? AND o = ? RETURNING c"
                    )
                    ((c,),) = execute(sql, carrier, w, d, o)
                    sql = """UPDATE order_line SET delivered_at = CURRENT_TIMESTAMP
                        WHERE w = ? AND d = ? AND o = ? RETURNING amount"""
                    total = sum(amount for (amount,) in execute(sql, w, d, o))
                    sql = """UPDATE customer SET balance = balance + ?, deliveries = deliveries + 1
                        WHERE w = ? AND d = ? AND c = ?"""
                    execute(sql, total, w, d, c)

        return run

    def stock_level(self) -> Operation:
        """Clause 2.8."""
        execute, w = self._execute, self._w
        d, threshold = self._rng.choice(DISTRICTS), self._rng.randint(10, 20)

        def run() -> None:
            ((next_o,),) = execute("SELECT next_o FROM district WHERE w = ? AND d = ?", w, d)
            sql = """SELECT count(DISTINCT i) FROM order_line JOIN stock USING (w, i)
                WHERE w = ? AND d = ? AND o >= ? AND o < ? AND stock.quantity < ?"""
            execute(sql, w, d, next_o - 20, next_o, threshold)

        return run

    def _customer(self, w: int, d: int) -> Callable[[], int]:
        """Return a function that finds a customer. 60% of the searches are by last name."""
        if self._rng.random() >= 0.6:
            c = self._non_uniform(self._scale.customers)
            return lambda: c
        name = _last_name(self._non_uniform(self._scale.last_names) - 1)

        def find_by_name() -> int:
            sql = "SELECT c FROM customer WHERE w = ? AND d = ? AND last = ? ORDER BY first"
            rows = self._execute(sql, w, d, name)
            return rows[(len(rows) - 1) // 2][0]

        return find_by_name

    def _warehouse(self, remote_fraction: float) -> int:
        if self._rng.random() >= remote_fraction:
            return self._w
        return self._rng.choice([w for w in range(1, self._scale.warehouses + 1) if w != self._w])

    def _non_uniform(self, maximum: int, fraction: float = 0.25) -> int:
        """Return NURand(A, 1, maximum) of clause 2.1.6.

        A scales with the table: it is `fraction * maximum`, rounded up to a mask of one bits. At
        full scale, that gives the specification's values of 255, 1023 and 8191.
        """
        a = 2 ** int(fraction * maximum).bit_length() - 1
        return (self._rng.randint(0, a) | self._rng.randint(1, maximum)) % maximum + 1
