"""Recording the change feed: every node stores the same changes for each entry."""

import random
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftsql.engine import changes
from raftsql.engine.apply import StateMachine
from raftsql.engine.transactions.concurrent import ConcurrencyStats, ConcurrentTransaction
from raftsql.raft.messages import EntryKind
from raftsql.sql.commands import ZERO_COUNTERS, CommandKind
from raftsql_common.stored_types import Done, Failed, Settings, Statement
from tests.engine.transactions.test_transaction import Pair
from tests.support.engine import Harness, execute, request, rows

ON = Settings.FOREIGN_KEYS


def retained(path: Path) -> dict[int, list[Any]]:
    """Return the changes that a database retains, keyed by log index."""
    recorded = rows(
        path, "SELECT log_index, content FROM sqlite_raftsql_history ORDER BY log_index"
    )
    return {index: msgspec.msgpack.decode(packed) for index, packed in recorded}


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path / "a.db")
    harness.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, a UNIQUE, b REAL)")
    harness.apply(harness.log.append(CommandKind.WATCH, None))
    yield harness
    harness.machine.close()


def newest(harness: Harness) -> list[Any]:
    index, recorded = list(retained(harness.path).items())[-1]
    return recorded if index == len(harness.log.entries) else []


def test_records_nothing_without_watch(tmp_path: Path) -> None:
    harness = Harness(tmp_path / "a.db")
    harness.sql("CREATE TABLE t(a)")
    harness.sql("INSERT INTO t VALUES (1)")
    assert retained(harness.path) == {}
    harness.machine.close()


def test_records_old_and_new_values(harness: Harness) -> None:
    harness.sql("INSERT INTO t VALUES (1, 'x', 2)")
    assert newest(harness) == [["insert", "t", None, {"id": 1, "a": "x", "b": 2.0}]]
    harness.sql("UPDATE t SET id = 5, a = x'00'")
    old, new = {"id": 1, "a": "x", "b": 2.0}, {"id": 5, "a": b"\0", "b": 2.0}
    assert newest(harness) == [["update", "t", old, new]]
    harness.sql("DELETE FROM t")
    assert newest(harness) == [["delete", "t", new, None]]


def test_records_changes_by_triggers_foreign_keys_and_replace(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE child(parent REFERENCES t ON DELETE CASCADE)",
        "CREATE TABLE log(what PRIMARY KEY) WITHOUT ROWID",
        "CREATE TRIGGER noted AFTER DELETE ON t BEGIN INSERT INTO log VALUES (old.a); END",
    )
    harness.script("INSERT INTO t VALUES (1, 'x', 0)", "INSERT INTO child VALUES (1)")
    harness.sql("DELETE FROM t WHERE id = 1")
    assert [change[:2] for change in newest(harness)] == [
        ["delete", "t"], ["delete", "child"], ["insert", "log"],
    ]  # fmt: skip
    harness.sql("INSERT INTO t VALUES (1, 'x', 0)")
    harness.sql("REPLACE INTO t VALUES (2, 'x', 0)")
    assert [change[0] for change in newest(harness)] == ["delete", "insert"]


def test_records_changes_around_write_to_view(harness: Harness) -> None:
    """Such a write makes SQLite parse the schema again, in the middle of the transaction."""
    harness.script(
        "CREATE TABLE u(a)",
        "CREATE VIEW v AS SELECT a FROM u",
        "CREATE TRIGGER i INSTEAD OF INSERT ON v BEGIN INSERT INTO u VALUES (new.a); END",
    )
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    insert = "INSERT INTO v VALUES ({})".format
    for sql in insert(1), "SAVEPOINT s", insert(2), "ROLLBACK TO s", insert(3):
        assert isinstance(execute(transaction, sql), Done)
    harness.commit(transaction)
    assert newest(harness) == [["insert", "u", None, {"a": a}] for a in (1, 3)]


def test_does_not_record_rolled_back_changes(harness: Harness) -> None:
    harness.sql("INSERT INTO t(a) VALUES ('x')")
    assert isinstance(harness.sql("INSERT INTO t(a) VALUES ('y'), ('x')"), Failed)
    assert newest(harness) == []
    assert isinstance(harness.script("INSERT INTO t(a) VALUES ('y')", "SELECT nothing"), Failed)
    assert newest(harness) == []
    assert isinstance(harness.sql("INSERT OR ROLLBACK INTO t(a) VALUES ('y'), ('x')"), Failed)
    assert newest(harness) == []
    assert isinstance(harness.many("INSERT INTO t(a) VALUES (?)", [["y"], ["x"]]), Failed)
    assert newest(harness) == []


def test_records_schema_changes_in_order(harness: Harness) -> None:
    harness.script(
        "INSERT INTO t VALUES (1, 'x', 0)", "ALTER TABLE t DROP COLUMN b", "DELETE FROM t"
    )
    first, schema, last = newest(harness)
    assert (first[0], last) == ("insert", ["delete", "t", {"id": 1, "a": "x"}, None])
    assert schema[:2] == ["schema", "t"]
    assert "b REAL" in schema[2]["sql"]
    assert "b REAL" not in schema[3]["sql"]
    harness.sql("DROP TABLE t")
    assert newest(harness) == [["schema", "t", schema[3], None]]
    harness.sql("CREATE VIEW seen AS SELECT 1")
    assert newest(harness) == []


def test_table_created_with_rows_is_marked_lost(harness: Harness) -> None:
    harness.sql("INSERT INTO t VALUES (1, 'x', 0)")
    harness.sql("CREATE TABLE copied AS SELECT * FROM t")
    assert newest(harness) == [["lost", "copied", changes.CREATED_WITH_ROWS, None]]
    harness.sql("ALTER TABLE t RENAME TO renamed")
    assert [change[:2] for change in newest(harness)] == [["lost", "renamed"], ["schema", "t"]]


def test_table_with_virtual_column_is_marked_lost(harness: Harness) -> None:
    harness.sql("CREATE TABLE made(a, twice AS (a * 2), thrice AS (a * 3) STORED)")
    assert harness.sql("INSERT INTO made VALUES (1)") == Done(1, 1)
    assert newest(harness) == [["lost", "made", changes.HAS_VIRTUAL_COLUMN, None]]


def test_oversized_entry_marks_table_lost(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_ENTRY_BYTES", 1_000)
    harness.script(
        "CREATE TABLE few(a)", "INSERT INTO few VALUES (1)",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500)"
        " INSERT INTO t(a) SELECT i FROM n",
    )  # fmt: skip
    assert [change[:2] for change in newest(harness)] == [
        ["schema", "few"], ["insert", "few"], ["lost", "t"],
    ]  # fmt: skip
    harness.sql("INSERT INTO t(a) VALUES ('next')")
    assert newest(harness)[0][0] == "insert"


def test_drops_oldest_changes_at_retention_limits(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "MAX_RETAINED_BYTES", 1_000)
    for number in range(100):
        harness.sql("INSERT INTO t(a) VALUES (?)", [number])
    history = retained(harness.path)
    assert 10 < len(history) < 50
    assert max(history) == len(harness.log.entries)
    harness.log.clock_ms += changes.RETENTION_MS + 1
    harness.sql("INSERT INTO t(a) VALUES ('late')")
    assert list(retained(harness.path)) == [max(history), len(harness.log.entries)]


def test_concurrent_transaction_does_not_make_expiry_depend_on_batches(
    harness: Harness, tmp_path: Path
) -> None:
    log, uncommitted = harness.log, harness.machine.uncommitted
    harness.sql("INSERT INTO t(a) VALUES (1)")
    expiry_ms = log.clock_ms + changes.RETENTION_MS
    transaction = ConcurrentTransaction(uncommitted, ON, ZERO_COUNTERS, None, ConcurrencyStats())
    assert isinstance(execute(transaction, "INSERT INTO t(a) VALUES (2)", clock_ms=expiry_ms), Done)
    transaction.end_request(lambda: None, keep_lock=False)
    log.clock_ms = expiry_ms + 100
    harness.sql("INSERT INTO t(a) VALUES (3)")
    command = transaction.commit(request(settings=ON), clock_ms=log.clock_ms, check=lambda: None)
    harness.apply(log.entry(EntryKind.COMMAND, command.payload))
    follower = Harness(tmp_path / "follower.db")
    follower.batch(*log.entries[:-2])
    follower.batch(*log.entries[-2:])
    assert retained(follower.path) == retained(harness.path)
    follower.machine.close()


@pytest.mark.parametrize("limit", [None, "age", "size"])
def test_commit_that_drops_changes_is_not_inline(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, limit: str | None
) -> None:
    sql, harness.log.tries_inline_path = "INSERT INTO t(b) VALUES (1)", True
    for _ in range(20):
        harness.sql(sql)
    if limit == "age":
        harness.log.clock_ms += changes.RETENTION_MS + 1
    elif limit == "size":
        monkeypatch.setattr(changes, "MAX_RETAINED_BYTES", 100)
    entry = harness.log.sql(sql, on=harness.machine)
    assert harness.machine.uncommitted.can_apply_inline([entry]) is (limit is None)


def test_recording_stops_after_watch_expires(harness: Harness) -> None:
    harness.apply(harness.log.append(CommandKind.EXPIRE_SESSIONS, 0))
    history = harness.machine.watched.history
    harness.sql("INSERT INTO t(a) VALUES (1)")
    assert newest(harness)
    harness.log.clock_ms += changes.RETENTION_MS + 1
    harness.apply(harness.log.append(CommandKind.EXPIRE_SESSIONS, 0))
    assert harness.machine.watched.until_ms == 0
    harness.sql("INSERT INTO t(a) VALUES (2)")
    assert retained(harness.path) == {}
    again = harness.log.append(CommandKind.WATCH, None)
    harness.apply(again)
    assert harness.machine.watched.history == history
    assert retained(harness.path) == {again.index: []}


def test_changes_survive_restart(harness: Harness) -> None:
    harness.sql("INSERT INTO t(a) VALUES (1)")
    before = retained(harness.path)
    harness.reopen()
    harness.sql("INSERT INTO t(a) VALUES (2)")
    assert retained(harness.path) == before | {len(harness.log.entries): newest(harness)}
    assert newest(harness)


def test_recovery_starts_new_history(harness: Harness) -> None:
    harness.sql("INSERT INTO t(a) VALUES (1)")
    before = harness.machine.watched
    recovered = harness.log.append(CommandKind.RECOVERED, None)
    harness.apply(recovered)
    after = harness.machine.watched
    assert (after.ended, after.until_ms) == (before.history, before.until_ms)
    assert retained(harness.path) == {recovered.index: []}
    harness.sql("INSERT INTO t(a) VALUES (2)")
    assert [change[0] for change in newest(harness)] == ["insert"]


def test_leader_and_follower_record_same_changes_for_transactions(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    pair.both(pair.leader.log.append(CommandKind.WATCH, None))
    first = pair.leader.machine.begin_transaction(ON)
    pair.run(first, "INSERT INTO t VALUES (1, 'x', 0)")
    pair.run(first, "SAVEPOINT one")
    pair.run(first, "INSERT INTO t VALUES (2, 'y', 0)")
    pair.run(first, "ROLLBACK TO one")
    pair.run(first, "INSERT OR FAIL INTO t VALUES (3, 'z', 0), (1, 'x', 0)")
    pair.commit(first)
    second = pair.leader.machine.begin_transaction(ON)
    pair.run(second, "UPDATE t SET c = 1")
    one = pair.leader.log.commit(second)
    third = pair.leader.machine.begin_transaction(ON)
    pair.run(third, "DELETE FROM t")
    two = pair.leader.log.commit(third)
    pair.both(one, two)
    history = retained(pair.leader.path)
    assert history == retained(tmp_path / "follower.db")
    assert [[change[0] for change in recorded] for recorded in history.values()] == [
        [], ["insert", "insert"], ["update", "update"], ["delete", "delete"],
    ]  # fmt: skip
    pair.close()


def test_rollback_to_savepoint_restores_definitions_and_lost_tables(tmp_path: Path) -> None:
    pair = Pair(tmp_path)
    pair.both(pair.leader.log.append(CommandKind.WATCH, None))
    transaction = pair.leader.machine.begin_transaction(ON)
    for sql in (
        "CREATE TABLE fresh(a)",
        "SAVEPOINT one",
        "ALTER TABLE fresh RENAME a TO b",
        "INSERT INTO fresh VALUES (CAST(x'ff' AS TEXT))",
        "ROLLBACK TO one",
        "ROLLBACK TO one",
        "INSERT INTO fresh VALUES (1)",
        "DROP TABLE fresh",
    ):
        assert isinstance(pair.run(transaction, sql), Done)
    pair.commit(transaction)
    definition = {"sql": "CREATE TABLE fresh(a)"}
    assert newest(pair.leader) == [
        ["schema", "fresh", None, definition],
        ["insert", "fresh", None, {"a": 1}],
        ["schema", "fresh", definition, None],
    ]
    assert retained(pair.leader.path) == retained(tmp_path / "follower.db")
    pair.close()


def test_savepoints_keep_no_copies_of_definitions(harness: Harness) -> None:
    size, savepoints = 100_000, 50
    harness.sql(f"CREATE TABLE wide({'x' * size})")
    transaction = harness.machine.begin_transaction(ON)
    assert isinstance(execute(transaction, "CREATE TABLE u(a)"), Done)
    tracemalloc.start()
    try:
        for _ in range(savepoints):
            assert isinstance(execute(transaction, "SAVEPOINT s"), Done)
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < size * savepoints / 2


def test_recorded_changes_do_not_depend_on_batching(tmp_path: Path) -> None:
    """Every batching of the log records the same changes.

    Replaying the recorded changes must also reproduce the table.
    """
    rng = random.Random(4)
    harness = Harness(tmp_path / "one.db")
    log = harness.log
    log.sql("CREATE TABLE t(id INTEGER PRIMARY KEY, a UNIQUE, b)")
    log.append(CommandKind.WATCH, None)
    for number in range(400):
        row = [rng.randrange(30), rng.randrange(30), number]
        match rng.randrange(9):
            case 0:
                log.sql("DELETE FROM t WHERE a > ?", row[:1])
            case 1:
                log.sql("REPLACE INTO t VALUES (?, ?, ?)", row)
            case 2:
                log.many("INSERT INTO t VALUES (?, ?, ?)", [row, [rng.randrange(30), 1, 1]])
            case 3:
                log.sql("UPDATE t SET a = a + 1 WHERE id > ?", row[:1])
            case 4:
                log.write(
                    [Statement("DELETE FROM t"), Statement("INSERT INTO t VALUES (?, ?, ?)", row)],
                )
            case 5 if number % 5 == 0:
                log.sql("DELETE FROM t")
            case _:
                log.sql("INSERT INTO t VALUES (?, ?, ?)", row)
    for entry in log.entries:
        harness.machine.apply([entry])
    other = StateMachine.open(tmp_path / "other.db")
    remaining = log.entries[:]
    while remaining:
        size = rng.randrange(1, 40)
        other.apply(remaining[:size])
        del remaining[:size]
    everything = "SELECT * FROM sqlite_raftsql_history"
    assert rows(tmp_path / "one.db", everything) == rows(tmp_path / "other.db", everything)
    copy: dict[int, Any] = {}
    for recorded in retained(harness.path).values():
        for _, _, old, new in recorded:
            if old is not None:
                assert copy.pop(old["id"]) == old
            if new is not None:
                assert new["id"] not in copy
                copy[new["id"]] = new
    assert [tuple(copy[key].values()) for key in sorted(copy)] == harness.rows("SELECT * FROM t")
    assert copy
    other.close()
    harness.machine.close()
