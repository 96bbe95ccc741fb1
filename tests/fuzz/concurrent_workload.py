"""The schema and the statements of the `concurrent` fuzzer, and their execution in plain SQLite.

The leader chooses generated rowids, random numbers and the current time. A statement that uses such
values has a second form for the serial execution. The second form takes the leader's values as
parameters.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any, Final

import apsw

from raftsql_common.stored_types import Parameters, Settings
from tests.fuzz.rules import savepoint_statement

SCHEMA: Final = [
    "CREATE TABLE hot (id INTEGER PRIMARY KEY, v NOT NULL DEFAULT 0 CHECK (v >= 0))",
    "CREATE TABLE items (id INTEGER PRIMARY KEY, tag, k UNIQUE, v DEFAULT 0)",
    "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, tag, k UNIQUE, v DEFAULT 0)",
    "CREATE TABLE notes (tag, k UNIQUE, v DEFAULT 0)",
    "CREATE TABLE lines (id INTEGER PRIMARY KEY, tag, parent REFERENCES orders ON DELETE CASCADE)",
    "CREATE TABLE later (id INTEGER PRIMARY KEY, tag,"
    " parent REFERENCES orders DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE pairs (k PRIMARY KEY, v) WITHOUT ROWID",
    "CREATE TABLE copies (k PRIMARY KEY, v) WITHOUT ROWID",
    "CREATE TABLE audit (id INTEGER PRIMARY KEY, what)",
    "CREATE VIRTUAL TABLE search USING fts5 (body)",
    "CREATE VIEW totals AS SELECT sum(v) AS total FROM hot",
    "CREATE TRIGGER logged AFTER INSERT ON lines"
    " BEGIN INSERT INTO audit (what) VALUES (new.id); END",
    "CREATE TRIGGER counted AFTER DELETE ON lines BEGIN UPDATE hot SET v = v + 1 WHERE id = 1; END",
    "INSERT INTO hot VALUES (1, 5), (2, 5), (3, 5)",
]

TABLES: Final = [sql.split()[2] for sql in SCHEMA if sql.startswith("CREATE TABLE")]

CONTENTS: Final = [
    *(f"SELECT * FROM {table}" for table in [*TABLES, "sqlite_sequence"]),
    "SELECT rowid, * FROM notes",
    "SELECT rowid, * FROM search",
    "SELECT name, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite%' ORDER BY name",
]
"""Queries that together return the whole database."""

SCHEMA_CHANGES: Final = [
    "CREATE INDEX by_value ON items (v)",
    "DROP INDEX by_value",
    "ALTER TABLE items ADD COLUMN extra DEFAULT 7",
    "ALTER TABLE items DROP COLUMN extra",
    "CREATE TRIGGER noted AFTER UPDATE ON items BEGIN INSERT INTO notes (v) VALUES (new.v); END",
    "DROP TRIGGER noted",
]


@dataclass
class Query:
    """A statement, with one set of parameters or with several for `executemany`."""

    sql: str
    rows: list[Any] = field(default_factory=lambda: [None])
    serial_sql: str = ""
    """The SQL to run in the serial execution, if it differs from the original.

    This SQL takes the named parameters in `serial_rows`. `:chosen` stands for the first generated
    rowid, or for the first returned value.
    """
    serial_rows: list[dict[str, Any]] = field(default_factory=list)
    tag: str = ""
    """A unique parameter value by which the checker finds this INSERT in the log.

    Only INSERTs with generated rowids have a tag.
    """

    @property
    def table(self) -> str:
        """The name of the table that the statement inserts into."""
        return self.sql.partition("INTO")[2].split()[0]

    @property
    def is_read(self) -> bool:
        return self.sql.startswith("SELECT")


Generator = Callable[[int], Query]
"""A function that returns a statement.

The argument is the rowid of an order that the transaction has inserted, or 0 if there is no such
order.
"""


class Workload:
    """Generates statements on a few keys, so that transactions often overlap."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._numbers = count(1_000)

    def inserts(self) -> list[Generator]:
        """Return generators of INSERTs that succeed in any order of transactions."""
        return [
            lambda _: self.insert(self._table(), is_unique=True),
            lambda order: self._child(order) if order else self.insert("orders", is_unique=True),
        ]

    def inline(self) -> list[Generator]:
        """Return generators of statements that can run on top of unapplied commits."""
        plain = self._plain
        key = self._key
        return [
            lambda _: self._single_insert(self._table()),
            lambda _: plain("UPDATE hot SET v = v + ? WHERE id = ?", key() - 3, key(3)),
            lambda _: plain("UPDATE hot SET v = v + 1 WHERE id = ? RETURNING v", key(3)),
            lambda _: plain("SELECT v FROM hot WHERE id = ?", key(3)),
            lambda _: plain("SELECT id, v FROM items WHERE k = ?", key()),
            lambda _: plain("REPLACE INTO pairs VALUES (?, ?)", key(), key()),
            lambda _: plain("DELETE FROM items WHERE k = ?", key()),
            lambda _: plain(
                "UPDATE hot SET v = (SELECT v FROM pairs WHERE k = ?) WHERE id = 2", key()
            ),
            lambda _: plain(
                "UPDATE pairs SET v = (SELECT v FROM items WHERE k = ?1) WHERE k = ?1", key()
            ),
            *[lambda _: plain(savepoint_statement(self._rng))] * 3,
        ]

    def chains(self) -> list[Generator]:
        """Return generators of writes that each read one table and modify another.

        Together, the writes form indirect dependencies across three tables.
        """
        plain = self._plain
        total = "(SELECT coalesce(sum(v), 0) % 97 + 1 FROM {})".format
        return [
            lambda _: plain(f"UPDATE hot SET v = {total('copies')} WHERE id = 2 RETURNING v"),
            lambda _: plain(f"REPLACE INTO pairs VALUES (1, {total('hot')}) RETURNING v"),
            lambda _: plain(f"REPLACE INTO copies VALUES (1, {total('pairs')}) RETURNING v"),
        ]

    def collisions(self) -> list[Generator]:
        """Return generators of INSERTs that compete for the same rowids."""
        return [
            lambda _: self.insert("items", is_unique=False),
            lambda _: self._plain("INSERT INTO items (v) SELECT 1"),
        ]

    def everything(self) -> list[Generator]:
        """Return generators of all kinds of statements."""
        plain = self._plain
        key = self._key
        table = self._table
        rng = self._rng
        return [
            *self.inserts(),
            *self.inline(),
            *self.chains(),
            lambda _: self.insert(table(), is_unique=False),
            lambda _: self.insert(table(), is_unique=False),
            lambda order: self._child(order or key(30)),
            lambda _: self._child(key(30)),
            lambda _: plain(
                f"{self._verb()} INTO {table()} (rowid, k) VALUES (?, ?)", key(40), key()
            ),
            lambda _: plain(f"INSERT INTO {table()} (v) SELECT v FROM hot WHERE id = ?", key(3)),
            lambda _: plain("INSERT OR REPLACE INTO copies SELECT * FROM pairs"),
            lambda _: plain("DELETE FROM copies"),
            lambda _: plain("INSERT INTO audit (what) VALUES (last_insert_rowid() + changes())"),
            lambda _: plain(
                f"UPDATE {table()} SET v = (SELECT total FROM totals) WHERE k = ?", key()
            ),
            lambda _: plain(f"UPDATE OR FAIL {table()} SET k = k + 1 WHERE k < 5"),
            lambda _: plain(f"DELETE FROM {table()} WHERE rowid % 4 = ? RETURNING rowid", key(3)),
            lambda _: plain("DELETE FROM later"),
            lambda _: self._with_lists(),
            lambda _: plain(f"SELECT count(*) FROM {rng.choice(TABLES)}"),
            lambda _: plain(f"SELECT * FROM {rng.choice(TABLES)} ORDER BY 1 DESC, 2 LIMIT 2"),
            lambda _: plain("SELECT count(*) FROM pairs NATURAL JOIN copies"),
            lambda _: plain("SELECT total FROM totals"),
            lambda _: plain("SELECT seq FROM sqlite_sequence"),
            lambda _: plain("SELECT last_insert_rowid(), changes()"),
            lambda _: plain("SELECT missing FROM hot"),
            lambda _: self._volatile("abs(random() % 100)"),
            lambda _: self._volatile("unixepoch('now', 'subsec')"),
            lambda _: plain("INSERT INTO search VALUES (?)", f"word{key()}"),
            lambda _: plain("SELECT count(*) FROM search WHERE search MATCH ?", f"word{key()}"),
            lambda _: plain(rng.choice(SCHEMA_CHANGES)),
        ]

    def _key(self, highest: int = 6) -> int:
        return self._rng.randint(1, highest)

    def _table(self) -> str:
        return self._rng.choice(["items", "orders", "notes"])

    def _verb(self) -> str:
        resolution = self._rng.choice(["ABORT", "REPLACE", "IGNORE", "FAIL"] * 3 + ["ROLLBACK"])
        return f"INSERT OR {resolution}"

    @staticmethod
    def _plain(sql: str, *parameters: Any) -> Query:
        return Query(sql, [list(parameters)])

    def _with_lists(self) -> Query:
        """Return a statement with lists of a random length, as an ORM generates them."""
        length = self._rng.choice([1, 2, 3, 40])
        keys = ", ".join("?" * length)
        branches = "WHEN (k = ?) THEN ? " * length
        array = f"SELECT +value FROM json_each('{[self._key() for _ in range(length)]}')"
        sql = self._rng.choice(
            [
                f"SELECT k, v FROM pairs WHERE k IN ({keys})",
                f"SELECT k, v FROM pairs WHERE k IN ({array})",
                f"DELETE FROM pairs WHERE k IN ({array})",
                f"UPDATE items SET v = CASE {branches}ELSE v END WHERE k IN ({keys})",
                f"REPLACE INTO pairs VALUES {', '.join(['(?, abs(?))'] * length)}",
            ]
        )
        return self._plain(sql, *(self._key() for _ in range(sql.count("?"))))

    def _volatile(self, expression: str) -> Query:
        sql = "UPDATE hot SET v = {} WHERE id = :id RETURNING v"
        row = {"id": self._key(3)}
        return Query(sql.format(expression), [row], sql.format(":chosen"), [row])

    def _child(self, order: int) -> Query:
        table = self._rng.choice(["lines", "later"])
        tag = f"tag{next(self._numbers)}"
        sql = f"INSERT INTO {table} VALUES ({{}}, :tag, :parent)"
        row = {"tag": tag, "parent": order}
        return Query(sql.format("NULL"), [row], sql.format(":chosen"), [row], tag)

    def _single_insert(self, table: str) -> Query:
        tag = f"tag{next(self._numbers)}"
        row = {"tag": tag, "k": self._rng.choice([self._key(), None])}
        serial = f"INSERT INTO {table} (rowid, tag, k) VALUES (:chosen, :tag, :k)"
        sql = f"INSERT INTO {table} (tag, k) VALUES (?, ?)"
        return Query(sql, [list(row.values())], serial, [row], tag)

    def insert(self, table: str, *, is_unique: bool, is_batch: bool | None = None) -> Query:
        """Return an INSERT with generated rowids, in a random style."""
        rng = self._rng
        tag = f"tag{next(self._numbers)}"
        if is_batch is None:
            is_batch = rng.random() < 0.15
        size, style = rng.choice([1, 1, 1, 3]), rng.choice(["?", "?{number}", ":{name}"])
        verb = "INSERT" if is_unique else self._verb()
        suffix = ""
        if not is_unique and rng.random() < 0.3:
            suffix = " ON CONFLICT (k) DO UPDATE SET v = v + 1"
        if not is_batch and rng.random() < 0.3:
            suffix += " RETURNING rowid, v"

        names = [f"{column}{n}" for n in range(size) for column in ("tag", "k")]
        markers = [style.format(number=n, name=name) for n, name in enumerate(names, 1)]
        rowid_column, null = rng.choice([("", ""), ("rowid, ", "NULL, ")])
        values = ", ".join(f"({null}{markers[2 * n]}, {markers[2 * n + 1]})" for n in range(size))
        serial = ", ".join(f"(:chosen + :offset + {n}, :tag{n}, :k{n})" for n in range(size))

        def value(name: str) -> str | int:
            if name.startswith("tag"):
                return tag
            return next(self._numbers) if is_unique else self._key()

        rows = [{name: value(name) for name in names} for _ in range(3 if is_batch else 1)]
        is_named = style.startswith(":") and rng.random() < 0.7
        return Query(
            f"{verb} INTO {table} ({rowid_column}tag, k) VALUES {values}{suffix}",
            [row if is_named else list(row.values()) for row in rows],
            f"{verb} INTO {table} (rowid, tag, k) VALUES {serial}{suffix}",
            [{**row, "offset": n * size} for n, row in enumerate(rows)],
            tag,
        )


@dataclass(frozen=True)
class Result:
    """The result of a successful request, as its client sees it."""

    rows: list[list[Any]]
    changes: int = -1
    last_insert_rowid: int | None = None
    """The connection's last inserted rowid, or None if the request changes no rows."""


Outcome = Result | int
"""The outcome of a request, which is either a `Result` or SQLite's extended error code."""

COMMIT: Final = Query("COMMIT")


class SerialDatabase:
    """Plain SQLite, which runs one transaction after another."""

    def __init__(self) -> None:
        self.connection = apsw.Connection(":memory:")
        self.connection.execute("PRAGMA foreign_keys = ON;" + ";".join(SCHEMA))

    def begin(self, settings: Settings) -> None:
        """Begin a transaction, and reset the change counters as on a new connection."""
        self.connection.execute("BEGIN; DELETE FROM hot WHERE 0")
        self.connection.set_last_insert_rowid(0)
        self.connection.pragma("recursive_triggers", Settings.RECURSIVE_TRIGGERS in settings)
        self.connection.pragma("defer_foreign_keys", Settings.DEFER_FOREIGN_KEYS in settings)

    def run(self, queries: list[Query], chosen: list[Any], *, is_atomic: bool) -> Outcome:
        """Run the statements of one request.

        `chosen` holds the value that the leader generated for each statement, such as a rowid.
        """
        connection = self.connection
        changes = -1
        rows = []
        if is_atomic:
            connection.execute("SAVEPOINT request")
        try:
            for query, value in zip(queries, chosen, strict=True):
                if query.tag and value is not None:
                    self._assert_unused(query.table, value)
                bound: list[Parameters] = [{**row, "chosen": value} for row in query.serial_rows]
                for parameters in bound or query.rows:
                    cursor = connection.execute(query.serial_sql or query.sql, parameters)
                    rows = [list(row) for row in cursor]
                    if query.sql.startswith(("INSERT", "REPLACE", "UPDATE", "DELETE")):
                        changes = max(changes, 0) + connection.changes()
        except apsw.Error as error:
            if is_atomic and connection.in_transaction:
                connection.execute("ROLLBACK TO request; RELEASE request")
            return error.extendedresult
        if is_atomic:
            connection.execute("RELEASE request")
        rowid = None if changes < 0 else connection.last_insert_rowid()
        return Result(rows if len(queries) == 1 else [], changes, rowid)

    def _assert_unused(self, table: str, rowid: int) -> None:
        rows = self.connection.execute(f"SELECT 1 FROM {table} WHERE rowid = ?", [rowid])
        assert not rows.fetchall(), f"not serializable: the new rowid {rowid} is in use in {table}"

    def end_autocommit(self) -> int | None:
        """Commit an autocommit write. If the commit fails, roll back and return the error code."""
        try:
            if self.connection.in_transaction:
                self.connection.execute("COMMIT")
        except apsw.ConstraintError as error:
            self.connection.execute("ROLLBACK")
            return error.extendedresult
        return None
