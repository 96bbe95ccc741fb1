"""Permission checks for a user who has grants for only some tables."""

from pathlib import Path

import pytest

from raftsql.engine.queries.reader import ConnectionCounters, RowPage
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.authorizer import AuthorizerMode
from raftsql.engine.sqlite.connection import open_writer
from raftsql.sql.access import Access, AddUser, Grant, Role, User
from raftsql.sql.commands import CommandKind, of_user
from raftsql_common.frames import decode_rows
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings
from tests.support.engine import Harness, store_position
from tests.support.readers import Readers
from tests.support.write_paths import BOTH_PATHS


def test_grants_follow_schema_changes(tmp_path: Path) -> None:
    """A reader's cached schema information must be refreshed after each schema change."""
    writer, _, authorizer = open_writer(tmp_path / "database")
    authorizer.mode = AuthorizerMode.INTERNAL
    system_tables.create(writer)
    store_position(writer, 1, 1, 1000)
    ann = User(1, "ann", b"", 1, Role.NONE, {"words": Role.READ, "more": Role.READ})
    readers = Readers(tmp_path / "database", access=lambda: Access({"ann": ann}))

    def read(sql: str) -> object:
        result = readers.read(sql, counters=ConnectionCounters(user=1))
        return decode_rows(result.rows) if isinstance(result, RowPage) else result

    writer.execute("CREATE VIRTUAL TABLE words USING fts5(a); INSERT INTO words VALUES ('one')")
    assert read("SELECT a FROM words('one')") == [["one"]]
    assert read("SELECT a FROM words('one') LIMIT 1") == [["one"]]
    writer.execute("CREATE VIRTUAL TABLE more USING fts5(a); INSERT INTO more VALUES ('two')")
    assert read("SELECT a FROM more('two')") == [["two"]]
    writer.execute("DROP TABLE more; CREATE TABLE secret (a); CREATE VIEW more AS SELECT 1 AS a")
    assert read("SELECT a FROM more") == [[1]]
    denied = read("SELECT a FROM secret")
    assert isinstance(denied, Failed)
    assert denied.error_code is ErrorCode.PERMISSION_DENIED
    readers.close()


@BOTH_PATHS
@pytest.mark.parametrize(
    "query",
    [
        "SELECT what FROM secret FULL JOIN (SELECT 1 AS what) USING (what)",
        "SELECT what FROM secret NATURAL FULL JOIN (SELECT 1 AS what)",
        "SELECT g.what FROM (SELECT 'hidden' AS what) AS g JOIN secret USING (what)",
        'WITH "as"(z) AS (SELECT 1) SELECT what FROM "as" AS window, "as", secret'
        " NATURAL FULL JOIN (SELECT 1 AS what)",
        "SELECT * FROM Shown",
        "SELECT count(*) FROM (SELECT 1 FROM main.shown)",
    ],
)
def test_join_by_column_name_requires_permission(harness: Harness, query: str) -> None:
    """A join by column name is denied if the user may not read one of the tables.

    SQLite does not call the authorizer for the columns that a join matches by name.
    """
    harness.script("CREATE TABLE secret(what)", "INSERT INTO secret VALUES ('hidden')")
    harness.sql("CREATE TABLE mine(what)")
    harness.sql("CREATE VIEW shown AS SELECT what FROM secret NATURAL FULL JOIN (SELECT 1 AS what)")
    harness.apply(harness.log.append(CommandKind.ACCESS, AddUser("root", b"", Role.ADMIN)))
    root, ann = of_user(Settings.FOREIGN_KEYS, 1), of_user(Settings.FOREIGN_KEYS, 2)
    grants = Grant("ann", Role.WRITE, "mine"), Grant("ann", Role.READ, "shown")
    for change in (AddUser("ann", b""), *grants):
        harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=root))
    readers = Readers(harness.path, access=lambda: harness.machine.access)

    denied = Failed(ErrorCode.PERMISSION_DENIED, 0, "user ann may not read secret")
    assert readers.read(query, counters=ConnectionCounters(user=2)) == denied
    assert isinstance(readers.read(query, counters=ConnectionCounters(user=1)), RowPage)
    for _ in range(2):
        assert harness.sql("INSERT INTO mine VALUES (1)", settings=ann).changes == 1
        assert harness.sql(f"INSERT INTO mine {query}", settings=ann) == denied
        assert isinstance(harness.sql(f"INSERT INTO mine {query}", settings=root), Done)
    readers.close()


@pytest.mark.parametrize("name", ["copies", '""'])
def test_join_by_column_name_in_trigger_requires_permission(harness: Harness, name: str) -> None:
    harness.script("CREATE TABLE secret(what)", "INSERT INTO secret VALUES ('hidden')")
    harness.script(
        "CREATE TABLE mine(what)",
        f"CREATE TRIGGER {name} AFTER INSERT ON mine BEGIN INSERT INTO mine"
        " SELECT what FROM secret NATURAL FULL JOIN (SELECT 1 AS what); END",
    )
    harness.apply(harness.log.append(CommandKind.ACCESS, AddUser("root", b"", Role.ADMIN)))
    root, ann = of_user(Settings.FOREIGN_KEYS, 1), of_user(Settings.FOREIGN_KEYS, 2)
    for change in (AddUser("ann", b""), Grant("ann", Role.WRITE, "mine")):
        harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=root))
    denied = Failed(ErrorCode.PERMISSION_DENIED, 0, "user ann may not read secret")
    assert harness.sql("INSERT INTO mine VALUES (2)", settings=ann) == denied
    assert isinstance(harness.sql("INSERT INTO mine VALUES (2)", settings=root), Done)


def test_foreign_key_check_requires_permission(harness: Harness) -> None:
    """`foreign_key_check` returns rowids, which often reveal the values of a primary key column."""
    harness.script("CREATE TABLE p(a INTEGER PRIMARY KEY)", "CREATE TABLE mine(b REFERENCES p)")
    harness.sql("CREATE TABLE secret(number INTEGER PRIMARY KEY, a REFERENCES p)")
    harness.sql("INSERT INTO secret VALUES (123456789, 4)", settings=Settings(0))
    harness.apply(harness.log.append(CommandKind.ACCESS, AddUser("root", b"", Role.ADMIN)))
    root = of_user(Settings.FOREIGN_KEYS, 1)
    for change in (AddUser("ann", b""), Grant("ann", Role.WRITE, "mine")):
        harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=root))
    readers = Readers(harness.path, access=lambda: harness.machine.access)
    for query in (
        "PRAGMA foreign_key_check",
        "PRAGMA foreign_key_check('Secret')",
        "SELECT rowid FROM pragma_foreign_key_check('secret')",
    ):
        denied = readers.read(query, counters=ConnectionCounters(user=2))
        assert isinstance(denied, Failed)
        assert denied.error_code is ErrorCode.PERMISSION_DENIED
        assert isinstance(readers.read(query, counters=ConnectionCounters(user=1)), RowPage)
    assert isinstance(
        readers.read("PRAGMA foreign_key_check(mine)", counters=ConnectionCounters(user=2)), RowPage
    )
    readers.close()
