"""Runs samples on a private copy of the database, and counts the work that SQLite does for them.

Times depend on the machine's load, so decisions use the *work* instead: the instructions, pages and
function calls of a run, each at its typical cost in milliseconds. Times are only reported.
"""

import math
import time
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from raftsql.advisor.candidates import Candidate, Key, TableSchema
from raftsql.advisor.planner import Plan, Planner, plan_of
from raftsql.advisor.samples import (
    MAX_STAND_IN_ROWS,
    Sample,
    SampleFailed,
    StatementTotals,
    hiding_values,
    newest_rows,
    stand_in,
)
from raftsql.engine.functions import vectors
from raftsql.engine.functions.registry import FunctionHost
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.sqlite.schema import OBJECTS_SQL, Schema
from raftsql.sql.access import fold_name
from raftsql.sql.normalize import with_null_parameters
from raftsql_common.tokens import literal, quoted

MAX_WORK: Final[float] = 5_000
MAX_SECONDS: Final = 10
"""A sample is cut off at either limit. The CPU time limits what the work doesn't count."""

_STEPS: Final = 1_000
"""The number of instructions between two calls of the progress handler."""

_STEP_MS: Final = 20e-6
_CALL_MS: Final = 2e-3
_PAGE_MS: Final = {
    apsw.SQLITE_DBSTATUS_CACHE_HIT: 0.2e-3,
    apsw.SQLITE_DBSTATUS_CACHE_MISS: 4e-3,
    apsw.SQLITE_DBSTATUS_CACHE_WRITE: 6e-3,
}
"""The work of an instruction, of a call of a Python function, and of a page access."""

_OPENS: Final = "OpenRead", "OpenWrite", "ReopenIdx"
_OPENED_SQL: Final = """
    SELECT tbl_name, name FROM sqlite_schema WHERE rootpage IN (SELECT value FROM json_each(?))"""


class Measurement(NamedTuple):
    plan: Plan
    work: float
    ms: float
    is_cut_off: bool


class Cost(NamedTuple):
    """What a change costs, whichever statements run."""

    size_bytes: int
    build_seconds: float
    insert_growth: float | None
    """The part by which inserting rows takes longer, or None if that can't be measured."""


class TrialDatabase:
    """A copy that may be changed, and a second one without rows.

    Exclusive locking keeps their files and their WALs open, so the caller can delete them at once.
    """

    def __init__(self, path: Path) -> None:
        self._trial = ""
        self._work, self._max_work, self._deadline = 0.0, math.inf, math.inf
        self._db = self._open(path)
        self._db.execute("CREATE TEMP TABLE raftsql_old_stat1 AS SELECT * FROM sqlite_stat1")
        self._empty = self._open(path.with_name(f"{path.name}-empty"))
        for db in self._db, self._empty:
            db.set_progress_handler(self._count_steps, _STEPS)  # This also lets Ctrl-C through.
        self.planner = Planner(self._empty, (sql for *_, sql in self._rows(OBJECTS_SQL)))
        self.planner.follow("", self._db)

    def _open(self, path: Path) -> apsw.Connection:
        """Open a connection that can reach no other file, whatever SQL it runs."""
        db = open_connection(path, ConnectionKind.SERVICE)
        FunctionHost(self._count_call).install(db)
        vectors.load_extension(db)
        db.limit(apsw.SQLITE_LIMIT_ATTACHED, 0)  # VACUUM INTO attaches its file too.
        db.config(apsw.SQLITE_DBCONFIG_TRIGGER_EQP, 1)
        db.execute("""
            PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;
            ANALYZE sqlite_schema""").fetchall()
        return db

    def close(self) -> None:
        self._db.close(force=True)
        self._empty.close(force=True)

    def tables(self) -> dict[str, TableSchema]:
        """Return the tables that can have indexes, by lowercase name."""
        kinds = Schema(self._db.execute(OBJECTS_SQL)).kinds
        names = (n for n in kinds if kinds[n] == "table" and not n.startswith("sqlite_"))
        taken = {name for (name,) in self._rows("SELECT lower(name) FROM sqlite_schema")}
        return {fold_name(name): self._table(name, taken) for name in names}

    def _table(self, name: str, taken_names: Container[str] = ()) -> TableSchema:
        rows = self._rows("SELECT name, pk, upper(type), hidden FROM pragma_table_xinfo(?)", name)
        key = {quoted(column): kind for column, position, kind, _ in rows if position}
        indexes = self._rows("SELECT name FROM pragma_index_list(?) WHERE NOT partial", name)
        return TableSchema(
            name,
            columns={fold_name(column): quoted(column) for column, *_ in rows},
            rowid=next(iter(key)) if list(key.values()) == ["INTEGER"] else None,
            key=list(key) or ["rowid"],
            stored=[quoted(column) for column, *_, is_generated in rows if not is_generated],
            indexes=[self._key(index) for (index,) in indexes],
            taken_names=taken_names,
        )

    def _key(self, index: str) -> Key:
        terms = self._rows('SELECT name, "desc", coll FROM pragma_index_xinfo(?) WHERE key', index)
        is_plain = all(name and collation == "BINARY" for name, _, collation in terms)
        return tuple((quoted(name), bool(down)) for name, down, _ in terms) if is_plain else ()

    def is_common(self, table: TableSchema, term: str) -> bool:
        """Return whether an expression has a value in most of a table's newest rows."""
        with suppress(apsw.SQLError):  # The column may not be JSON.
            values = f"SELECT {term} AS value {newest_rows(table, 1_000)}"
            return bool(self._rows(f"SELECT 2 * count(value) > count(*) FROM ({values})")[0][0])
        return False

    def _rows(self, sql: str, *values: str) -> list[Any]:
        return self._db.execute(sql, values, can_cache=False).fetchall()

    def undo_sql(self, candidate: Candidate) -> str:
        if candidate.index_name:
            return f"DROP INDEX {quoted(candidate.index_name)}"
        rows = f"WHERE tbl = {literal(candidate.table)}"
        restore = f"INSERT INTO sqlite_stat1 SELECT * FROM raftsql_old_stat1 {rows}"
        return f"DELETE FROM sqlite_stat1 {rows}; {restore}"

    def adopt(self, candidate: Candidate) -> Cost:
        """Apply a change to both copies, and return its cost."""
        before = self._insert_work(candidate)
        size, started = self._size(), time.perf_counter()
        self.apply(candidate.sql)
        seconds = time.perf_counter() - started
        after = self._insert_work(candidate)
        self.planner.follow(candidate.sql, self._db)
        growth = after / before - 1 if before and after else None
        return Cost(max(self._size() - size, 0), seconds, growth)

    def apply(self, sql: str) -> None:
        """Change only the full copy."""
        self._db.execute(sql)
        self._db.pragma("writable_schema", "RESET")  # Only a reload forgets old statistics.

    def _size(self) -> int:
        pragma = self._db.pragma
        return int((pragma("page_count") - pragma("freelist_count")) * pragma("page_size"))

    def _insert_work(self, candidate: Candidate) -> float | None:
        """Return the work of inserting many rows into an index's table, without its triggers."""
        bulk = StatementTotals("", rows=MAX_STAND_IN_ROWS)
        sample = stand_in(bulk, self._table(candidate.table), inserts=True)
        work = None
        self._db.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 0)
        with suppress(SampleFailed), self.trying(""):
            work = self.measure(sample, MAX_WORK).work
        self._db.config(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, 1)
        return work

    @contextmanager
    def trying(self, sql: str) -> Iterator[None]:
        """Run a block's samples in a transaction that begins with `sql`, and is rolled back."""
        self._trial = sql
        try:
            yield
        finally:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
            self._db.pragma("writable_schema", "RESET")

    @hiding_values()
    def plan(self, sample: Sample) -> Plan:
        """Return a value that changes if a sample's work can."""
        if not self._db.in_transaction:  # An interrupted write rolls back the trial too.
            self._db.execute("BEGIN")
            self.apply(self._trial)
        steps = plan_of(self._db, sample)
        if sample.is_under_lock:  # A write also maintains the indexes that it doesn't search.
            steps += tuple(name for _, name in self.opened(sample))
        return steps

    @hiding_values()
    def opened(self, sample: Sample) -> list[tuple[str, str]]:
        """Return the table and the name of each B-tree that the last planned sample opens."""
        program = self._rows(f"EXPLAIN {with_null_parameters(sample.sql)}")
        pages = [page for _, opcode, _, page, *_ in program if opcode in _OPENS]
        return self._rows(_OPENED_SQL, str(pages))

    @hiding_values()
    def measure(self, sample: Sample, max_work: float) -> Measurement:
        """Run a sample with an empty page cache, and undo its changes."""
        plan, db = self.plan(sample), self._db
        # The rows that the call referred to may be gone, and a stand-in's may have children.
        db.execute("PRAGMA defer_foreign_keys = ON; SAVEPOINT sample")
        db.cache_flush()
        db.release_memory()
        self._count_steps()
        started, is_cut_off = time.thread_time(), False
        self._work, self._max_work, self._deadline = 0, max_work, started + MAX_SECONDS
        try:
            for _ in db.execute(sample.sql, sample.parameters, can_cache=False):
                pass
            db.cache_flush()
            self._count_steps()
        except apsw.InterruptError:
            self._work, is_cut_off = max_work, True
        finally:
            work, ms = self._work, (time.thread_time() - started) * 1000
            self._max_work = self._deadline = math.inf
            if db.in_transaction:
                db.execute("ROLLBACK TO sample; RELEASE sample")
        return Measurement(plan, work, ms, is_cut_off)

    def _count_call(self) -> bool:
        self._work += _CALL_MS
        return time.thread_time() > self._deadline

    def _count_steps(self) -> bool:
        """Add the work since the last call, and return whether to cut the sample off."""
        self._work += _STEPS * _STEP_MS
        for counter, ms in _PAGE_MS.items():
            self._work += self._db.status(counter, reset=True)[0] * ms
        return self._work > self._max_work or time.thread_time() > self._deadline
