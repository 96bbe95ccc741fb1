"""A write that reaches the leader's memory limit fails, even where SQLite mishandles that."""

import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import apsw
import pytest

from raftsql.engine.statements import changed_rows, compiler, interrupt
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import Done, Settings
from tests.engine.transactions.test_transaction import Pair
from tests.support.engine import Harness, execute

LIMITS = range(100_000, 1_500_000, 100_000)
"""Memory limits from too low to high enough, so that each large allocation fails at some limit."""

INSERT = "INSERT INTO lengths SELECT length(geopoly_json(shape)) FROM big"
"""A write whose function returns NULL if it runs out of memory."""


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with closing(Pair(tmp_path)) as pair:
        # The header of a little-endian polygon with 0x3000 vertices.
        shape = b"\x01\x00\x30\x00" + b"\x11" * 8 * 0x3000
        log = pair.leader.log
        pair.both(log.script("CREATE TABLE lengths(n)", "CREATE TABLE big(shape)"))
        pair.both(log.sql("INSERT INTO big VALUES (?)", [shape]))
        yield pair


@pytest.mark.parametrize("is_script", [False, True])
def test_hidden_lack_of_memory_fails_write(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_script: bool
) -> None:
    machine, log, codes = pair.leader.machine, pair.leader.log, set()
    for limit in (*LIMITS, interrupt.MAX_MEMORY_BYTES):
        monkeypatch.setattr(interrupt, "MAX_MEMORY_BYTES", limit)
        if is_script:  # Compiling the second statement resets SQLite's peak memory.
            result = pair.leader.script(INSERT, f"INSERT INTO lengths VALUES ({limit})")
            pair.follower.apply(log.entries[-1:])
        else:
            transaction = machine.begin_transaction(Settings.FOREIGN_KEYS)
            result = execute(transaction, INSERT)
            if not transaction.aborted:
                pair.both(log.commit(transaction))
        codes.add(apsw.SQLITE_OK if isinstance(result, Done) else result.code)
    assert codes == {apsw.SQLITE_NOMEM, apsw.SQLITE_OK}
    pair.check()


@pytest.mark.parametrize("is_watched", [False, True])
def test_hook_does_not_crash_on_row_that_exceeds_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, is_watched: bool
) -> None:
    harness.sql("CREATE TABLE t(a)")
    if is_watched:
        harness.apply(harness.log.append(CommandKind.WATCH, None))
        monkeypatch.setattr(changed_rows, "MAX_DIGESTED_ROWS", 0)  # Only the recorder reads rows.
    monkeypatch.setattr(interrupt, "MAX_MEMORY_BYTES", 1 << 20)
    assert harness.sql("INSERT INTO t VALUES (zeroblob(2000000))").code == apsw.SQLITE_NOMEM
    assert harness.sql("INSERT INTO t VALUES (1)").changes == 1
    assert harness.rows("SELECT a FROM t") == [(1,)]


def parse_vectors_at_each_limit(directory: str) -> None:
    with closing(Pair(Path(directory))) as pair:
        log, vector = pair.leader.log, f"[{'1,' * 100_000}1]"
        pair.both(log.sql("CREATE TABLE d(e)"))
        pair.both(log.sql("INSERT INTO d VALUES (?)", [vector]))
        for sql in (
            "INSERT INTO u SELECT vec_length(e) FROM d",
            "SELECT vec_distance_l2(e, e) FROM d",
        ):
            codes = set()
            for limit in (*LIMITS, 1 << 30):
                with patch.object(interrupt, "MAX_MEMORY_BYTES", limit):
                    transaction = pair.leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
                    result = execute(transaction, sql)
                    if not transaction.aborted:
                        pair.both(log.commit(transaction))
                codes.add(apsw.SQLITE_OK if isinstance(result, Done) else result.code)
            assert codes == {apsw.SQLITE_NOMEM, apsw.SQLITE_OK}
        pair.check()


@pytest.mark.e2e
def test_sqlite_vec_does_not_crash_on_text_that_exceeds_limit(tmp_path: Path) -> None:
    program = f"import {__name__} as test; test.parse_vectors_at_each_limit({str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", program], check=True, cwd=Path(__file__).parents[3])


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT {repeated} FROM (SELECT ? AS x)",
        "SELECT {repeated} FROM (SELECT '{text}' AS x, ?)",
        "SELECT {repeated} FROM constant, (SELECT ?)",
        "INSERT INTO lengths SELECT libsql_vector_idx('[1]', {repeated}) FROM (SELECT ? AS x)",
        "SELECT vec_bit({repeated}) FROM (SELECT ? AS x)",
        "SELECT sqlite_version({repeated}) FROM (SELECT ? AS x)",
    ],
)
def test_repeated_constant_is_not_copied_beyond_limit(pair: Pair, sql: str) -> None:
    text, count = "a" * 300_000, 999
    transaction = pair.leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
    if "constant" in sql:
        pair.run(transaction, f"CREATE VIEW constant AS SELECT '{text}' AS x")
    parameter = text if "? AS x" in sql else ""
    sql = sql.format(repeated=", ".join("x" * count), text=text)
    tracemalloc.start()
    try:
        result = pair.run(transaction, sql, [parameter])
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert not isinstance(result, Done)
    assert peak < len(text) * count / 10


@pytest.mark.parametrize(
    ("table", "column"),
    [("t" * 1_000, "c"), ("t", "c" * 1_000), ("t", ", ".join("abcdefghij"))],
    ids=["table", "column", "short columns"],
)
def test_cache_limit_includes_names(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, table: str, column: str
) -> None:
    monkeypatch.setattr(compiler, "MAX_CACHED_CHARACTERS", 1_000)
    harness.script(f"CREATE TABLE {table}({column})", f"CREATE VIEW v AS SELECT * FROM {table}")
    harness.script("SELECT * FROM v", "SELECT 1", "SELECT 2")
    assert list(harness.machine.statements.compiler.cache) == ["SELECT 1", "SELECT 2"]
