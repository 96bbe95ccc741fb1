"""Random transactions at every isolation level, with every kind of request.

Each writer appends its name to the table `commits`, without seeing its position there. That table
gives the serial order. If the cluster chooses a value, such as a rowid or the time, the history
gets a statement that stores the value which the application has seen.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Protocol

import raftsql
from tests.serial_oracle.history import Call, Outcome, Step, Timestamp, Transaction, describe

KEYS = 6
SCHEMA = f"""
    CREATE TABLE commits(position PRIMARY KEY, name) WITHOUT ROWID;
    CREATE TABLE kv(k INTEGER PRIMARY KEY, v);
    CREATE TABLE account(k INTEGER PRIMARY KEY, n CHECK(n >= 0));
    CREATE TABLE audit(k INTEGER PRIMARY KEY, hash);
    CREATE TABLE item(id INTEGER PRIMARY KEY, name UNIQUE);
    CREATE TABLE tag(k PRIMARY KEY, name REFERENCES item(name) ON DELETE CASCADE) WITHOUT ROWID;
    CREATE TABLE event(id PRIMARY KEY, at) WITHOUT ROWID;
    CREATE TRIGGER log AFTER UPDATE ON account BEGIN
        UPDATE audit SET hash = (hash * 31 + new.n) % 1000003 WHERE k = new.k;
    END;
    INSERT INTO kv SELECT value, 1 FROM json_each('{list(range(KEYS))}');
    INSERT INTO account SELECT k, 5 FROM kv;
    INSERT INTO audit SELECT k, 0 FROM kv
"""
TABLES = ("kv", "account", "audit", "item", "tag", "event")
SCHEMA_QUERIES = (
    "SELECT name FROM sqlite_schema WHERE name LIKE 'extra%' ORDER BY 1",
    "PRAGMA user_version",
)
LEVELS = {"READ COMMITTED": 1, "SERIALIZABLE": 3, "SERIALIZABLE IMMEDIATE": 1, "CONCURRENT": 3}

APPEND_NAME = "INSERT INTO commits VALUES((SELECT coalesce(max(position), 0) + 1 FROM commits), ?)"
GET = "SELECT v FROM kv WHERE k = ?"
BALANCE = "SELECT n FROM account WHERE k = ?"
ADD = "UPDATE account SET n = n + ? WHERE k = ?"
POOREST = "SELECT k FROM account ORDER BY n, k LIMIT 1"
SEVERAL_PAGES = "SELECT zeroblob(150000) x, iif(k = 4, v, 0) y FROM kv WHERE k < 5"
FAILS_IF_ODD = "SELECT json(iif(n % 2, '{', '1')) j FROM account WHERE k = ?"
NOW_MS = "CAST(round(unixepoch('subsec') * 1000) AS INTEGER)"


class Environment(Protocol):
    rng: Random

    def next_event(self) -> int: ...

    def wall_ms(self) -> int: ...

    def think(self) -> None: ...


def choose(rng: Random, weights: dict[Any, int]) -> Any:
    return rng.choices(list(weights), list(weights.values()))[0]


def add_functions(connection: Any) -> None:
    connection.create_function("twice", 1, lambda n: 2 * n)


class RandomTransaction:
    """Runs one transaction, and records what the application sees."""

    def __init__(self, environment: Environment, connection: raftsql.Connection, name: str) -> None:
        self._environment = environment
        self._rng = environment.rng
        self._connection = connection
        level = connection.isolation_level = choose(self._rng, LEVELS)
        writes = level != "SERIALIZABLE" or self._rng.random() < 0.7
        self.seen = Transaction(name, level, writes, began_at=environment.next_event())
        self._savepoints = 0
        self._rows: list[Any] = []
        """The rows of the latest successful statement."""

    def run(self) -> None:
        try:
            self._run_statements()
            if self._rng.random() < 0.95:
                self._commit()
        except (
            raftsql.OperationalError,
            raftsql.IntegrityError,
            raftsql.NotSupportedError,
        ) as error:
            self.seen.error = type(error).__name__
        self._connection.rollback()

    def _run_statements(self) -> None:
        if self.seen.level == "READ COMMITTED":  # Earlier reads would be outside the transaction.
            self._write()
        for _ in range(self._rng.randint(0, 3) if self.seen.writes else self._rng.randint(2, 5)):
            self._read()
        if not self.seen.writes:
            return
        actions: dict[Callable[[], object], int] = {
            self._write: 8,
            self._read: 3,
            self._begin_savepoint: 3,
            self._end_savepoint: 3,
            self._store_time: 3,
            self._store_random_value: 1,
            self._store_rowid: 1,
            self._store_changes: 1,
            self._write_many: 1,
            self._select_for_update: 1,
            self._run_script: 1,
            self._run_pipeline: 1,
            self._change_schema: 1,
        }
        for _ in range(self._rng.randint(1, 5)):
            choose(self._rng, actions)()
        self._execute_write(Call(APPEND_NAME, (self.seen.name,)))
        if self._savepoints:  # The driver sends COMMIT without waiting for this response.
            self._execute(Call("RELEASE s"))

    def _commit(self) -> None:
        self._environment.think()
        self.seen.commit_called_at = self._environment.next_event()
        try:
            self._connection.commit()
        except raftsql.OutcomeUnknown:
            self.seen.outcome = Outcome.UNKNOWN
            raise
        self.seen.outcome = Outcome.COMMITTED
        self.seen.committed_at = self._environment.next_event()

    # Recording.

    def _execute(self, call: Call) -> raftsql.Cursor | None:
        """Run and record a call. Return None after an error that sqlite3 must raise too."""
        self._environment.think()
        try:
            cursor = getattr(self._connection, call.method)(call.sql, call.parameters)
            self._rows = cursor.fetchall()
        except raftsql.Error as error:
            is_from_sql = type(error) is raftsql.IntegrityError or "malformed JSON" in str(error)
            if not (is_from_sql and self._connection.in_transaction):
                raise
            self.seen.steps.append(Step(call, type(error).__name__))
            return None
        self.seen.steps.append(Step(call, describe(cursor, self._rows)))
        if self.seen.level == "SERIALIZABLE IMMEDIATE":
            self._record_lock()
        return cursor

    def _execute_write(self, call: Call) -> raftsql.Cursor | None:
        cursor = self._execute(call)
        if cursor and self.seen.level != "CONCURRENT":
            self._record_lock()
        return cursor

    def _record_lock(self) -> None:
        self.seen.locked_at = min(self.seen.locked_at, self._environment.next_event())

    def _record_as(self, sql: str, *parameters: Any) -> None:
        """Replace the latest statement with one that sqlite3 can repeat."""
        self.seen.steps[-1] = Step(Call(sql, parameters), self.seen.steps[-1].result)

    # Actions.

    def _key(self) -> int:
        return self._rng.randrange(KEYS)

    def _read(self) -> None:
        k = self._key()
        reads = {
            Call(GET, (k,)): 4,
            Call(BALANCE, (k,)): 4,
            Call("SELECT id FROM item WHERE name = ?", (k,)): 1,
            Call("SELECT k FROM account WHERE k / 2 = ? ORDER BY n, k", (k // 2,)): 1,
            Call("SELECT twice(k) t FROM tag WHERE k = ?", (k,)): 1,
            Call(SEVERAL_PAGES): 1,
            Call(FAILS_IF_ODD, (k,)): 1,
            Call(self._rng.choice(SCHEMA_QUERIES)): 1,
        }
        self._execute(choose(self._rng, reads))

    def _write(self) -> raftsql.Cursor | None:
        k = self._key()
        value = self._rng.choice([1, 1.0, "1", b"1", None])
        writes = {
            Call("UPDATE kv SET v = ? WHERE k = ?", (value, k)): 6,
            Call(ADD, (self._rng.randint(-5, 4), k)): 4,
            Call(f"{ADD} RETURNING n", (1, k)): 2,
            Call(f"UPDATE account SET n = n + 1 WHERE k = ({POOREST})"): 2,
            Call("UPDATE OR FAIL account SET n = n - 2 WHERE k BETWEEN ? AND ?", (k, k + 2)): 2,
            Call("UPDATE OR ROLLBACK account SET n = n - 1 WHERE k = ?", (k,)): 1,
            Call("DELETE FROM item WHERE name = ?", (k,)): 2,
            Call("INSERT OR REPLACE INTO tag VALUES(?, ?)", (k, self._key())): 2,
        }
        return self._execute_write(choose(self._rng, writes))

    def _begin_savepoint(self) -> None:
        self._execute(Call("SAVEPOINT s"))
        self._savepoints += 1

    def _end_savepoint(self) -> None:
        if not self._savepoints:
            return
        if self._rng.random() < 0.6:
            self._execute(Call("ROLLBACK TO s"))
        else:
            self._execute(Call("RELEASE s"))
            self._savepoints -= 1

    def _store_time(self) -> None:
        sql = "INSERT INTO event VALUES(?, {}) RETURNING at"
        event = self._environment.next_event()
        called_ms = self._environment.wall_ms()
        if self._execute_write(Call(sql.format(NOW_MS), (event,))):
            [(value,)] = self._rows
            self._record_as(sql.format("?"), event, value)
            self.seen.timestamps.append(Timestamp(called_ms, value, self._environment.wall_ms()))

    def _store_random_value(self) -> None:
        sql = "UPDATE kv SET v = {} WHERE k = ? RETURNING v"
        k = self._key()
        if self._execute_write(Call(sql.format("random() % 2"), (k,))):
            [(value,)] = self._rows
            self._record_as(sql.format("?"), value, k)

    def _store_rowid(self) -> None:
        name = self._key()
        if cursor := self._execute_write(Call("INSERT INTO item(name) VALUES(?)", (name,))):
            self._record_as("INSERT INTO item VALUES(?, ?)", cursor.lastrowid, name)
            self._execute(Call("UPDATE kv SET v = last_insert_rowid() WHERE k = ?", (self._key(),)))

    def _store_changes(self) -> None:
        if self._write():
            self._execute(Call("UPDATE kv SET v = changes() WHERE k = ?", (self._key(),)))

    def _write_many(self) -> None:
        rows = tuple((self._rng.randint(-4, 4), self._key()) for _ in range(3))
        self._execute_write(Call(ADD, rows, "executemany"))

    def _select_for_update(self) -> None:
        k = self._key()
        self._execute(Call(f"{BALANCE} FOR UPDATE", (k,)))
        self._record_as(BALANCE, k)
        self._record_lock()

    def _run_script(self) -> None:
        if self.seen.level == "READ COMMITTED":  # A script would commit, as in sqlite3.
            return
        k = self._key()
        script = [f"UPDATE account SET n = n + 1 WHERE k = {k}", f"DELETE FROM tag WHERE k = {k}"]
        self._connection.executescript(";".join(script))
        self.seen.steps += [Step(Call(sql), None) for sql in script]

    def _run_pipeline(self) -> None:
        calls = [Call(ADD, (1, self._key())), Call(GET, (self._key(),))]
        with self._connection.pipeline():
            cursors = [self._connection.execute(call.sql, call.parameters) for call in calls]
        for call, cursor in zip(calls, cursors, strict=True):
            self.seen.steps.append(Step(call, describe(cursor, cursor.fetchall())))

    def _change_schema(self) -> None:
        k = self._key()
        changes = [
            f"CREATE TABLE IF NOT EXISTS extra{k % 2}(x)",
            f"DROP TABLE IF EXISTS extra{k % 2}",
            f"PRAGMA user_version = {k}",
            "PRAGMA defer_foreign_keys = ON",
        ]
        if self._connection.in_transaction:  # A PRAGMA may not begin one.
            self._execute(Call(self._rng.choice(changes)))
