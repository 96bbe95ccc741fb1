import random
from pathlib import Path

import apsw
import pytest

from raftsql.backup.files import find_file_corruption
from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.files import checksum, restore, snapshot
from raftsql.engine.files.restore import install
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import Entry, EntryKind, Position
from raftsql.sql.commands import CommandKind, OpenSessionBody, Restore, encode, encode_command
from raftsql_common.backup_label import BackupOrigin, add_label
from raftsql_common.stored_types import Done, decode_result
from tests.engine.files.test_checksum import ROWS, SCHEMA, compute_checksum
from tests.engine.power_loss import PowerFile, PowerVFS
from tests.support.engine import logged_write
from tests.support.marks import nightly, sample
from tests.support.snapshots import take_backup, take_snapshot

COUNT = (
    "(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {}) SELECT i FROM n)"
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "given"


def create_file(path: Path, *statements: str) -> Path:
    connection = apsw.Connection(str(path))
    connection.execute(
        "CREATE TABLE fine (a INTEGER PRIMARY KEY, b); INSERT INTO fine VALUES (1, 2)"
    )
    for statement in statements:
        connection.execute(statement)
    connection.close()
    return path


def forged(path: Path, name: str, sql: str, *, kind: str = "table", table: str = "") -> Path:
    """Create a database with a schema entry that no statement could create."""
    create_file(path)
    connection = apsw.Connection(str(path))
    connection.pragma("writable_schema", True)
    connection.execute(
        "INSERT INTO sqlite_schema VALUES (?, ?, ?, 0, ?)", (kind, name, table or name, sql)
    )
    connection.close()
    return path


def reasons(path: Path) -> str:
    return "\n".join(f"{p.location}: {p.reason}" for p in restore.inspect(path))


def test_accepts_file_with_every_kind_of_object(path: Path) -> None:
    connection = apsw.Connection(str(path))
    connection.execute(SCHEMA)
    for statement in ROWS:
        connection.execute(statement)
    connection.execute("CREATE TABLE late (at DEFAULT CURRENT_TIMESTAMP, n DEFAULT (random()))")
    connection.execute("ANALYZE")
    connection.close()
    assert reasons(path) == ""


def test_rejects_foreign_key_to_shadow_table(path: Path) -> None:
    """If a file with such a foreign key were restored, the first INSERT would crash every node."""
    create_file(
        path, "CREATE TABLE n(x REFERENCES f_data(id))", "CREATE VIRTUAL TABLE f USING fts5(a)"
    )
    assert "n cannot refer to f_data" in reasons(path)


def test_rejects_table_that_stores_key_column_twice(path: Path) -> None:
    create_file(path, "CREATE TABLE keyed(a, PRIMARY KEY (a, a COLLATE nocase)) WITHOUT ROWID")
    assert "list each column once" in reasons(path)


def test_rejects_table_that_hides_pragma_function(path: Path) -> None:
    create_file(path, "CREATE TABLE pragma_index_list(x)")
    assert "pragma_index_list is reserved" in reasons(path)


@pytest.mark.parametrize(
    "shape",
    [
        "PRAGMA page_size = 512; VACUUM",
        "PRAGMA page_size = 65536; VACUUM",
        "PRAGMA auto_vacuum = FULL; VACUUM",
        "PRAGMA journal_mode = WAL",
        "PRAGMA user_version = 9",
    ],
)
def test_accepts_and_prepares_file_with_other_format_settings(
    path: Path, tmp_path: Path, shape: str
) -> None:
    create_file(path, shape)
    assert reasons(path) == ""
    assert not list(tmp_path.glob("given-*"))
    restore.prepare(path, live_database(tmp_path), RESTORE)
    connection = open_connection(path, ConnectionKind.WRITER)
    assert connection.execute("SELECT * FROM fine").fetchall() == [(1, 2)]


@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("CREATE VIEW v AS SELECT load_extension('x')", "load_extension"),
        ("CREATE VIEW v AS SELECT sqlite_version()", "sqlite_version"),
        ("CREATE TABLE t (a DEFAULT (sqlite_source_id()))", "sqlite_source_id"),
        ("CREATE TABLE t (a, b AS (a || 1), CHECK (a <> sqlite_version()))", "sqlite_version"),
        (
            "CREATE TRIGGER t AFTER INSERT ON fine BEGIN UPDATE fine SET b = sqlite_version(); END",
            "sqlite_version",
        ),
        ("CREATE VIRTUAL TABLE d USING dbstat", "dbstat"),
        (
            "CREATE TABLE raftsql (a); CREATE VIEW w AS SELECT * FROM sqlite_raftsql_facts",
            "raftsql",
        ),
    ],
)
def test_rejects_definition_that_validator_rejects(path: Path, statement: str, words: str) -> None:
    assert words in reasons(create_file(path, statement))


def test_accepts_unknown_function_in_default(path: Path) -> None:
    assert reasons(create_file(path, "CREATE TABLE t (a DEFAULT (gen_random_uuid()))")) == ""


@pytest.mark.parametrize(
    "statement",
    [
        'CREATE INDEX i ON fine (a) WHERE b = "later"',
        'CREATE INDEX i ON fine (b || "later")',
        'CREATE TABLE t (a, b AS (a || "later"))',
        'CREATE TABLE t (a DEFAULT (unknown()), b AS (a || "later"))',
    ],
)
def test_rejects_double_quoted_string_in_index_or_generated_column(
    path: Path, statement: str
) -> None:
    assert "single quotes" in reasons(create_file(path, statement))


def test_accepts_double_quoted_names_and_harmless_strings(path: Path) -> None:
    create_file(
        path,
        'CREATE TABLE t ("a" DEFAULT "x" CHECK (a <> "no"), "b c")',
        'CREATE INDEX i ON t ("b c", "a" || 1) WHERE "b c" > 1',
        'CREATE VIEW v AS SELECT "text" FROM t',
        'CREATE TABLE sums (a CHECK (a <> "no"), b AS ("a" + 1), c AS ("b" + 1) STORED)',
    )
    assert reasons(path) == ""


def test_rejects_unknown_module(path: Path) -> None:
    sql = "CREATE VIRTUAL TABLE evil USING writer('/etc/passwd')"
    assert "evil" in reasons(forged(path, "evil", sql))


@pytest.mark.parametrize(
    ("name", "sql"),
    [
        ("sqlite_raftsql_facts", "CREATE TABLE sqlite_raftsql_facts (a)"),
        ("SQLITE_RAFTSQL_POSITION", "CREATE TABLE SQLITE_RAFTSQL_POSITION (a)"),
        ("sqlite_other", "CREATE VIEW sqlite_other AS SELECT 1"),
        ("x", "CREATE VIEW x AS SELECT 1; DROP TABLE fine"),
        ("x", "create nonsense"),
        ("x", "DELETE FROM fine"),
        ("x", ""),
    ],
)
def test_rejects_forged_schema(path: Path, name: str, sql: str) -> None:
    assert reasons(forged(path, name, sql, kind="view"))


def test_rejects_schema_with_invalid_utf8(path: Path) -> None:
    create_file(path)
    connection = apsw.Connection(str(path))
    connection.pragma("writable_schema", True)
    connection.execute(
        "INSERT INTO sqlite_schema VALUES ('view', 'v', 'v', 0,"
        " CAST(CAST('CREATE VIEW v AS SELECT 1 AS ' AS BLOB) || x'22ff22' AS TEXT))"
    )
    connection.close()
    assert reasons(path)


@pytest.mark.parametrize("data", [b"", b"hello", b"SQLite format 3\x00", b"PK\x03\x04" * 100])
def test_rejects_file_that_is_not_a_database(path: Path, data: bytes) -> None:
    path.write_bytes(data)
    assert reasons(path)


def test_reports_missing_file(path: Path) -> None:
    assert reasons(path)


def test_rejects_truncated_file(path: Path) -> None:
    create_file(path, "INSERT INTO fine SELECT i + 1, randomblob(900) FROM " + COUNT.format(200))
    data = path.read_bytes()
    for size in (len(data) - 1, len(data) - 4096, len(data) // 2, 4096, 5000):
        path.write_bytes(data[:size])
        assert reasons(path), size


def test_rejects_index_that_does_not_match_table(path: Path) -> None:
    create_file(
        path, "CREATE TABLE t (a, b)", "CREATE INDEX i ON t (a)", "INSERT INTO t VALUES (1, 2)"
    )
    connection = apsw.Connection(str(path))
    connection.pragma("writable_schema", True)
    connection.execute("UPDATE sqlite_schema SET sql = 'CREATE INDEX i ON t (b)' WHERE name = 'i'")
    connection.close()
    assert "index i" in reasons(path)


def test_slow_inspection_times_out(path: Path) -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
    create_file(path, "CREATE TABLE t (a)", "INSERT INTO t VALUES (1)")
    connection = apsw.Connection(str(path))
    connection.execute("INSERT INTO t SELECT i FROM " + COUNT.format(300_000))
    connection.close()
    checks = iter([False] * 3 + [True] * 1000)
    with pytest.raises(restore.InspectionCanceled):
        restore.inspect(path, expired=lambda: next(checks))
    assert "t" in reasons(
        forged(path.with_name("other"), "t", f"CREATE TABLE t (a CHECK (({endless})))")
    )


@pytest.mark.parametrize("seed", [*sample(range(4)), *nightly(*range(4, 12))])
def test_random_corruption_is_detected_or_harmless(path: Path, tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    connection = apsw.Connection(str(path))
    connection.execute(SCHEMA)
    for statement in ROWS:
        connection.execute(statement)
    connection.close()
    original = path.read_bytes()
    rejected = 0
    for _ in range(25):
        data = bytearray(original)
        for _ in range(rng.choice([1, 3, 30])):
            data[rng.randrange(len(data))] = rng.choice([0, 255, 1, rng.randrange(256)])
        if rng.random() < 0.3:
            page = rng.randrange(len(data) // 4096) * 4096
            other = rng.randrange(len(data) // 4096) * 4096
            data[page : page + 4096] = original[other : other + 4096]
        path.write_bytes(data)
        if reasons(path):
            rejected += 1
            continue
        opened = snapshot.open_immutable(path)
        with opened:
            checksum.compute(opened)
        opened.close()
    assert rejected > 0


def live_database(directory: Path) -> Path:
    """Create a node's database at index 4, with one session and one table to be replaced."""
    machine = StateMachine.open(directory / "running")
    request = encode(OpenSessionBody(b"nonce", 1000))
    machine.apply(
        [
            Entry(1, 1, EntryKind.MEMBERSHIP, b"members"),
            command(2, CommandKind.OPEN_SESSION, request),
            write(3, "CREATE TABLE replaced (a)", sequence=1),
            write(
                4, "INSERT INTO replaced VALUES ('kept')", "CREATE TABLE replaced (a)", sequence=2
            ),
        ]
    )
    machine.close()
    return directory / "running"


def command(index: int, kind: CommandKind, body: bytes, *, sequence: int = 0) -> Entry:
    session = 2 if sequence else 0
    payload = encode_command(
        kind, body, clock_ms=100 * index, seed=1, session=session, sequence=sequence
    )
    return Entry(1, index, EntryKind.COMMAND, payload)


def write(index: int, sql: str, *after: str, sequence: int) -> Entry:
    payload = logged_write(sql, after=after, clock_ms=100 * index, session=2, sequence=sequence)
    return Entry(1, index, EntryKind.COMMAND, payload)


RESTORE = command(5, CommandKind.RESTORE, encode(Restore(b"digest", 0)), sequence=3)


def test_restore_replaces_data_and_keeps_cluster_state(path: Path, tmp_path: Path) -> None:
    live = live_database(tmp_path)
    create_file(path)
    before = compute_checksum(apsw.Connection(str(path)))
    machine = StateMachine.open(live)
    assert machine.apply([RESTORE, command(6, CommandKind.WRITE, b"")]) == []
    assert restore.recorded_result(live, RESTORE) is None
    result = restore.prepare(path, live, RESTORE)
    machine.close()
    install(path, live, Disk())

    machine = StateMachine.open(live)
    assert machine.applied == Position(index=5, term=1)
    assert machine.clock_ms == 500
    assert machine.membership == b"members"
    assert restore.recorded_result(live, RESTORE) == result
    again = command(6, CommandKind.QUERY_OUTCOME, b"", sequence=2)
    fresh = write(
        7,
        "INSERT INTO fine VALUES (7, 8)",
        "CREATE TABLE fine (a INTEGER PRIMARY KEY, b)",
        sequence=4,
    )
    assert decode_result(machine.apply([again])[0] or b"") == Done(1, 1)
    assert not checksum.compare(checksum.checksum_file(live), before)
    assert decode_result(machine.apply([fresh])[0] or b"") == Done(1, 7)
    assert checksum.compare(checksum.checksum_file(live), before).tables == ["fine"]
    machine.close()


def test_prepare_is_idempotent_after_crash_at_any_write(path: Path, tmp_path: Path) -> None:
    live = live_database(tmp_path)
    create_file(path)
    original = path.read_bytes()
    restore.prepare(path, live, RESTORE)
    expected = content(path)
    rng = random.Random(5)
    for number in range(1000):
        node = tmp_path / f"before {number}"
        node.mkdir()
        (node / "given").write_bytes(original)
        vfs = CrashVFS(number)
        vfs.durable["given"] = bytearray(original)
        try:
            restore.prepare(node / "given", live, RESTORE, vfs=vfs.vfs_name)
            break
        except StateMachineStopped:
            pass
        vfs.cut(tmp_path / f"after {number}", rng)
        again = tmp_path / f"after {number}" / "given"
        restore.prepare(again, live, RESTORE)
        assert content(again) == expected
    assert number > 10


class CrashVFS(PowerVFS):
    """A VFS that fails every write and sync after the first `fails_at` calls."""

    def __init__(self, fails_at: int) -> None:
        super().__init__()
        self.calls = 0
        self.fails_at = fails_at

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        return CrashFile(self, name, flags)


class CrashFile(PowerFile):
    def _count(self) -> None:
        vfs = self._vfs
        assert isinstance(vfs, CrashVFS)
        vfs.calls += 1
        if vfs.calls > vfs.fails_at:
            raise apsw.IOError("crash")

    def xWrite(self, data: bytes, offset: int) -> None:
        self._count()
        super().xWrite(data, offset)

    def xSync(self, flags: int) -> None:
        self._count()
        super().xSync(flags)


def content(path: Path) -> list[object]:
    connection = snapshot.open_immutable(path)
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    names = connection.execute("SELECT name FROM sqlite_schema WHERE type = 'table'").fetchall()
    rows = [(name, connection.execute(f"SELECT * FROM {name}").fetchall()) for (name,) in names]
    connection.close()
    return rows


def test_backup_can_be_restored(tmp_path: Path) -> None:
    live = live_database(tmp_path)
    take_backup(live, tmp_path / "backup", Disk())
    add_label(tmp_path / "backup", BackupOrigin("the old cluster"))
    assert restore.inspect(tmp_path / "backup") == []
    restore.prepare(tmp_path / "backup", live, RESTORE)
    install(tmp_path / "backup", live, Disk())
    assert b"the old cluster" not in live.read_bytes()
    connection = open_connection(live, ConnectionKind.WRITER)
    assert connection.execute("SELECT a FROM replaced").fetchall() == [("kept",)]
    connection.close()


def test_rejects_node_database_file_with_hint(tmp_path: Path) -> None:
    take_snapshot(live_database(tmp_path), tmp_path / "copy", Disk())
    assert "raftsql backup" in reasons(tmp_path / "copy")


@pytest.mark.parametrize(
    "table",
    [
        "CREATE TABLE full (a INTEGER PRIMARY KEY, b)",
        "CREATE TABLE full (a, b)",
        "CREATE TABLE full (rowid INTEGER PRIMARY KEY, b)",
        "CREATE TABLE full (a INTEGER PRIMARY KEY DESC, b)",
        "CREATE VIRTUAL TABLE full USING fts5(b)",
    ],
)
def test_rejects_file_with_largest_rowid(path: Path, table: str) -> None:
    """If a table contained the largest possible rowid, SQLite would choose the next rowid at
    random, and the nodes would diverge.
    """
    connection = apsw.Connection(str(path))
    connection.execute(table)
    connection.execute("INSERT INTO full(rowid, b) VALUES (9223372036854775806, 'x')")
    assert restore.inspect(path) == []
    connection.execute("INSERT INTO full(rowid, b) VALUES (9223372036854775807, 'x')")
    connection.close()
    (problem, *_) = restore.inspect(path)
    assert problem.location.startswith("table full")
    assert "rowid" in problem.reason


def test_valid_file_starts_new_cluster(path: Path) -> None:
    create_file(path)
    assert restore.inspect(path) == []
    machine = StateMachine.open(path)
    assert machine.applied == Position(index=0, term=0)
    machine.close()


def test_rejects_unstable_index(path: Path) -> None:
    (found,) = restore.inspect(create_file(path, "CREATE INDEX i ON fine(json_quote(b))"))
    assert "json_quote" in found.reason


@pytest.mark.parametrize("module", ["fts3(a)", "FTS4(a)", "fts4aux(g)", "'fts3tokenize'(porter)"])
def test_rejects_fts3_table(path: Path, module: str) -> None:
    (found,) = restore.inspect(create_file(path, f"CREATE VIRTUAL TABLE f USING {module}"))
    assert found.location == "table f"
    assert "FTS5" in found.reason


@pytest.mark.parametrize(
    "edit",
    [
        "CREATE TABLE f_docsize(id INTEGER PRIMARY KEY, sz BLOB)",
        "CREATE VIEW F_DOCSIZE AS SELECT 1",
        "CREATE TRIGGER f_data AFTER INSERT ON fine BEGIN SELECT 1; END",
        "DROP TABLE f_content",
        "DROP TABLE f_content; CREATE VIEW f_content(id, c0) AS SELECT 1, 2",
        "DROP TABLE f_content; CREATE TABLE f_content(id INTEGER PRIMARY KEY, c0 UNIQUE)",
        "ALTER TABLE f_data ADD COLUMN x CHECK (id < 100000)",
    ],
)
def test_rejects_false_shadow_table(path: Path, edit: str) -> None:
    create_file(path, "CREATE VIRTUAL TABLE f USING fts5(a, columnsize=0)", edit)
    assert "shadow table" in reasons(path)


FAILING_COLUMN = "UPDATE fine SET b = 'text'; ALTER TABLE fine ADD name TEXT AS (b ->> 'name')"


@pytest.mark.parametrize(
    "sql",
    [
        FAILING_COLUMN,
        "CREATE TABLE t(a CHECK (a IS NULL OR rtreedepth(a)))",
        "CREATE TABLE t(a CHECK (json_quote(a) = '{}')); INSERT INTO t VALUES (json('{}'))",
        "CREATE VIEW v AS SELECT median(b) FROM fine",
        "CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT);"
        " INSERT INTO sqlite_sequence(rowid) VALUES (1 << 62); INSERT INTO t DEFAULT VALUES",
        "CREATE VIRTUAL TABLE f USING fts5(a, content=''); INSERT INTO f VALUES ('a'), ('b');"
        " INSERT INTO f(f, rowid, a) VALUES ('delete', 1, 'other')",
        "CREATE VIRTUAL TABLE f USING fts5(a, detail=none); INSERT INTO f VALUES ('x');"
        " UPDATE f SET a = 'x'; INSERT INTO f(f, rank) VALUES ('secure-delete', 1);"
        " UPDATE f SET a = 'y'",
        "CREATE VIRTUAL TABLE f USING fts5(a); INSERT INTO f VALUES ('a'), ('b');"
        " CREATE VIEW v(rowid, a) AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i FROM n)"
        " SELECT i, i FROM n; CREATE VIRTUAL TABLE g USING fts5(a, content=v)",
    ],
)
def test_valid_sql_cannot_prevent_backup_or_restore(path: Path, sql: str) -> None:
    create_file(path, sql)
    assert find_file_corruption(path) == ""
    assert restore.inspect(path) == []
    restore.copy_with_checksums(path, path.with_name("copy"))


def test_checks_other_tables_after_expression_fails(path: Path) -> None:
    tables = [f"CREATE TABLE {name}(a); INSERT INTO {name} VALUES (NULL)" for name in "tuvw"]
    create_file(
        path,
        FAILING_COLUMN,
        *tables,
        "PRAGMA writable_schema = ON",
        "UPDATE sqlite_schema SET sql = replace(sql, '(a)', '(a NOT NULL)')",
    )
    assert len(set(restore.inspect(path))) == len(tables)


def test_rejects_schema_that_is_too_large(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.engine.statements.schema_rules.MAX_SCHEMA_CHARACTERS", 10)
    assert "schema is too large" in reasons(create_file(path))


def test_rejects_generated_columns_that_expand_too_much(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restore, "MAX_CHECK_INSTRUCTIONS", 10_000)
    doubling = [f"ALTER TABLE t ADD c{n + 1} AS (c{n} + c{n})" for n in range(10)]
    copies = [f"ALTER TABLE t ADD d{n} INTEGER AS (c10)" for n in range(10)]
    assert "too complex" in reasons(create_file(path, "CREATE TABLE t(c0)", *doubling, *copies))


def test_accepts_names_that_only_contain_the_system_prefix(path: Path) -> None:
    create_file(path, "CREATE TABLE old_sqlite_raftsql_facts(a UNIQUE)")
    assert reasons(path) == ""
