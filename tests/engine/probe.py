"""Apply every function and module that writes may use, and print what was stored.

`python -m tests.engine.probe [--history]`: with it, the process has searched, drawn and been
opened anew before. What it prints may not depend on that, nor on the process.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from itertools import islice, product
from pathlib import Path

import apsw

from raftsql.engine.connection import add_functions
from raftsql.sql.allowlist import (
    CLOCK_WORDS,
    DETERMINISTIC_FUNCTIONS,
    PINNED_FUNCTIONS,
    SCHEMA_PRAGMAS,
)
from raftsql.sql.commands import Done
from tests.engine.conftest import Bench

VALUES = ("NULL", "2", "'x'", "2.5", "x'00ff'", "'[1,2]'", "'$'", "'now'")
DATES = ("'2024-03-31 01:30:00'", "'week'", "'hour'", "'Europe/Berlin'", "'+'", "'UTC'")
CALLS_MAX = 24
"""Of each function and number of arguments."""
MODULES = {
    "FTS3": ("fts3(a)", "INSERT INTO {}(a) VALUES ('x y'), ('y')"),
    "FTS4": ("fts4(a)", "INSERT INTO {}(a) VALUES ('x y'), ('y')"),
    "FTS5": ("fts5(a, b)", "INSERT INTO {}(a, b) VALUES ('x y', 'z'), ('y', 'x')"),
    "RTREE": ("rtree(id, x, y)", "INSERT INTO {} VALUES (1, 1, 2), (2, 3, 4)"),
    "RTREE_I32": ("rtree_i32(id, x, y)", "INSERT INTO {} VALUES (1, 1, 2), (2, 3, 4)"),
    "GEOPOLY": ("geopoly(l)", "INSERT INTO {}(_shape) VALUES ('[[0,0],[1,0],[1,1],[0,0]]')"),
    "FTS3TOKENIZE": ("fts3tokenize(porter)", ""),
    "FTS4AUX": ("fts4aux(m_fts4)", ""),
    "FTS5VOCAB": ("fts5vocab(m_fts5, instance)", ""),
}
"""What each module is made with, and its rows."""
SEARCHES = (
    "SELECT rank FROM m_fts5('x')",
    "SELECT bm25(m_fts5) || highlight(m_fts5, 0, '<', '>') FROM m_fts5 WHERE m_fts5 MATCH 'x'",
    "SELECT snippet(m_fts5, 0, '', '', '', 3) FROM m_fts5('x')",
    "SELECT hex(matchinfo(m_fts4)) || offsets(m_fts4) FROM m_fts4 WHERE m_fts4 MATCH 'y'",
    "SELECT quote(m_fts4) FROM m_fts4",
    "SELECT token FROM m_fts3tokenize WHERE input = 'some words'",
    "SELECT m_fts5 FROM m_fts5",
)


def values_for(name: str) -> tuple[str, ...]:
    """The arguments to try a function with."""
    return (*VALUES, *DATES) if name.startswith("django_") else VALUES


def calls() -> Iterator[str]:
    """Each function that may stand in writes, with many arguments."""
    connection = add_functions(apsw.Connection(":memory:"))
    told = connection.execute("SELECT name, narg FROM pragma_function_list")
    allowed = DETERMINISTIC_FUNCTIONS | PINNED_FUNCTIONS
    for name, count in sorted({(str(n), int(c)) for n, c in told}):
        if name.upper() in allowed - CLOCK_WORDS:
            for width in range(4) if count < 0 else [count]:
                given = list(product(values_for(name), repeat=width))
                for values in islice(given, 0, None, max(1, len(given) // CALLS_MAX)):
                    yield f'"{name}"({", ".join(values)})'


def stored(folder: Path, *, has_history: bool) -> Iterator[str]:
    """What each write has left behind, or why it was refused."""
    bench = Bench(folder / "a.db")
    bench.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
    for name, (made, filled) in MODULES.items():
        bench.sql(f"CREATE VIRTUAL TABLE m_{name.lower()} USING {made}")
        bench.sql(filled.format(f"m_{name.lower()}") or "SELECT 1")
    for _ in range(3):
        if has_history:
            bench.sql("SELECT count(*), random() FROM m_fts5('x')")
        else:
            bench.sql("SELECT 1")
    if has_history:
        bench.reopen()
    for call in calls():
        answer = bench.sql(f"INSERT INTO t(v) SELECT {call}")
        yield f"{call} -> {answer!r}"
    for row in bench.rows("SELECT id, typeof(v), hex(v) FROM t"):
        yield repr(row)
    tables = [f"SELECT * FROM m_{name.lower()}" for name in MODULES]
    pragmas = [f"SELECT * FROM pragma_{name.lower()}('t')" for name in sorted(SCHEMA_PRAGMAS)]
    for number, query in enumerate([*SEARCHES, *tables, *pragmas]):
        answer = bench.sql(f"CREATE TABLE made{number} AS {query}")
        rows = bench.rows(f"SELECT * FROM made{number}") if isinstance(answer, Done) else answer
        yield f"{query} -> {rows!r}"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        for line in stored(Path(folder), has_history="--history" in sys.argv):
            print(line)
