"""Runs samples on a private copy of the database, and counts the work that SQLite does for them.

Times depend on the machine's load, so decisions use the *work* instead: the instructions, pages and
function calls of a run, each at its typical cost in milliseconds. Times are only reported.
"""

import math
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from raftsql.advisor.candidates import Change, Table
from raftsql.engine.functions import vectors
from raftsql.engine.functions.registry import FunctionHost
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.sqlite.schema import OBJECTS_SQL, Schema
from raftsql.sql.access import fold_name
from raftsql_common.tokens import literal, quoted

MAX_MS: Final = 5_000
"""The work, or the CPU time, at which a sample is cut off."""

MAX_HEAP_BYTES: Final = 256 << 20

_STEPS: Final = 2_000
_STEP_MS: Final = 10e-6
_CALL_MS: Final = 1e-3
_PAGE_MS: Final = {apsw.SQLITE_DBSTATUS_CACHE_HIT: 0.1e-3, apsw.SQLITE_DBSTATUS_CACHE_MISS: 2e-3}

_SAFE_ERROR: Final = re.compile("no such (?:table|column|function)|constraint failed|disk is full")
"""The only parts of an error message that are shown, because the rest can quote a value."""


@dataclass(frozen=True, eq=False)
class Sample:
    """A statement's totals on the cluster, and its slowest call, which must never be shown."""

    sql: str
    calls: int
    total_ms: float
    text: str = field(repr=False)
    parameters: Any = field(repr=False)
    is_under_lock: bool

    @classmethod
    def of(cls, sql: str, calls: int, total_ms: float, call: bytes, **_: object) -> Sample:
        """Decode the fields of a `StatementSample`."""
        text, parameters, is_locked = msgspec.msgpack.decode(call) if call else ("", None, False)
        return cls(sql, calls, total_ms, text, parameters, is_locked)


class Run(NamedTuple):
    plan: tuple[object, ...]
    work: float
    ms: float
    is_cut_off: bool


class SampleFailed(Exception):
    """A sample can't run on the copy. The message contains no value."""


class Copy:
    """A database file that may be changed. Once it is open, the caller can delete its directory."""

    def __init__(self, path: Path) -> None:
        self._trial = ""
        self._work, self._max_work, self._deadline = 0.0, math.inf, math.inf
        self._db = db = open_connection(path, ConnectionKind.SERVICE)
        FunctionHost(self._count_call).install(db)
        vectors.load_extension(db)
        db.set_progress_handler(self._count_steps, _STEPS)  # This also lets Ctrl-C through.
        db.execute("""
            PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;
            ANALYZE sqlite_schema;
            CREATE TEMP TABLE raftsql_old_stat1 AS SELECT * FROM sqlite_stat1""").fetchall()

    def close(self) -> None:
        self._db.close(force=True)

    def tables(self) -> dict[str, Table]:
        """Return the tables that can have indexes, by lowercase name."""
        kinds = Schema(self._db.execute(OBJECTS_SQL)).kinds
        names = (n for n in kinds if kinds[n] == "table" and not n.startswith("sqlite_"))
        return {fold_name(name): self._table(name) for name in names}

    def _table(self, name: str) -> Table:
        def rows(sql: str, name: str = name) -> list[Any]:
            return self._db.execute(sql, (name,)).fetchall()

        columns = rows("SELECT name, pk, upper(type) FROM pragma_table_xinfo(?)")
        primary = [(column, kind) for column, position, kind in columns if position]
        indexes = {
            tuple(rows('SELECT name, "desc" FROM pragma_index_xinfo(?) WHERE key', index))
            for (index,) in rows("SELECT name FROM pragma_index_list(?) WHERE NOT partial")
        }
        rowid = primary[0][0] if [kind for _, kind in primary] == ["INTEGER"] else None
        return Table(name, {fold_name(column): column for column, *_ in columns}, rowid, indexes)

    def undo_sql(self, change: Change) -> str:
        if change.key:
            return f"DROP INDEX {quoted(change.index_name)}"
        rows = f"WHERE tbl = {literal(change.table)}"
        restore = f"INSERT INTO sqlite_stat1 SELECT * FROM raftsql_old_stat1 {rows}"
        return f"DELETE FROM sqlite_stat1 {rows}; {restore}"

    def apply(self, sql: str) -> tuple[int, float]:
        """Change the copy, and return the bytes by which its data grew and the seconds it took."""
        size, started = self._size(), time.perf_counter()
        self._db.execute(sql)
        seconds = time.perf_counter() - started
        self._db.pragma("writable_schema", "RESET")  # Only a reload forgets old statistics.
        return self._size() - size, seconds

    def _size(self) -> int:
        pragma = self._db.pragma
        return int((pragma("page_count") - pragma("freelist_count")) * pragma("page_size"))

    @contextmanager
    def trying(self, sql: str) -> Iterator[None]:
        """Run the samples of a `with` block as if `sql` had been applied."""
        self._trial = sql
        try:
            yield
        finally:
            if self._db.in_transaction:
                self._db.execute("ROLLBACK")
            self._db.pragma("writable_schema", "RESET")

    def plan(self, sample: Sample) -> tuple[object, ...]:
        """Return a value that changes with the query plan, or with the indexes that a write must
        maintain. Raises SampleFailed."""
        with self._prepared_for(sample):
            steps = [step[-1] for step in self._execute(sample, explain=2)]
            return *steps, sample.is_under_lock and sum(1 for _ in self._execute(sample, explain=1))

    def run(self, sample: Sample, max_work: float) -> Run:
        """Run a sample with an empty page cache, and undo its changes. Raises SampleFailed."""
        if not sample.text:
            raise SampleFailed("it is too large, or part of a script")
        plan, db = self.plan(sample), self._db
        with self._prepared_for(sample):
            db.execute("SAVEPOINT sample")
            db.cache_flush()
            db.release_memory()
            self._count_steps()
            started, is_cut_off = time.thread_time(), False
            self._work, self._max_work, self._deadline = 0, max_work, started + MAX_MS / 1000
            try:
                for _ in self._execute(sample):
                    pass
                self._count_steps()
            except apsw.InterruptError:
                self._work, is_cut_off = max_work, True
            finally:
                run = Run(plan, self._work, (time.thread_time() - started) * 1000, is_cut_off)
                self._max_work = self._deadline = math.inf
                if db.in_transaction:
                    db.execute("ROLLBACK TO sample; RELEASE sample")
        return run

    @contextmanager
    def _prepared_for(self, sample: Sample) -> Iterator[None]:
        if not self._db.in_transaction:  # An interrupted write rolls back the trial too.
            self._db.execute("BEGIN")
            self.apply(self._trial)
        self._db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, sample.is_under_lock)
        try:
            yield
        except Exception as error:
            known = _SAFE_ERROR.search(str(error))
            problem = known[0] if known else type(error).__name__
            raise SampleFailed(f"it fails on the copy: {problem}") from None

    def _execute(self, sample: Sample, explain: int = -1) -> apsw.Cursor:
        return self._db.execute(sample.text, sample.parameters, can_cache=False, explain=explain)

    def _count_call(self) -> bool:
        self._work += _CALL_MS
        return False

    def _count_steps(self) -> bool:
        """Add the work since the last call, and return whether to cut the sample off."""
        self._work += _STEPS * _STEP_MS
        for counter, ms in _PAGE_MS.items():
            self._work += self._db.status(counter, reset=True)[0] * ms
        return self._work > self._max_work or time.thread_time() > self._deadline
