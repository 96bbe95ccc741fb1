"""Runs every function and module that writes may use, and prints the stored results.

Usage: `python -m tests.engine.probe [--history]`. With `--history`, the process first runs
searches, draws random numbers and reopens the database. The output must be the same with and
without `--history`.
"""

import sys
import tempfile
from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path

import apsw

from raftsql.engine.functions.registry import add_functions
from raftsql.sql.allowlist import (
    CLOCK_WORDS,
    DETERMINISTIC_FUNCTIONS,
    PINNED_FUNCTIONS,
    SCHEMA_PRAGMAS,
)
from raftsql_common.stored_types import Done
from tests.support.engine import Harness

VALUES = ("NULL", "2", "'x'", "2.5", "x'00ff'", "'[1,2]'", "'$'", "'now'")
DATES = ("'2024-03-31 01:30:00'", "'week'", "'hour'", "'Europe/Berlin'", "'+'", "'UTC'")
MAX_CALLS = 24
"""Approximate maximum number of calls for each function and argument count."""
MODULES = {
    "FTS5": ("fts5(a, b)", "INSERT INTO {}(a, b) VALUES ('x y', 'z'), ('y', 'x')"),
    "RTREE": ("rtree(id, x, y)", "INSERT INTO {} VALUES (1, 1, 2), (2, 3, 4)"),
    "RTREE_I32": ("rtree_i32(id, x, y)", "INSERT INTO {} VALUES (1, 1, 2), (2, 3, 4)"),
    "GEOPOLY": ("geopoly(l)", "INSERT INTO {}(_shape) VALUES ('[[0,0],[1,0],[1,1],[0,0]]')"),
    "FTS5VOCAB": ("fts5vocab(m_fts5, instance)", ""),
}
"""For each virtual table module, a table definition and a statement that fills the table."""
SEARCHES = (
    "SELECT rank FROM m_fts5('x')",
    "SELECT bm25(m_fts5) || highlight(m_fts5, 0, '<', '>') FROM m_fts5 WHERE m_fts5 MATCH 'x'",
    "SELECT snippet(m_fts5, 0, '', '', '', 3) FROM m_fts5('x')",
    "SELECT m_fts5 FROM m_fts5",
)


def values_for(name: str) -> tuple[str, ...]:
    """Return the argument values to try for a function."""
    return (*VALUES, *DATES) if name.startswith("django_") else VALUES


def calls() -> Iterator[str]:
    """Yield calls of each function that writes may use, with many different arguments."""
    connection = add_functions(apsw.Connection(":memory:"))
    functions = connection.execute("SELECT name, narg FROM pragma_function_list")
    allowed = DETERMINISTIC_FUNCTIONS | PINNED_FUNCTIONS
    for name, count in sorted({(str(n), int(c)) for n, c in functions}):
        if name.upper() in allowed - CLOCK_WORDS:
            for width in range(4) if count < 0 else [count]:
                combinations = list(product(values_for(name), repeat=width))
                for values in islice(combinations, 0, None, max(1, len(combinations) // MAX_CALLS)):
                    yield f'"{name}"({", ".join(values)})'


def stored(directory: Path, *, has_history: bool) -> Iterator[str]:
    """Yield the stored result or the error of each write."""
    harness = Harness(directory / "a.db")
    harness.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    for name, (definition, insert) in MODULES.items():
        harness.sql(f"CREATE VIRTUAL TABLE m_{name.lower()} USING {definition}")
        harness.sql(insert.format(f"m_{name.lower()}") or "SELECT 1")
    for _ in range(3):
        if has_history:
            harness.sql("SELECT count(*), random() FROM m_fts5('x')")
        else:
            harness.sql("SELECT 1")
    if has_history:
        harness.reopen()
    for call in calls():
        result = harness.sql(f"INSERT INTO t(v) SELECT {call}")
        yield f"{call} -> {result!r}"
    for row in harness.rows("SELECT id, typeof(v), hex(v) FROM t"):
        yield repr(row)
    tables = [f"SELECT * FROM m_{name.lower()}" for name in MODULES]
    pragmas = [f"SELECT * FROM pragma_{name.lower()}('t')" for name in sorted(SCHEMA_PRAGMAS)]
    for number, query in enumerate([*SEARCHES, *tables, *pragmas]):
        result = harness.sql(f"CREATE TABLE made{number} AS {query}")
        rows = harness.rows(f"SELECT * FROM made{number}") if isinstance(result, Done) else result
        yield f"{query} -> {rows!r}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        for line in stored(Path(directory), has_history="--history" in sys.argv):
            print(line)
