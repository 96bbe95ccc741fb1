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

from raftsql.advisor.candidates import Candidate, Key, TableSchema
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

_STEPS: Final = 2_000
"""The number of instructions between two calls of the progress handler."""

_STEP_MS: Final = 20e-6
_CALL_MS: Final = 2e-3
_PAGE_MS: Final = {apsw.SQLITE_DBSTATUS_CACHE_HIT: 0.2e-3, apsw.SQLITE_DBSTATUS_CACHE_MISS: 4e-3}
"""The work of an instruction, of a call of a Python function, and of a page access."""

_SAFE_ERROR: Final = re.compile("no such (?:table|column|function)|constraint failed")
"""The only parts of an error message that are shown, because the rest can quote a value."""

type Plan = tuple[str, ...]


@dataclass(frozen=True, eq=False)
class Sample:
    """A statement's totals on the cluster, and its slowest call, which must never be shown."""

    normalized_sql: str
    calls: int
    total_ms: float
    exact_sql: str = field(default="", repr=False)
    parameters: Any = field(default=None, repr=False)
    is_under_lock: bool = False


class Measurement(NamedTuple):
    plan: Plan
    work: float
    ms: float
    is_cut_off: bool


class SampleFailed(Exception):
    """A sample can't run on the copy. The message contains no value."""


class TrialDatabase:
    """A copy that may be changed.

    Exclusive locking keeps its file and its WAL open, so the caller can delete them at once.
    """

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

    def tables(self) -> dict[str, TableSchema]:
        """Return the tables that can have indexes, by lowercase name."""
        kinds = Schema(self._db.execute(OBJECTS_SQL)).kinds
        names = (n for n in kinds if kinds[n] == "table" and not n.startswith("sqlite_"))
        return {fold_name(name): self._table(name) for name in names}

    def _table(self, name: str) -> TableSchema:
        columns = self._rows("SELECT name, pk, upper(type) FROM pragma_table_xinfo(?)", name)
        primary = [(column, kind) for column, position, kind in columns if position]
        rowid = primary[0][0] if [kind for _, kind in primary] == ["INTEGER"] else None
        indexes = {
            fold_name(index): () if is_partial else self._key(index)
            for index, is_partial in self._rows(
                "SELECT name, partial FROM pragma_index_list(?)", name
            )
        }
        return TableSchema(name, {fold_name(each): each for each, *_ in columns}, rowid, indexes)

    def _key(self, index: str) -> Key:
        terms = self._rows('SELECT name, "desc", coll FROM pragma_index_xinfo(?) WHERE key', index)
        is_plain = all(collation == "BINARY" for *_, collation in terms)
        return tuple((name, bool(descends)) for name, descends, _ in terms) if is_plain else ()

    def _rows(self, sql: str, *values: str) -> list[Any]:
        return self._db.execute(sql, values).fetchall()

    def undo_sql(self, change: Candidate) -> str:
        if change.index_name:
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
        return max(self._size() - size, 0), seconds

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

    def plan(self, sample: Sample) -> Plan:
        """Return a value that changes if a sample's work can. Raises SampleFailed."""
        with self._prepared_for(sample):
            steps = [str(step[-1]) for step in self._execute(sample, explain=2)]
            if sample.is_under_lock:  # An index adds instructions to a write.
                program = self._rows(f"EXPLAIN {with_null_parameters(sample.exact_sql)}")
                steps.append(f"{len(program)} instructions")
        return tuple(steps)

    def measure(self, sample: Sample, max_work: float) -> Measurement:
        """Run a sample with an empty page cache, and undo its changes. Raises SampleFailed."""
        if not sample.exact_sql:
            raise SampleFailed("no call was kept: it failed, was too large, or ran in a script")
        plan, db = self.plan(sample), self._db
        with self._prepared_for(sample):
            db.execute("SAVEPOINT sample")
            db.cache_flush()
            db.release_memory()
            self._count_steps()
            started, is_cut_off = time.thread_time(), False
            self._work, self._max_work, self._deadline = 0, max_work, started + MAX_SECONDS
            try:
                for _ in self._execute(sample):
                    pass
                self._count_steps()
            except apsw.InterruptError:
                self._work, is_cut_off = max_work, True
            finally:
                work, ms = self._work, (time.thread_time() - started) * 1000
                self._max_work = self._deadline = math.inf
                if db.in_transaction:
                    db.execute("ROLLBACK TO sample; RELEASE sample")
        return Measurement(plan, work, ms, is_cut_off)

    @contextmanager
    def _prepared_for(self, sample: Sample) -> Iterator[None]:
        try:
            if not self._db.in_transaction:  # An interrupted write rolls back the trial too.
                self._db.execute("BEGIN")
                self.apply(self._trial)
            self._db.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, sample.is_under_lock)
            yield
        except apsw.FullError, apsw.IOError:
            raise  # Continuing would change the advice.
        except Exception as error:
            known = _SAFE_ERROR.search(str(error))
            problem = known[0] if known else type(error).__name__
            raise SampleFailed(f"it fails on the copy: {problem}") from None

    def _execute(self, sample: Sample, explain: int = -1) -> apsw.Cursor:
        return self._db.execute(
            sample.exact_sql, sample.parameters, can_cache=False, explain=explain
        )

    def _count_call(self) -> bool:
        self._work += _CALL_MS
        return time.thread_time() > self._deadline

    def _count_steps(self) -> bool:
        """Add the work since the last call, and return whether to cut the sample off."""
        self._work += _STEPS * _STEP_MS
        for counter, ms in _PAGE_MS.items():
            self._work += self._db.status(counter, reset=True)[0] * ms
        return self._work > self._max_work or time.thread_time() > self._deadline
