"""Full-text tables behave identically on replicas that batch the log differently.

Full-text modules buffer terms in memory until a transaction ends, and merge segments on their own
schedule. Search results, ranks, last_insert_rowid() and the checksum must not depend on where a
node ends its transactions.
"""

import re
from contextlib import closing
from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.files import checksum
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.sqlite.shadow_tables import created_layouts, layout_of
from raftsql.sql.allowlist import FTS3_MODULES
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings, decode_result
from tests.engine.transactions.test_transaction import ON, Pair, pair
from tests.support.engine import Harness, Log, execute, rows
from tests.support.marks import sample

__all__ = ["pair"]

MODULES = {
    "fts5": "fts5(a, b)",
    "prefixes": "fts5(a, b, prefix = '2 3')",
    "contentless": "fts5(a, b, content = '')",
    "contentless, with deletes": "fts5(a, b, content = '', contentless_delete = 1)",
    "external content": "fts5(a, b, content = 'source', content_rowid = 'id')",
    "without sizes": "fts5(a, b, columnsize = 0)",
    "columns only": "fts5(a, b, detail = column)",
    "no detail": "fts5(a, b, detail = none)",
    "trigrams": "fts5(a, b, tokenize = trigram)",
    "data in tokens": "fts5(a, b, tokendata = 1)",
    "locales": "fts5(a, b, locale = 1)",
}
WORDS = ["alpha", "beta", "gamma", "delta", "epsilon", "zeta", "eta", "theta", "iota", "kappa"]
SETTINGS = ("'automerge', 2", "'crisismerge', 4", "'usermerge', 2", "'pgsz', 64")


def words(rng: Random) -> str:
    return " ".join(rng.choice(WORDS) for _ in range(rng.randrange(1, 12)))


def maintenance(rng: Random) -> str:
    return rng.choice(
        [
            "INSERT INTO ft(ft) VALUES ('optimize')",
            "INSERT INTO ft(ft) VALUES ('flush')",
            "INSERT INTO ft(ft) VALUES ('rebuild')",
            "INSERT INTO ft(ft) VALUES ('integrity-check')",
            "INSERT INTO ft(ft, rank) VALUES ('merge', 5)",
            "INSERT INTO ft(ft, rank) VALUES ('merge', -5)",
        ]
    )


def history(module: str) -> Log:
    """Return a log of writes, searches, shadow table reads and occasional failures."""
    log, rng = Log(), Random(module)
    log.script(
        "CREATE TABLE source(id INTEGER PRIMARY KEY, a, b)",
        "CREATE TABLE found(x, y)",
        f"CREATE VIRTUAL TABLE ft USING {module}",
        "CREATE VIRTUAL TABLE terms USING fts5vocab(ft, row)",
    )
    for setting in SETTINGS:
        log.sql(f"INSERT INTO ft(ft, rank) VALUES ({setting})")
    for number in range(1, 140):
        old = rng.randrange(1, number + 1)
        match rng.randrange(16):
            case 0:
                log.sql("DELETE FROM ft WHERE rowid = ?", [old])
            case 1:
                log.sql(
                    "UPDATE ft SET a = ?, b = ? WHERE rowid = ?",
                    [words(rng), words(rng), old],
                )
            case 2:
                log.sql("REPLACE INTO ft(rowid, a, b) VALUES (?, ?, 'x')", [old, words(rng)])
            case 3:
                log.sql("INSERT INTO ft(rowid, a) VALUES (?, 'new'), (?, 'twice')", [number, old])
            case 4:
                log.sql(maintenance(rng))
            case 5 | 6:
                log.sql(
                    "INSERT INTO found SELECT rowid, rank FROM ft WHERE ft MATCH ?",
                    [rng.choice(WORDS)],
                )
            case 7:
                log.sql("INSERT INTO found SELECT * FROM ft_docsize")
            case 8:
                log.script(
                    f"DELETE FROM ft WHERE rowid = {old}",
                    "INSERT INTO found VALUES (last_insert_rowid(), changes())",
                    "SELECT count(*) FROM terms",
                    "INSERT INTO found VALUES (last_insert_rowid(), changes())",
                )
            case 9:
                log.sql("INSERT INTO found SELECT term, last_insert_rowid() FROM terms LIMIT 9")
            case 10:
                row: list[Any] = [1000 + number, words(rng), words(rng)]
                log.many("INSERT INTO ft(rowid, a, b) VALUES (?, ?, ?)", [row, [None, *row[1:]]])
            case _:
                row = [number, words(rng), words(rng)]
                log.sql("INSERT INTO source VALUES (?, ?, ?)", row)
                log.sql("INSERT INTO ft(rowid, a, b) VALUES (?, ?, ?)", row)
    return log


def apply_log(path: Path, log: Log, size: int, *, restarts: bool) -> list[bytes | None]:
    machine, results = StateMachine.open(path), []
    for count, start in enumerate(range(0, len(log.entries), size)):
        if restarts and count % 5 == 4:
            machine.close()
            machine = StateMachine.open(path)
        results += machine.apply(log.entries[start : start + size])
    machine.close()
    return results


def search_results(path: Path) -> list[Any]:
    """Return the results and ranks of several searches, both unsorted and sorted by rank."""
    connection = open_connection(path, ConnectionKind.READER)
    queries = (
        "SELECT rowid, rank FROM ft WHERE ft MATCH ?",
        "SELECT rowid FROM ft WHERE ft MATCH ? ORDER BY rank, rowid DESC LIMIT 7",
    )
    results: list[Any] = []
    for searched in (*WORDS, "alpha OR beta", "alpha gamma", "al*", "new"):
        for query in queries:
            try:
                results.append(connection.execute(query, (searched,)).fetchall())
            except apsw.Error as error:
                results.append(str(error))
    results.append(connection.execute("SELECT * FROM found").fetchall())
    connection.close()
    return results


def compute_checksum(path: Path) -> checksum.Checksum:
    connection = open_connection(path, ConnectionKind.SERVICE)
    try:
        connection.execute("BEGIN")
        return checksum.compute(connection, cluster=True)
    finally:
        connection.close()


@pytest.mark.parametrize("module", sample(MODULES.values(), 2), ids=MODULES)
def test_batching_and_restarts_do_not_affect_results(tmp_path: Path, module: str) -> None:
    log = history(module)
    alone = tmp_path / "alone.db"
    results = apply_log(alone, log, 1, restarts=False)
    decoded = [decode_result(result) for result in results if result is not None]
    assert sum(isinstance(item, Done) for item in decoded) > len(decoded) / 2
    assert sum(isinstance(item, Failed) for item in decoded) > 0
    for size, restarts in ((7, True), (1000, False)):
        path = tmp_path / f"by {size}.db"
        assert apply_log(path, log, size, restarts=restarts) == results
        assert search_results(path) == search_results(alone)
        assert not checksum.compare(compute_checksum(path), compute_checksum(alone))


def test_compile_error_does_not_affect_next_statement(harness: Any) -> None:
    """The authorizer must not mistake a full-text table's internal statements for the
    client's SQL.
    """
    harness.sql("CREATE VIRTUAL TABLE ft USING fts5(a)")
    check = "INSERT INTO ft(ft) VALUES ('integrity-check')"
    assert harness.sql(check) == harness.sql(check) == Done(1, 0)
    harness.sql("INSERT INTO ft VALUES ('some words')")
    assert isinstance(harness.sql("SELECT * FROM nowhere"), Failed)
    assert harness.sql(check) == Done(1, 0)


@pytest.mark.parametrize("read", ["SELECT count(*) FROM terms", "SELECT rowid FROM ft('alpha')"])
def test_search_in_transaction_is_replayed_if_it_may_flush(pair: Pair, read: str) -> None:
    pair.both(
        pair.leader.log.script(
            "CREATE VIRTUAL TABLE ft USING fts5(a, content = '', contentless_delete = 1,"
            " tokendata = 1)",
            "CREATE VIRTUAL TABLE terms USING fts5vocab(ft, row)",
        )
    )
    transaction = pair.leader.machine.begin_transaction(ON)
    for number in range(5):
        pair.run(transaction, "INSERT INTO ft VALUES ('alpha beta')")
        pair.run(transaction, read)
        pair.run(transaction, f"DELETE FROM ft WHERE rowid = {number}")
        pair.run(transaction, "INSERT INTO u VALUES (last_insert_rowid())")
    pair.commit(transaction)
    assert not checksum.compare(
        compute_checksum(pair.leader.path), compute_checksum(pair.follower.path)
    )


def test_analyze_ignores_segment_tables(tmp_path: Path) -> None:
    """Statistics about full-text segment tables would expose their internal layout."""
    log, rng = Log(), Random(1)
    log.script("CREATE VIRTUAL TABLE ft USING fts5(a)", "CREATE TABLE found(stat)")
    for _ in range(40):
        log.sql("INSERT INTO ft VALUES (?)", [" ".join(f"w{rng.random()}" for _ in range(900))])
    log.sql("ANALYZE")
    log.sql("INSERT INTO found SELECT stat FROM sqlite_stat1")
    for size in (1, 13):
        apply_log(tmp_path / f"by {size}.db", log, size, restarts=False)
    assert not checksum.compare(
        compute_checksum(tmp_path / "by 1.db"), compute_checksum(tmp_path / "by 13.db")
    )


VIRTUAL = "CREATE VIRTUAL TABLE f USING fts5(a)"
SHADOW_DEPENDENTS = {
    "a foreign key that would crash SQLite": "CREATE TABLE n(x REFERENCES f_data(id))",
    "a foreign key that would look like corruption": 'CREATE TABLE n(x REFERENCES "F_docsize"(no))',
    "an index": "CREATE INDEX i ON f_content(c0)",
    "an index on a segment table": "CREATE INDEX i ON f_data(block)",
    "a view": "CREATE VIEW v AS SELECT 1 FROM (SELECT id FROM f_content)",
    "a trigger": "CREATE TRIGGER r AFTER INSERT ON t BEGIN SELECT 1 FROM f_docsize; END",
    "another virtual table": "CREATE VIRTUAL TABLE g USING fts5(c0, content='f_content')",
    "a foreign key to the schema": "CREATE TABLE n(x REFERENCES sqlite_schema(name))",
}


@pytest.mark.parametrize("sql", SHADOW_DEPENDENTS.values(), ids=SHADOW_DEPENDENTS)
def test_rejects_object_that_depends_on_shadow_table(harness: Any, sql: str) -> None:
    harness.script("CREATE TABLE t(a)", VIRTUAL)
    result = harness.sql(sql)
    assert isinstance(result, Failed)
    is_rejected_by_sqlite = "shadow tables" in result.message or "not be indexed" in result.message
    assert result.error_code is ErrorCode.NONDETERMINISTIC or is_rejected_by_sqlite
    assert harness.sql("INSERT INTO f VALUES ('c')") == Done(1, 1)


def test_table_with_suffix_of_another_module_is_ordinary(harness: Any) -> None:
    harness.script(VIRTUAL, "CREATE TABLE f_node(a)", "CREATE TABLE f_parent(a)")
    assert isinstance(harness.sql("CREATE INDEX i ON f_node(a)"), Done)
    assert "cannot refer" in harness.sql("ALTER TABLE f_parent ADD x REFERENCES f_data").message


IMPOSTORS = (
    "CREATE TABLE {}(id INTEGER PRIMARY KEY, sz BLOB)",
    "CREATE TABLE {} AS SELECT 1",
    "CREATE TABLE other(a); ALTER TABLE other RENAME TO {}",
    "CREATE VIEW {} AS SELECT 1",
    "CREATE INDEX {} ON t(a)",
    "CREATE TRIGGER {} AFTER INSERT ON t BEGIN SELECT 1; END",
    "CREATE VIRTUAL TABLE {} USING fts5vocab(g, row)",
)


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("fts5(a, columnsize=0)", "F_docsize"),
        ("fts5(a, content='')", "f_content"),
        ("fts5(a)", "f_data"),
        ("rtree(id, a, b)", "f_node"),
        ("geopoly(a)", "f_rowid"),
    ],
)
@pytest.mark.parametrize("order", [1, -1], ids=["virtual_first", "virtual_last"])
def test_no_object_can_have_name_of_shadow_table(
    harness: Any, module: str, name: str, order: int
) -> None:
    harness.script("CREATE TABLE t(a)", f"CREATE VIRTUAL TABLE g USING {module}")
    schema = harness.rows("SELECT * FROM sqlite_schema")
    owners = f"CREATE VIRTUAL TABLE f USING {module}", "ALTER TABLE g RENAME TO f"
    for owner, impostor in product(owners, IMPOSTORS):
        first, last = [[owner], re.split("; (?=ALTER)", impostor.format(name))][::order]
        transaction = harness.machine.begin_transaction(ON)
        for sql in *first, *last[:-1]:
            assert isinstance(execute(transaction, sql), Done), sql
        before = execute(transaction, "SELECT * FROM sqlite_schema")
        failed = execute(transaction, last[-1])
        assert isinstance(failed, Failed), (owner, impostor)
        assert failed.ended or execute(transaction, "SELECT * FROM sqlite_schema") == before
        transaction.roll_back()
    assert harness.rows("SELECT * FROM sqlite_schema") == schema


@pytest.mark.parametrize(
    "module", ["fts5(a)", "fts5(a, content=t)", "rtree(id, a, b, +c)", "geopoly(a)"]
)
def test_reserved_names_follow_rename_and_drop(harness: Any, module: str) -> None:
    created = harness.script(f"CREATE VIRTUAL TABLE f USING {module}", "ALTER TABLE f RENAME TO g")
    assert isinstance(created, Done)
    assert isinstance(harness.script("CREATE TABLE f_data(a)", "CREATE TABLE f_node(a)"), Done)
    for (shadow,) in harness.rows("SELECT name FROM sqlite_schema WHERE name GLOB 'g_*'"):
        assert isinstance(harness.sql(f"DROP TABLE {shadow}"), Failed)
        assert isinstance(harness.sql(f"ALTER TABLE {shadow} RENAME TO other"), Failed)
    freed = "DROP TABLE g", "CREATE TABLE g_data(a)", "CREATE TABLE g_node(a)"
    assert isinstance(harness.script(*freed), Done)


def test_rejects_contentless_table_that_stores_values(harness: Any) -> None:
    module = "fts5(a, b UNINDEXED, content = '', contentless_unindexed = 1)"
    assert "f_content" in harness.sql(f"CREATE VIRTUAL TABLE f USING {module}").message


@pytest.mark.parametrize("columns", ["a PRIMARY KEY", "a, b, PRIMARY KEY (a, b)"])
def test_rejects_virtual_table_with_primary_key(harness: Any, columns: str) -> None:
    """The integrity check would report corruption, so no backup could be restored."""
    result = harness.sql(f"CREATE VIRTUAL TABLE shapes USING geopoly({columns})")
    assert isinstance(result, Failed)
    assert "cannot have a primary key" in result.message


@pytest.mark.parametrize(
    "module",
    [
        'rtree(id, a, b, +--\nc, +d, +"\nz) --")',
        "rtree_i32(id, a, CONSTRAINT)",
        "geopoly(a, CHECK (1))",
    ],
)
def test_rejects_argument_that_declares_no_column(harness: Any, module: str) -> None:
    """An INSERT could crash any node, or the integrity check would report corruption."""
    result = harness.sql(f"CREATE VIRTUAL TABLE r USING {module}")
    assert isinstance(result, Failed)
    assert "must declare one column" in result.message


def test_allows_comments_and_types_in_arguments(harness: Any) -> None:
    arguments = "id, -- The key, (first)\n a, b,, /* , */ +c DECIMAL(5, 2), +'d,'"
    assert isinstance(harness.sql(f"CREATE VIRTUAL TABLE r USING rtree({arguments})"), Done)


def test_definitions_of_shadow_tables_are_unchanged() -> None:
    """If a new SQLite changes these, the rule for shadow tables would reject existing databases."""
    fts5 = {
        "config": "(k PRIMARY KEY, v) WITHOUT ROWID",
        "content": "(id INTEGER PRIMARY KEY, c0)",
        "data": "(id INTEGER PRIMARY KEY, block BLOB)",
        "docsize": "(id INTEGER PRIMARY KEY, sz BLOB)",
        "idx": "(segid, term, pgno, PRIMARY KEY(segid, term)) WITHOUT ROWID",
    }
    rtree = {
        "node": "(nodeno INTEGER PRIMARY KEY, data)",
        "parent": "(nodeno INTEGER PRIMARY KEY, parentnode)",
        "rowid": "(rowid INTEGER PRIMARY KEY, nodeno, a0)",
    }
    for name, arguments, tables in ("FTS5", "a", fts5), ("RTREE", "id, a, b, +c", rtree):
        assert created_layouts("f", name, f"CREATE VIRTUAL TABLE f USING {name}({arguments})") == {
            f"f_{suffix}": layout_of(f"CREATE TABLE x{columns}")
            for suffix, columns in tables.items()
        }


@pytest.mark.parametrize("module", sorted(FTS3_MODULES))
def test_fts3_modules_are_unavailable(harness: Any, module: str) -> None:
    assert "FTS5" in harness.sql(f"CREATE VIRTUAL TABLE f USING {module}(a)").message
    assert (module.lower(),) not in harness.rows("PRAGMA module_list")


@pytest.mark.parametrize(
    "last", [VIRTUAL, "ALTER TABLE g RENAME TO f", "ALTER TABLE n RENAME TO m; " + VIRTUAL]
)
def test_rejects_change_that_makes_referenced_table_a_shadow_table(harness: Any, last: str) -> None:
    harness.script(
        "CREATE TABLE n(x REFERENCES f_data(id))", "CREATE VIRTUAL TABLE g USING fts5(a)"
    )
    result = harness.script(*last.split("; "))
    assert isinstance(result, Failed)
    assert "cannot refer to f_data" in result.message
    assert harness.sql("INSERT INTO g VALUES ('c')") == Done(1, 1)
    assert harness.script("DROP TABLE n", VIRTUAL, "INSERT INTO f VALUES ('c')") == Done(1, 1)


@pytest.mark.parametrize(
    "last",
    [
        "CREATE VIRTUAL TABLE g USING fts5(a, con='f')",
        "CREATE VIEW g(a, rowid) AS SELECT a, 1 FROM f",
        "CREATE VIRTUAL TABLE g USING fts5(a)",
        "CREATE VIEW g(a, rowid) AS SELECT z, 1 FROM shown",
    ],
)
def test_rejects_external_content_from_full_text_table(harness: Any, last: str) -> None:
    harness.script(
        "CREATE VIRTUAL TABLE f USING fts5(a, content='g')",
        "CREATE VIRTUAL TABLE h USING fts5(a)",
        "CREATE VIEW shown(z) AS WITH c AS (SELECT h FROM h) SELECT * FROM c",
    )
    result = harness.sql(last)
    assert isinstance(result, Failed)
    assert "table f cannot read its external content" in result.message


@pytest.mark.parametrize("name", ["values", "\ufeffv", "é"])
def test_rejects_unquoted_external_content_that_reads_full_text_table(
    harness: Any, name: str
) -> None:
    harness.script(VIRTUAL, f'CREATE VIEW "{name}" AS SELECT rowid, f AS a FROM f')
    result = harness.sql(f"CREATE VIRTUAL TABLE g USING fts5(a, content= {name})")
    assert isinstance(result, Failed)
    assert "cannot read its external content" in result.message


def test_allows_options_that_resemble_full_text_table(harness: Any) -> None:
    created = harness.script(
        "CREATE TABLE g_source(f INTEGER PRIMARY KEY, a)",
        VIRTUAL,
        "CREATE VIRTUAL TABLE g USING fts5(a, content=g_source, content_rowid=f)",
    )
    assert isinstance(created, Done)


def test_allows_column_named_like_shadow_table(harness: Any) -> None:
    harness.script("CREATE TABLE t(f_data, f_content REFERENCES t(f_data))", VIRTUAL)
    created = harness.script(
        "CREATE INDEX i ON t(f_data)", "CREATE VIEW v AS SELECT f_content FROM t"
    )
    assert isinstance(created, Done)


CURSOR_ID_USES = (
    "INSERT INTO t SELECT f FROM f",
    'INSERT INTO t SELECT 1 FROM f WHERE "F" > 3',
    "INSERT INTO t SELECT x.f FROM f AS x",
    "INSERT INTO t SELECT abs(f) FROM f",
    "INSERT INTO t SELECT f.'f' FROM f",
    "INSERT INTO t SELECT bm25(a) FROM f WHERE f MATCH 'x'",
    "INSERT INTO t SELECT bm25(f + 0) FROM f WHERE f MATCH 'x'",
    "INSERT INTO t SELECT bm25(g) FROM (SELECT a AS g FROM f WHERE f MATCH 'x')",
    "INSERT INTO t SELECT z FROM shown",
    "DELETE FROM t WHERE a IN (SELECT z FROM shown)",
    "INSERT INTO u VALUES (1)",
    "CREATE TABLE n AS SELECT f FROM f",
    "UPDATE t SET a = (SELECT f FROM f)",
    "INSERT INTO t SELECT 'UPDATE' OR (f % 2) FROM f",
    "INSERT INTO t WITH c(x, y, z) AS"
    " (SELECT * FROM (SELECT 0 AS 'f') FULL JOIN f USING ('f')) SELECT x FROM c",
    "INSERT INTO t SELECT bm25(f) FROM (SELECT a AS 'f' FROM f WHERE f MATCH 'x')",
    "INSERT INTO t SELECT bm25(f) FROM (SELECT a 'f' FROM f WHERE f MATCH 'x')",
    "INSERT INTO t WITH c(b, 'f') AS (SELECT 1, a FROM f('x')) SELECT bm25(f) FROM c",
    "INSERT INTO t SELECT bm25(f) FROM f WHERE f MATCH 'x'",
    "INSERT INTO t SELECT highlight(f, 0, '<', '>') FROM f('x')",
    "INSERT INTO t SELECT bm25(f.oid) FROM f('x'), oid",
    "INSERT INTO t SELECT oid FROM oid",
    "UPDATE f SET a = f",
    "INSERT INTO t SELECT a FROM f('x') WHERE rank MATCH 'randomblob()' ORDER BY rank",
    "INSERT INTO t SELECT best FROM found ORDER BY best DESC LIMIT 1",
    "UPDATE f SET a = f FROM t",
    "; /* */ ;INSERT INTO t SELECT f FROM f",
    "INSERT INTO t SELECT x'ff' UNION ALL SELECT x'fe' || f FROM f",
)


@pytest.fixture
def searched(harness: Any) -> Any:
    created = harness.script(
        "CREATE TABLE t(a)",
        "CREATE TABLE u(a)",
        "CREATE VIRTUAL TABLE f USING fts5(a, g)",
        "CREATE VIRTUAL TABLE g USING fts5(a)",
        "INSERT INTO f VALUES ('x y', 4), ('y', 5)",
        "CREATE VIEW shown(z) AS WITH c AS (SELECT f FROM f) SELECT * FROM c",
        "CREATE TRIGGER r AFTER INSERT ON u BEGIN INSERT INTO t SELECT f FROM f; END",
        'CREATE VIRTUAL TABLE oid USING "Fts5"(a)',
        "CREATE VIRTUAL TABLE terms USING fts5vocab(f, row)",
        "CREATE VIEW found AS SELECT rank AS best FROM f('x')",
    )
    assert isinstance(created, Done)
    return harness


@pytest.mark.parametrize("sql", CURSOR_ID_USES)
def test_rejects_write_that_exposes_cursor_id(searched: Any, sql: str) -> None:
    result = searched.sql(sql)
    assert isinstance(result, Failed)
    assert "cursor ID" in result.message


@pytest.mark.parametrize(
    ("namesake", "sql"),
    [
        (
            "CREATE TRIGGER shown AFTER DELETE ON u BEGIN SELECT 1; END",
            "INSERT INTO t SELECT z FROM shown",
        ),
        ("CREATE VIEW r AS SELECT 1", "INSERT INTO u VALUES (1)"),
    ],
)
def test_view_and_trigger_with_same_name_are_both_checked(
    searched: Any, namesake: str, sql: str
) -> None:
    assert isinstance(searched.sql(namesake), Done)
    result = searched.sql(sql)
    assert isinstance(result, Failed)
    assert "cursor ID" in result.message


@pytest.mark.parametrize(
    "sql",
    [
        "; INSERT INTO t VALUES (x'ff')",
        "INSERT INTO t SELECT f.a FROM f AS f WHERE f MATCH 'x'",
        "INSERT INTO t SELECT term FROM terms",
        "DELETE FROM f WHERE f = 'x'",
        "INSERT INTO t SELECT rank FROM f('x') ORDER BY +rank",
        "INSERT INTO t SELECT rank FROM f('x') ORDER BY rowid DESC",
        "INSERT INTO t SELECT count(*) FROM f JOIN u USING (a)",
        "INSERT INTO t SELECT best FROM found",
        "INSERT INTO t SELECT 'f' FROM f WHERE f MATCH 'f' AND a <> 'f' AND a NOT IN ('f', 'F')",
        "INSERT INTO t SELECT coalesce(a, 'f') AS z FROM f WHERE f MATCH 'x'",
        "WITH c AS (SELECT a, 'f' FROM f('f')) INSERT INTO t SELECT a FROM c",
        "DELETE FROM f WHERE f MATCH 'x'",
        "UPDATE OR REPLACE f SET a = 'z' WHERE f MATCH 'x'",
        "INSERT INTO main.f(f, rank) VALUES ('rank', 'bm25(2.0)')",
        "INSERT INTO f(f, rowid, a, g) SELECT 'delete', rowid, a, g FROM f WHERE 0",
    ],
)
def test_allows_full_text_search_in_write(searched: Any, sql: str) -> None:
    for _ in range(3):  # The result must not depend on the statement cache.
        assert isinstance(searched.sql(sql), Done)


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("SELECT a FROM f WHERE f MATCH 'x'", "x y"),
        ("SELECT bm25(f) < 0 FROM f('x')", 1),
        ("SELECT snippet(f, 0, '<', '>', '', 3) FROM f('x')", "<x> y"),
        ("SELECT median(g) FROM f", 4.5),
        ("SELECT max(term) FROM terms", "y"),
        ("SELECT name FROM pragma_table_info('t')", "a"),
    ],
)
def test_view_can_use_functions_and_virtual_tables(
    searched: Any, query: str, expected: Any
) -> None:
    assert isinstance(searched.sql(f"CREATE VIEW v AS {query}"), Done)
    assert searched.rows("SELECT * FROM v") == [(expected,)]


def test_view_cannot_overflow_stack_with_rtreecheck(harness: Any) -> None:
    harness.script(
        "CREATE TABLE r(id, x, y)",
        "CREATE TABLE r_rowid(rowid, nodeno)",
        "CREATE VIEW r_node(nodeno, data) AS SELECT 1, rtreecheck('r')",
    )
    with pytest.raises(apsw.SQLError, match="rtreecheck"):
        harness.rows("SELECT * FROM r_node")


@pytest.mark.parametrize("table", ["pragma_integrity_check", "dbstat", "sqlite_master"])
def test_rejects_external_content_that_differs_between_nodes(harness: Any, table: str) -> None:
    harness.sql(f"CREATE VIEW v(rowid, a) AS SELECT 1, count(*) FROM {table}")
    result = harness.sql("CREATE VIRTUAL TABLE f USING fts5(a, content=v)")
    assert isinstance(result, Failed)
    assert "cannot read its external content" in result.message


def test_rejected_write_does_not_affect_counters(pair: Pair) -> None:
    pair.both(
        pair.leader.log.script(
            VIRTUAL,
            "CREATE VIRTUAL TABLE old USING fts5(a)",
            "CREATE TABLE seen(changes, id)",
            "CREATE VIEW v(a) AS SELECT 1",
            "CREATE TRIGGER r INSTEAD OF INSERT ON v"
            " BEGIN INSERT INTO seen VALUES (changes(), last_insert_rowid()); END",
        )
    )
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO old(rowid, a) VALUES (7, 'alpha')")
    assert isinstance(pair.run(transaction, "INSERT INTO seen SELECT f, f FROM f"), Failed)
    pair.run(transaction, "INSERT INTO v VALUES (1)")
    pair.commit(transaction)
    for node in pair.leader, pair.follower:
        assert rows(node.path, "SELECT * FROM seen") == [(1, 7)]


@pytest.mark.parametrize("name", ["Docs", "Ärger"])
@pytest.mark.parametrize(
    "query",
    ["SELECT count(block) FROM {0}_data", "SELECT {0} FROM {0}", "SELECT {0} FROM {0}('x')"],
)
def test_table_name_case_does_not_bypass_checks(harness: Any, name: str, query: str) -> None:
    """Nondeterministic full-text queries are rejected whatever the case of the table name.

    SQLite folds the case of ASCII letters only, unlike Python's `lower`.
    """
    harness.script("CREATE TABLE t(a)", f"CREATE VIRTUAL TABLE {name} USING fts5(a)")
    harness.sql(f"INSERT INTO {name} VALUES ('x')")
    result = harness.sql(f"INSERT INTO t {query.format(name)}")
    assert isinstance(result, Failed)
    assert result.error_code is ErrorCode.NONDETERMINISTIC


def test_segments_do_not_depend_on_batching(tmp_path: Path) -> None:
    """After a delete, fts5vocab depends on the segments."""
    leader, rng = Harness(tmp_path / "leader.db"), Random(1)
    leader.sql(VIRTUAL)
    unlogged = "SELECT 1", "SELECT * FROM f WHERE f MATCH 'eta'", "DELETE FROM x", "SELECT x LIKE 1"
    for _ in range(20):
        transaction = leader.machine.begin_transaction(ON | Settings.CASE_SENSITIVE_LIKE)
        for _ in range(3):
            execute(transaction, f"INSERT INTO f VALUES ('{words(rng)}')")
            execute(transaction, rng.choice(unlogged))
        leader.commit(transaction)
    leader.machine.close()
    apply_log(tmp_path / "follower.db", leader.log, 7, restarts=False)
    query = "SELECT * FROM f_data WHERE id > 10"
    assert rows(tmp_path / "follower.db", query) == rows(leader.path, query)


@pytest.mark.parametrize("size", [1, 100])
def test_rows_without_terms_do_not_affect_later_merges(tmp_path: Path, size: int) -> None:
    """FTS5 counts such rows in memory, and would add them to the size of the next segment."""
    leader = Harness(tmp_path / "leader.db")
    leader.script(
        "CREATE TABLE t(a)",
        "CREATE VIRTUAL TABLE f USING fts5(a, content = '', contentless_delete = 1)",
        "CREATE VIRTUAL TABLE terms USING fts5vocab(f, row)",
    )
    leader.many("INSERT INTO f VALUES (?)", [[""]] * 50)
    restart = len(leader.log.entries)
    leader.sql("INSERT INTO f(rowid, a) VALUES (101, 'x'), (102, 'y')")
    leader.sql("DELETE FROM f WHERE rowid = 101")
    leader.sql("INSERT INTO f(f, rank) VALUES ('merge', 10)")
    segments = "SELECT * FROM f_data"
    follower = Harness(tmp_path / "follower.db")
    for entries in leader.log.entries[:restart], leader.log.entries[restart:]:
        follower.reopen()
        while rest := entries[follower.machine.applied.index - entries[0].index + 1 :]:
            follower.batch(*rest[:size])
    assert follower.rows("SELECT * FROM terms") == leader.rows("SELECT * FROM terms")
    assert follower.rows(segments) == leader.rows(segments)


def test_reader_sees_setting_after_restarted_writer_rebuilds(harness: Any) -> None:
    """A reader reloads FTS5's settings only if their version number has changed."""
    rank = "INSERT INTO f(f, rank) VALUES ('rank', ?)"
    query = "SELECT rank FROM f('x')"
    harness.script(VIRTUAL, "INSERT INTO f VALUES ('x')")
    harness.sql(rank, ["bm25(1)"])
    with closing(open_connection(harness.path, ConnectionKind.READER)) as reader:
        before = reader.execute(query).fetchall()
        harness.reopen()
        harness.sql("INSERT INTO f(f) VALUES ('rebuild')")
        harness.sql(rank, ["bm25(9)"])
        assert reader.execute(query).fetchall() == harness.rows(query) != before


@pytest.mark.parametrize("sql", ["ANALYZE", "CREATE TABLE other(a)"])
def test_schema_change_after_full_text_write_keeps_last_insert_rowid(pair: Pair, sql: str) -> None:
    pair.both(pair.leader.log.script("ANALYZE", "CREATE VIRTUAL TABLE old USING fts5(a)"))
    transaction = pair.leader.machine.begin_transaction(ON)
    pair.run(transaction, "INSERT INTO old(rowid, a) VALUES (7, 'alpha')")
    assert pair.run(transaction, sql).last_insert_rowid == 7
    pair.commit(transaction)


def test_case_sensitive_executemany_flushes_like_its_replay(pair: Pair) -> None:
    """The leader compiles a large statement for each row, but must not flush between the rows."""
    pair.both(pair.leader.log.sql(VIRTUAL))
    sql = f"INSERT INTO f VALUES (coalesce(?, 1 LIKE 2, CASE {'WHEN 1 THEN 2 ' * 15_000} END))"
    done = pair.leader.many(sql, [["x"], ["y"], ["z"]], settings=Settings.CASE_SENSITIVE_LIKE)
    assert isinstance(done, Done)
    pair.follower.apply(pair.leader.log.entries[-1:])
    segments = "SELECT * FROM f_data"
    assert rows(pair.follower.uncommitted.writer.path, segments) == pair.leader.rows(segments)
