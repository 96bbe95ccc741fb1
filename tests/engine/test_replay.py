"""A follower replays what the leader executed, and stops if its own result differs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql.engine.errors import Diverged, Interrupted, StateMachineStopped, is_repairable
from raftsql.engine.statements import Statements
from raftsql.engine.system_tables import OutvotedLeader
from raftsql.raft.messages import Entry
from raftsql.sql.access import AddUser, Grant, Role
from raftsql.sql.commands import CommandKind, Done, Failed, Settings, of_user
from tests.support.engine import Harness, dump, execute

TABLES = (
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b DEFAULT (random()), c DEFAULT CURRENT_TIMESTAMP)",
    "CREATE TABLE child(a REFERENCES t(a) DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE other(a)",
    "INSERT INTO t(a, b) VALUES (1, 1), (2, 2)",
)
LOSE_ROW = "DELETE FROM t WHERE a = 2"
GAIN_ROW = "INSERT INTO t(a) VALUES (3)"


@pytest.fixture
def follower(harness: Harness, tmp_path: Path) -> Iterator[Harness]:
    follower = Harness(tmp_path / "follower.db")
    harness.script(*TABLES)
    follower.batch(*harness.log.entries)
    yield follower
    follower.machine.close()


def corrupt(follower: Harness, sql: str) -> None:
    with closing(open_connection(follower.path, ConnectionKind.SERVICE)) as connection:
        connection.execute(sql)


def write(leader: Harness, sql: str, *, interactive: bool = False) -> Entry:
    if interactive:
        transaction = leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
        execute(transaction, sql)
        leader.commit(transaction)
    else:
        leader.sql(sql)
    return leader.log.entries[-1]


def test_statements_replay_with_leader_clock_and_seed(harness: Harness, follower: Harness) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for seed, days in ((1, 1), (2, 1), (1, 2)):
        clock_ms = harness.log.clock_ms + days * 86_400_000
        execute(transaction, "INSERT INTO t DEFAULT VALUES", seed=seed, clock_ms=clock_ms)
    harness.commit(transaction)
    follower.apply(harness.log.entries[-1])
    rows = follower.rows("SELECT b, c FROM t WHERE a > 2 ORDER BY a")
    assert rows[0][0] == rows[2][0] != rows[1][0]
    assert rows[0][1] == rows[1][1] < rows[2][1]
    assert dump(follower.path) == dump(harness.path)


@pytest.mark.parametrize("interactive", [False, True], ids=["autocommit", "transaction"])
@pytest.mark.parametrize(
    ("corruption", "sql"),
    [
        (LOSE_ROW, "UPDATE t SET b = 0"),
        (LOSE_ROW, "INSERT INTO t DEFAULT VALUES"),
        ("UPDATE t SET b = 9 WHERE a = 2", "UPDATE t SET c = 0 RETURNING b"),
        (GAIN_ROW, "INSERT INTO t(a) VALUES (3)"),
        (GAIN_ROW, "INSERT OR ROLLBACK INTO t(a) VALUES (3)"),
        (LOSE_ROW, "INSERT OR FAIL INTO t(a) VALUES (5), (2)"),
        (LOSE_ROW, "INSERT INTO child VALUES (2)"),
    ],
    ids=["row count", "rowid", "returning", "error", "rollback", "no error", "deferred key"],
)
def test_divergence_is_detected_at_its_entry(
    harness: Harness, follower: Harness, corruption: str, sql: str, interactive: bool
) -> None:
    before = write(harness, "INSERT INTO other VALUES ('before')")
    entry = write(harness, sql, interactive=interactive)
    after = write(harness, "INSERT INTO other VALUES ('after')")
    corrupt(follower, corruption)
    rows = follower.rows("SELECT * FROM t")
    with pytest.raises(Diverged):
        follower.batch(before, entry, after)
    with pytest.raises(StateMachineStopped):
        follower.apply(entry)
    follower.reopen()
    assert follower.machine.applied.index == entry.index - 1
    assert follower.rows("SELECT * FROM other") == [("before",)]
    assert follower.rows("SELECT * FROM t") == rows


@pytest.mark.parametrize("is_cached_on_leader", [False, True])
def test_error_does_not_depend_on_statement_cache(
    harness: Harness, follower: Harness, is_cached_on_leader: bool
) -> None:
    """The statement lacks both a permission and a parameter, so it could fail with either error.

    All nodes must report the same error.
    """
    root, ann = of_user(Settings.FOREIGN_KEYS, 1), of_user(Settings.FOREIGN_KEYS, 2)
    insert = "INSERT INTO other VALUES (?)"
    harness.apply(harness.log.append(CommandKind.ACCESS, AddUser("root", b"", Role.ADMIN)))
    for change in (AddUser("ann", b""), Grant("ann", Role.WRITE, "t")):
        harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=root))
    harness.sql(insert, [1], settings=root)
    follower.batch(*harness.log.entries)
    (follower if is_cached_on_leader else harness).reopen()
    transaction = harness.machine.begin_transaction(ann)
    assert isinstance(execute(transaction, insert), Failed)
    harness.commit(transaction)
    assert isinstance(follower.apply(harness.log.entries[-1]), Done)


@pytest.mark.parametrize("interactive", [False, True], ids=["autocommit", "transaction"])
def test_wording_of_an_error_is_not_compared(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch, interactive: bool
) -> None:
    """Error messages may differ between versions of raftsql, APSW and Python."""
    entry = write(harness, "INSERT OR FAIL INTO t(a) VALUES (5), (2)", interactive=interactive)
    monkeypatch.setattr(apsw.ConstraintError, "__str__", lambda _: "other words")
    follower.apply(entry)
    assert dump(follower.path) == dump(harness.path)


def test_query_in_transaction_cannot_fail_on_one_node_only(
    harness: Harness, follower: Harness
) -> None:
    """A follower can replay a transaction that contains a query with node-specific results.

    An FTS5 table's hidden column counts the searches in the current process, so its value differs
    between nodes.
    """
    harness.script("CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('a')")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    query = "SELECT json(iif(f % 2, 'malformed', '1')) FROM f"
    execute(transaction, "INSERT INTO other VALUES (1)")
    harness.machine.statements.compiler.describe(query)  # Conflict detection does this too.
    for _ in range(4):
        execute(transaction, query)
    harness.commit(transaction)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


@pytest.mark.parametrize("interactive", [False, True], ids=["script", "transaction"])
def test_total_changes_hides_internal_changes_of_dropped_virtual_table(
    harness: Harness, follower: Harness, interactive: bool
) -> None:
    """FTS4 merges segments when a transaction commits, and nodes commit at different points. The
    number of internal changes therefore differs between nodes."""
    harness.script(
        "CREATE VIRTUAL TABLE f USING fts4(a)", "INSERT INTO f(f) VALUES ('automerge=2')"
    )
    for _ in range(40):
        harness.sql("INSERT INTO f VALUES (replace(hex(randomblob(12000)), '00', ' '))")
    texts = "INSERT INTO f(f) VALUES ('optimize')", "DROP TABLE f"
    if interactive:
        transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
        for sql in (*texts, "INSERT INTO other VALUES (total_changes())"):
            execute(transaction, sql)
        harness.commit(transaction)
    else:
        harness.script(*texts)
    follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


def test_last_insert_rowid_after_fts4_write_does_not_depend_on_statement_cache(
    harness: Harness, follower: Harness
) -> None:
    update = "UPDATE other SET a = 1"
    harness.script(
        "CREATE VIRTUAL TABLE f USING fts4(a)",
        "CREATE TRIGGER fired AFTER UPDATE ON other BEGIN INSERT INTO child VALUES (NULL); END",
        "CREATE TRIGGER counts AFTER DELETE ON other BEGIN SELECT changes(); END",
    )
    harness.sql(update, settings=Settings(0))
    follower.batch(*harness.log.entries)
    follower.reopen()
    transaction = harness.machine.begin_transaction(Settings(0))
    execute(transaction, "INSERT INTO f VALUES ('a')")
    assert execute(transaction, update).last_insert_rowid == 1
    harness.commit(transaction)
    assert isinstance(follower.apply(harness.log.entries[-1]), Done)


def outvote_leader(follower: Harness) -> None:
    follower.machine.record_outvoted(OutvotedLeader(follower.machine.applied.term, b"checksum"))
    follower.reopen()


def test_results_of_outvoted_leader_are_not_compared(harness: Harness, follower: Harness) -> None:
    corrupt(follower, GAIN_ROW)
    outvote_leader(follower)
    assert follower.apply(write(harness, "UPDATE t SET b = 0")) == Done(3, 0)


@pytest.mark.parametrize(
    ("corruption", "sql"),
    [
        (LOSE_ROW, "INSERT INTO child VALUES (2)"),
        (GAIN_ROW, "INSERT INTO t(a) VALUES (3)"),
        (GAIN_ROW, "INSERT OR ROLLBACK INTO t(a) VALUES (3)"),
    ],
    ids=["foreign key", "unique constraint", "rollback"],
)
def test_write_of_outvoted_leader_is_never_discarded(
    harness: Harness, follower: Harness, corruption: str, sql: str
) -> None:
    corrupt(follower, corruption)
    outvote_leader(follower)
    with pytest.raises(Diverged):
        follower.apply(write(harness, sql))
    follower.reopen()
    assert follower.machine.applied.index == 1


@pytest.mark.parametrize("code", [apsw.SQLITE_FULL, apsw.SQLITE_NOMEM])
def test_follower_without_space_or_memory_stops_but_has_not_diverged(
    harness: Harness, follower: Harness, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    entry = write(harness, GAIN_ROW)

    def command(*_: Any) -> Any:
        raise apsw.exception_for(code)

    monkeypatch.setattr(Statements, "command", command)
    with pytest.raises(StateMachineStopped) as stopped:
        follower.apply(entry)
    assert not is_repairable(stopped.value)


def test_shutdown_interrupts_a_replay(harness: Harness, follower: Harness) -> None:
    entry = write(harness, GAIN_ROW)
    follower.machine.interrupt()
    with pytest.raises(Interrupted):
        follower.apply(entry)
    follower.reopen()
    assert follower.apply(entry) == Done(1, 3)
