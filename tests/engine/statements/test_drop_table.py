"""DROP TABLE changes no rows in other tables unless the client turned foreign keys on."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.errors import DROP_TABLE_HINT
from raftsql_common.stored_types import Done, Failed, Settings
from tests.engine.transactions.test_transaction import Pair
from tests.support.engine import TIMED_OUT, Harness, dump

DROP = "DROP TABLE parent"

DROP_KEEPING_ROWS = "DROP TABLE /* raftsql:keep_child_rows */ parent"

ACTIONS = ["CASCADE", "SET NULL", "SET DEFAULT"]


def family(action: str = "CASCADE") -> list[str]:
    return [
        "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
        f"CREATE TABLE child(parent REFERENCES parent ON DELETE {action})",
        "INSERT INTO parent VALUES (1)",
        "INSERT INTO child VALUES (1)",
    ]


def is_rejected(result: Any) -> bool:
    return isinstance(result, Failed) and result.code == apsw.SQLITE_CONSTRAINT_FOREIGNKEY


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    pair = Pair(tmp_path)
    yield pair
    pair.follower.close()
    pair.leader.machine.close()


@pytest.mark.parametrize("action", ACTIONS)
def test_rejects_drop_that_would_change_child_rows(harness: Harness, action: str) -> None:
    harness.script(*family(action))
    before = dump(harness.path)
    assert is_rejected(harness.sql(DROP))
    assert is_rejected(harness.sql('/* first */ drop table if exists main."PARENT"'))
    assert is_rejected(harness.script("INSERT INTO parent VALUES (2)", DROP))
    assert dump(harness.path) == before


def test_rejects_drop_after_same_statement_found_no_table(harness: Harness) -> None:
    drop = "DROP TABLE IF EXISTS parent"
    assert is_rejected(harness.script(drop, drop, *family(), drop))


def test_rejects_drop_with_composite_key_and_quoted_names(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE parent(a, b, PRIMARY KEY (a, b)) WITHOUT ROWID",
        'CREATE TABLE "c""d"(x PRIMARY KEY, "y z",'
        ' FOREIGN KEY (x, "y z") REFERENCES [Parent] ON DELETE CASCADE) WITHOUT ROWID',
        "INSERT INTO parent VALUES (1, 2)",
        'INSERT INTO "c""d" VALUES (1, 2)',
    )
    assert is_rejected(harness.sql(DROP))
    harness.sql('UPDATE "c""d" SET "y z" = NULL')  # A key with a NULL refers to nothing.
    assert isinstance(harness.sql(DROP), Done)
    assert harness.rows('SELECT * FROM "c""d"') == [(1, None)]


@pytest.mark.parametrize(
    "preparation", ["DELETE FROM child", "UPDATE child SET parent = NULL", "DROP TABLE child"]
)
def test_allows_drop_without_child_rows(harness: Harness, preparation: str) -> None:
    harness.script(*family())
    assert isinstance(harness.script(preparation, DROP), Done)


def test_allows_drop_of_self_referencing_table(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE parent(id INTEGER PRIMARY KEY, up REFERENCES parent ON DELETE CASCADE)",
        "INSERT INTO parent VALUES (1, NULL), (2, 1)",
    )
    assert isinstance(harness.sql(DROP), Done)


@pytest.mark.parametrize(("action", "event"), [("CASCADE", "DELETE"), ("SET NULL", "UPDATE")])
def test_drop_of_self_referencing_table_fires_no_triggers(
    harness: Harness, action: str, event: str
) -> None:
    harness.script(
        f"CREATE TABLE parent(id INTEGER PRIMARY KEY, up REFERENCES parent ON DELETE {action})",
        "CREATE TABLE note(id)",
        f"CREATE TRIGGER clean AFTER {event} ON parent BEGIN DELETE FROM note; END",
        "CREATE TABLE inbox(id)",
        "CREATE TRIGGER copy AFTER INSERT ON inbox BEGIN INSERT INTO note VALUES (new.id); END",
        "INSERT INTO parent VALUES (1, NULL), (2, 1)",
        "INSERT INTO inbox VALUES (1)",
    )
    assert isinstance(harness.script(DROP, "INSERT INTO inbox VALUES (2)"), Done)
    assert harness.rows("SELECT id FROM note") == [(1,), (2,)]
    assert harness.rows("SELECT name FROM sqlite_schema WHERE type = 'trigger'") == [("copy",)]


def test_explicit_foreign_keys_cascade_as_in_sqlite(harness: Harness) -> None:
    harness.script(*family())
    assert is_rejected(harness.sql(DROP))
    explicit = Settings.FOREIGN_KEYS | Settings.EXPLICIT_FOREIGN_KEYS
    assert isinstance(harness.sql(DROP, settings=explicit), Done)
    assert harness.rows("SELECT * FROM child") == []
    assert is_rejected(harness.script("DROP TABLE child", *family(), DROP))


def test_drop_with_foreign_keys_off_keeps_child_rows(harness: Harness) -> None:
    harness.script(*family())
    assert isinstance(harness.sql(DROP, settings=Settings(0)), Done)
    assert harness.rows("SELECT * FROM child") == [(1,)]


@pytest.mark.parametrize("action", [*ACTIONS, "NO ACTION", "RESTRICT"])
def test_hint_suspends_foreign_keys_for_one_statement(harness: Harness, action: str) -> None:
    harness.script(*family(action))
    assert isinstance(harness.script(DROP_KEEPING_ROWS, *family()[:1]), Done)
    assert is_rejected(harness.sql("INSERT INTO child VALUES (2)"))
    assert harness.rows("SELECT * FROM child") == [(1,)]


def test_hint_restores_foreign_keys_setting(harness: Harness) -> None:
    harness.script(*family())
    orphan = "INSERT INTO child VALUES (2)"
    assert isinstance(harness.sql(DROP_KEEPING_ROWS + "_missing"), Failed)
    assert is_rejected(harness.sql(orphan))
    assert is_rejected(harness.sql(f"{orphan} /* raftsql:keep_child_rows */"))
    assert isinstance(harness.script(DROP_KEEPING_ROWS, orphan, settings=Settings(0)), Done)


def test_follower_replays_rejected_and_hinted_drops(pair: Pair, tmp_path: Path) -> None:
    transaction = pair.leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for sql in family():
        pair.run(transaction, sql)
    assert is_rejected(pair.run(transaction, DROP))
    for sql in (DROP_KEEPING_ROWS, family()[0], "INSERT INTO parent VALUES (1)"):
        assert isinstance(pair.run(transaction, sql), Done)
    assert is_rejected(pair.run(transaction, "INSERT INTO child VALUES (2)"))
    pair.commit(transaction)
    assert pair.leader.rows("SELECT * FROM child") == [(1,)]
    assert dump(tmp_path / "follower.db") == dump(pair.leader.path)


def test_hint_follows_leading_comment_and_semicolon(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE p(id INTEGER PRIMARY KEY)",
        "CREATE TABLE c(id REFERENCES p)",
        "INSERT INTO p VALUES (1)",
        "INSERT INTO c VALUES (1)",
    )
    assert harness.sql("-- migrate\n; DROP TABLE p").message.endswith(DROP_TABLE_HINT)


def test_timeout_interrupts_search_for_child_rows(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE parent(id INTEGER PRIMARY KEY)",
        "CREATE TABLE child(a, parent REFERENCES parent ON DELETE CASCADE)",
        "INSERT INTO parent VALUES (1)",
    )
    harness.many("INSERT INTO child VALUES (1, ?)", [[None]] * 5_000 + [[1]])
    assert harness.sql(DROP, checks=5) == TIMED_OUT
    assert is_rejected(harness.sql(DROP))


def test_replays_cascade_that_reads_rtree_written_in_same_batch(harness: Harness) -> None:
    schema = harness.log.script(
        "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
        "CREATE TABLE owners(id INTEGER PRIMARY KEY)",
        "CREATE TABLE items(owner REFERENCES owners ON DELETE CASCADE)",
        "CREATE TRIGGER reads AFTER DELETE ON items BEGIN SELECT id FROM boxes; END",
        "INSERT INTO owners VALUES (1)",
        "INSERT INTO items VALUES (1)",
    )
    insert = harness.log.sql("INSERT INTO boxes VALUES (1, 1, 1)")
    settings = Settings.FOREIGN_KEYS | Settings.EXPLICIT_FOREIGN_KEYS
    harness.batch(schema, insert, harness.log.sql("DROP TABLE owners", settings=settings))
    assert harness.rows("SELECT * FROM items") == []
