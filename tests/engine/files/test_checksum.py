from pathlib import Path

import apsw
import msgspec
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.files import checksum
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import Position
from tests.damage.pages import PAGE, overwrite
from tests.support.engine import Log

SCHEMA = """
CREATE TABLE plain (a, b);
CREATE TABLE keyed (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT COLLATE NOCASE, amount REAL);
CREATE TABLE dense (k TEXT, n INT, v, PRIMARY KEY (k, n DESC)) WITHOUT ROWID;
CREATE TABLE made (a INT, twice AS (a * 2), stored TEXT AS ('s' || a) STORED, UNIQUE (a));
CREATE TABLE paired (a INTEGER, b, PRIMARY KEY (a, b));
CREATE TABLE descending (a INTEGER PRIMARY KEY DESC);
CREATE TABLE shadowed (rowid, _rowid_, oid);
CREATE INDEX plain_by_b ON plain (b, a);
CREATE UNIQUE INDEX shadowed_all ON shadowed (oid, rowid, _rowid_);
CREATE VIEW seen AS SELECT name FROM keyed;
CREATE TRIGGER added AFTER INSERT ON plain BEGIN INSERT INTO dense VALUES (new.a, 0, new.b); END;
CREATE VIRTUAL TABLE words USING fts5(body);
CREATE VIRTUAL TABLE older USING fts5(body, detail=none);
CREATE VIRTUAL TABLE terms USING fts5(title, body, content='', contentless_delete=1);
CREATE VIRTUAL TABLE "the names" USING fts5(name, content=keyed, content_rowid=id, detail=none);
CREATE VIRTUAL TABLE boxes USING rtree(id, low, high);
"""

ROWS = [
    "INSERT INTO plain VALUES (1, 'x'), (2, x'00ff'), (3, NULL), (4, 4.5), (5, 9e999)",
    "INSERT INTO keyed (name, amount) VALUES ('b', 2), ('A', -0.5), ('é', 1e300)",
    "DELETE FROM keyed WHERE name = 'b'",
    "INSERT INTO dense VALUES ('z', 1, 'last'), ('y', 2, 'first'), ('y', 3, NULL)",
    "INSERT INTO made (a) VALUES (3), (1), (2)",
    "INSERT INTO paired (rowid, a, b) VALUES (70, 1, 'x'), (5, 2, 'y')",
    "INSERT INTO descending (rowid, a) VALUES (9, 1), (4, 2)",
    "INSERT INTO shadowed VALUES (1, 'c', 9), (2, 'b', 8), (3, 'a', 7)",
    "INSERT INTO words VALUES ('the first word')",
    "INSERT INTO words VALUES ('the second word')",
    "INSERT INTO older VALUES ('the first word')",
    "INSERT INTO older VALUES ('another word')",
    "INSERT INTO terms (rowid, body) VALUES (1, 'one two')",
    "INSERT INTO terms (rowid, body) VALUES (2, 'two three'), (3, CAST(x'61ff' AS TEXT))",
    "DELETE FROM terms WHERE rowid = 2",
    "INSERT INTO [the names] (rowid, name) VALUES (2, 'A')",
    "INSERT INTO boxes VALUES (1, 0.5, 2.5), (2, 1, 9)",
]


def database(path: Path, *more: str, batched: bool = False) -> apsw.Connection:
    connection = apsw.Connection(str(path))
    connection.execute(SCHEMA)
    if batched:
        connection.execute("BEGIN")
    for statement in (*ROWS, *more):
        connection.execute(statement)
    if batched:
        connection.execute("COMMIT")
    return connection


def compute_checksum(connection: apsw.Connection) -> checksum.Checksum:
    with connection:
        return checksum.compute(connection)


def test_equal_databases_have_equal_checksums(tmp_path: Path) -> None:
    left = compute_checksum(database(tmp_path / "left"))
    right = compute_checksum(database(tmp_path / "right"))
    assert left == right
    assert left.total == right.total
    assert not checksum.compare(left, right)


def test_skips_virtual_table_named_like_shadow_table(tmp_path: Path) -> None:
    """The checksum skips an unreadable virtual table that is named like a shadow table."""
    connection = database(
        tmp_path / "a",
        "CREATE VIRTUAL TABLE blind_content USING fts5vocab(nowhere, instance)",
        'CREATE VIRTUAL TABLE blind USING fts5(a, content="other")',
    )
    assert "blind_content" not in compute_checksum(connection).tables


def test_page_layout_does_not_matter(tmp_path: Path) -> None:
    left = database(tmp_path / "left", "DELETE FROM plain WHERE a = 3")
    right = apsw.Connection(str(tmp_path / "right"))
    right.execute("CREATE TABLE junk (a); INSERT INTO junk VALUES (zeroblob(100000))")
    right.execute(SCHEMA)
    for statement in (*ROWS, "DELETE FROM plain WHERE a = 3"):
        right.execute(statement)
    right.execute("DROP TABLE junk")
    assert left.pragma("page_count") != right.pragma("page_count")
    assert not checksum.compare(compute_checksum(left), compute_checksum(right))
    right.execute("VACUUM")
    assert not checksum.compare(compute_checksum(left), compute_checksum(right))


def test_batching_does_not_affect_checksum(tmp_path: Path) -> None:
    one_by_one = database(tmp_path / "left")
    together = database(tmp_path / "right", batched=True)
    segments = "SELECT * FROM words_data"
    assert one_by_one.execute(segments).fetchall() != together.execute(segments).fetchall()
    assert not checksum.compare(compute_checksum(one_by_one), compute_checksum(together))


@pytest.mark.parametrize(
    ("change", "table"),
    [
        ("UPDATE plain SET a = 1.0 WHERE a = 1", "plain"),
        ("UPDATE plain SET a = '1' WHERE a = 1", "plain"),
        ("UPDATE plain SET b = CAST(b AS BLOB) WHERE a = 1", "plain"),
        ("UPDATE plain SET b = CAST(b AS TEXT) WHERE a = 2", "plain"),
        ("UPDATE plain SET b = 0 WHERE a = 3", "plain"),
        ("UPDATE plain SET b = -b WHERE a = 5", "plain"),
        ("UPDATE plain SET rowid = 77 WHERE a = 5", "plain"),
        ("DELETE FROM plain WHERE a = 3", "plain"),
        ("UPDATE keyed SET name = 'a' WHERE name = 'A'", "keyed"),
        ("UPDATE sqlite_sequence SET seq = 9", "sqlite_sequence"),
        ("UPDATE dense SET v = '' WHERE n = 3", "dense"),
        ("UPDATE paired SET rowid = 71 WHERE a = 1", "paired"),
        ("UPDATE descending SET rowid = 8 WHERE a = 1", "descending"),
        ("UPDATE shadowed SET oid = 10 WHERE oid = 9", "shadowed"),
        ("UPDATE boxes SET high = 10 WHERE id = 2", "boxes_node"),
        ("UPDATE words SET body = 'other' WHERE rowid = 1", "words_content"),
        ("UPDATE older SET body = 'other' WHERE rowid = 1", "older_content"),
    ],
)
def test_detects_different_value_in_table(tmp_path: Path, change: str, table: str) -> None:
    left = compute_checksum(database(tmp_path / "left"))
    right = compute_checksum(database(tmp_path / "right", change))
    difference = checksum.compare(left, right)
    assert table in difference.tables
    assert {name.split("_")[0] for name in difference.tables} == {table.split("_")[0]}
    assert left.total != right.total


@pytest.mark.parametrize(
    "change",
    [
        "CREATE INDEX another ON plain (a)",
        "DROP TRIGGER added",
        "DROP VIEW seen; CREATE VIEW seen AS SELECT name FROM keyed WHERE 1",
        "PRAGMA user_version = 7",
        "PRAGMA application_id = 7",
        "ALTER TABLE plain RENAME COLUMN a TO c",
    ],
)
def test_detects_different_schema_object(tmp_path: Path, change: str) -> None:
    left = compute_checksum(database(tmp_path / "left"))
    right = compute_checksum(database(tmp_path / "right", change))
    assert checksum.compare(left, right) == checksum.Difference(schema=True, tables=[])
    assert left.total != right.total


@pytest.mark.parametrize(
    ("insert", "left", "right"),
    [
        ("terms (rowid, title, body) VALUES (9, {})", "'', 'word7'", "'', 'word0'"),
        ("terms (rowid, title, body) VALUES (9, {})", "'', 'a b'", "'', 'b a'"),
        ("terms (rowid, title, body) VALUES (9, {})", "'a', 'b'", "'b', 'a'"),
        ("[the names] (rowid, name) VALUES (3, {})", "'é'", "'x'"),
    ],
    ids=["term", "position", "column", "external content"],
)
def test_detects_different_full_text_index(
    tmp_path: Path, insert: str, left: str, right: str
) -> None:
    first = compute_checksum(database(tmp_path / "left", f"INSERT INTO {insert.format(left)}"))
    second = compute_checksum(database(tmp_path / "right", f"INSERT INTO {insert.format(right)}"))
    (table,) = checksum.compare(first, second).tables
    assert table.removesuffix("_data") in insert


def test_corrupted_full_text_index_is_a_difference(tmp_path: Path) -> None:
    corrupt = "UPDATE terms_data SET block = x'ffffffff' WHERE id > 10"
    database(tmp_path / "right", corrupt).close()
    left = compute_checksum(database(tmp_path / "left"))
    right = compute_checksum(apsw.Connection(str(tmp_path / "right")))
    assert checksum.compare(left, right).tables == ["terms_data"]


def test_invalid_utf8_is_compared_by_bytes(tmp_path: Path) -> None:
    def one(name: str, data: str) -> checksum.Checksum:
        return compute_checksum(database(tmp_path / name, f"INSERT INTO plain VALUES (9, {data})"))

    checksums = [
        one("a", "CAST(x'ff' AS TEXT)"),
        one("b", "CAST(x'fe' AS TEXT)"),
        one("c", "x'ff'"),
        one("d", "char(0xfffd)"),
        one("e", "CAST(x'ff' AS TEXT)"),
    ]
    assert len({item.total for item in checksums}) == 4
    assert checksums[0] == checksums[4]


def test_reads_invalid_utf8_from_column_with_huge_name(tmp_path: Path) -> None:
    change = f"CREATE TABLE t({'é' * 2_200_000}); INSERT INTO t VALUES (CAST(x'ff' AS TEXT))"
    database(tmp_path / "a", change).close()
    assert compute_checksum(open_connection(tmp_path / "a", ConnectionKind.SERVICE)).total


def test_ignores_system_tables(tmp_path: Path) -> None:
    left = database(tmp_path / "left")
    right = database(tmp_path / "right")
    right.execute(
        "CREATE TABLE raftsql_later (a PRIMARY KEY); INSERT INTO raftsql_later VALUES (1)"
    )
    right.pragma("writable_schema", True)
    right.execute(
        "UPDATE sqlite_schema SET name = replace(name, 'raftsql_later', 'sqlite_raftsql_later'),"
        " tbl_name = 'sqlite_raftsql_later', sql = replace(sql, 'raftsql_', 'sqlite_raftsql_')"
        " WHERE tbl_name = 'raftsql_later'"
    )
    right.close()
    right = apsw.Connection(str(tmp_path / "right"))
    assert right.execute("SELECT a FROM sqlite_raftsql_later").fetchall() == [(1,)]
    assert not checksum.compare(compute_checksum(left), compute_checksum(right))


def root_of(connection: apsw.Connection, name: str) -> int:
    query = "SELECT rootpage FROM sqlite_schema WHERE name = ?"
    return int(connection.execute(query, (name,)).get - 1) * PAGE


@pytest.mark.parametrize("where", ["", "WHERE a"])
def test_detects_lost_write_to_index(tmp_path: Path, where: str) -> None:
    path = tmp_path / "left"
    connection = database(path, f"CREATE TABLE dbstat(a); CREATE INDEX i ON dbstat(a) {where}")
    at = root_of(connection, "i")
    empty = path.read_bytes()[at : at + PAGE]
    connection.execute("INSERT INTO dbstat VALUES (0), (1)")
    intact = compute_checksum(connection)
    overwrite(path, at, empty)
    damaged = apsw.Connection(str(path))
    if where:
        assert checksum.compare(intact, compute_checksum(damaged)).tables == ["dbstat"]
    else:
        with pytest.raises(apsw.CorruptError, match="index i has 0 entries"):
            compute_checksum(damaged)


@pytest.mark.parametrize("name", ["sqlite_autoindex_unused_1", "words_data", "words_idx"])
def test_detects_zeroed_page_of_index(tmp_path: Path, name: str) -> None:
    path = tmp_path / "left"
    overwrite(path, root_of(database(path, "CREATE TABLE unused(a UNIQUE)"), name), bytes(PAGE))
    with pytest.raises(apsw.CorruptError):
        compute_checksum(apsw.Connection(str(path)))


def test_takes_step_after_each_small_table_and_index() -> None:
    connection = apsw.Connection(":memory:")
    for number in range(10):
        connection.execute(f"CREATE TABLE t{number}(a UNIQUE, b UNIQUE)")
    steps: list[None] = []
    with connection:
        checksum.compute(connection, lambda: steps.append(None))
    assert len(steps) >= 10 + 20


def test_large_table_is_hashed_in_interruptible_steps(tmp_path: Path) -> None:
    connection = database(tmp_path / "left")
    small: list[None] = []
    with connection:
        checksum.compute(connection, lambda: small.append(None))
    connection.execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40)"
        " INSERT INTO dense SELECT 'n', i, zeroblob(100000) FROM n"
    )
    with connection:
        pauses: list[None] = []
        checksum.compute(connection, lambda: pauses.append(None))
        assert len(pauses) >= len(small) + 9
        with pytest.raises(StopIteration):
            checksum.compute(connection, iter(()).__next__)
        assert checksum.compute(connection).tables["dense"].rows == 48


def test_ignores_generated_column_that_fails(tmp_path: Path) -> None:
    connection = apsw.Connection(str(tmp_path / "one"))
    connection.execute("CREATE TABLE t (a); INSERT INTO t VALUES (-9223372036854775807 - 1)")
    connection.execute("ALTER TABLE t ADD COLUMN b AS (abs(a))")
    with pytest.raises(apsw.SQLError):
        connection.execute("SELECT b FROM t").fetchall()
    assert compute_checksum(connection).tables["t"].rows == 1


def machine(path: Path, *, together: bool) -> StateMachine:
    """Return a state machine that has applied fixed commands, in one batch or one at a time."""
    machine = StateMachine.open(path)
    log = Log()
    log.open_session(b"nonce", 1000)
    statements = ["CREATE TABLE t (a)", "CREATE VIRTUAL TABLE words USING fts5(body)"]
    statements += [f"INSERT INTO words VALUES ('word{i} common')" for i in range(5)]
    for sequence, sql in enumerate(statements, 1):
        log.sql(sql, session=1, sequence=sequence, acknowledged=max(0, sequence - 3))
    for batch in [log.entries] if together else [[entry] for entry in log.entries]:
        machine.apply(batch)
    return machine


def test_batching_does_not_affect_session_checksum(tmp_path: Path) -> None:
    checksums = []
    for together in (True, False):
        path = tmp_path / f"together {together}"
        running = machine(path, together=together)
        positions: list[Position] = []
        checksums.append(checksum.checksum_file(path, positions.append, cluster=True))
        assert positions == [running.applied]
        running.close()
    assert not checksum.compare(*checksums)
    assert "sqlite_raftsql_sessions" in checksums[0].tables


def test_detects_difference_in_cluster_state(tmp_path: Path) -> None:
    checksums = []
    for name in ("left", "right"):
        machine(tmp_path / name, together=True).close()
        if name == "right":
            connection = open_connection(tmp_path / name, ConnectionKind.WRITER)
            connection.execute(system_tables.UPSERT_SESSION, (1, b"nonce", 999, 1000))
            system_tables.set_fact(connection, "more", b"")
            connection.close()
        checksums.append(checksum.checksum_file(tmp_path / name, cluster=True))
    assert checksum.compare(*checksums).tables == [
        "sqlite_raftsql_facts",
        "sqlite_raftsql_sessions",
    ]


def test_checksum_reflects_state_at_start(tmp_path: Path) -> None:
    connection = database(tmp_path / "left")
    connection.pragma("journal_mode", "wal")
    system_tables.create(connection)
    before = compute_checksum(connection)

    def change(_: Position) -> None:
        connection.execute("DELETE FROM plain; DROP TABLE dense")

    actual = checksum.checksum_file(tmp_path / "left", change)
    assert not checksum.compare(actual, before)
    assert checksum.compare(compute_checksum(connection), before)


def test_aborted_checksum_releases_read_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = database(tmp_path / "left")
    connection.pragma("journal_mode", "wal")
    system_tables.create(connection)

    def abort() -> None:
        raise KeyError("left")

    monkeypatch.setattr(checksum, "STEP_BYTES", 1)
    with pytest.raises(KeyError, match="left"):
        checksum.checksum_file(tmp_path / "left", on_step=abort)
    connection.execute("DELETE FROM plain")
    assert connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE) == (0, 0)


def test_checksum_round_trips_through_msgpack(tmp_path: Path) -> None:
    taken = compute_checksum(database(tmp_path / "left"))
    packed = msgspec.msgpack.encode(taken)
    assert msgspec.msgpack.decode(packed, type=checksum.Checksum) == taken
