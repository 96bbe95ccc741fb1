"""The leader executes each write or transaction on top of earlier writes that are not committed
yet.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine import apply
from raftsql.engine.apply import StateMachine
from raftsql.engine.statements.headers import HEADER_BYTES
from raftsql.engine.statements.interrupt import ABANDONED
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.engine.writes.uncommitted import ExecutedCommand
from raftsql.raft.messages import Entry, EntryKind
from raftsql.sql.commands import CommandKind, decode_write
from raftsql_common.stored_types import Done, Failed, Many, Settings, Statement, decode_result
from tests.support.engine import TIMED_OUT, Harness, dump, execute, request

ON = Settings.FOREIGN_KEYS
TABLES = (
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c)",
    "CREATE TABLE u(a)",
    "CREATE TABLE keyed(a INTEGER PRIMARY KEY, b UNIQUE)",
    "CREATE TABLE strict(a INTEGER) STRICT",
    "CREATE TABLE child(a REFERENCES t DEFERRABLE INITIALLY DEFERRED)",
    "CREATE VIRTUAL TABLE words USING fts5(a)",
)
COUNT = "WITH RECURSIVE x(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM x LIMIT {}) "
ENDLESS = COUNT.format(-1) + "INSERT INTO u SELECT i FROM x"
SESSION = 2


class Cluster:
    """A leader that has uncommitted commands, and a follower that replays the committed
    commands.
    """

    def __init__(self, directory: Path) -> None:
        self.leader = Harness(directory / "leader.db")
        self.follower = StateMachine.open(directory / "follower.db")
        self.log, self.uncommitted = self.leader.log, self.leader.machine.uncommitted
        self.open: OrdinaryTransaction | None = None
        self._seed = 0
        self.leader.script(*TABLES)
        self.log.open_session(b"n")
        self.commit()

    def write(self, body: Any, **header: Any) -> Any:
        """Execute an autocommit write, and return the result that its client will get."""
        assert self.uncommitted.can_extend_batch
        body = Statement(body) if isinstance(body, str) else body
        self.log.write(body, on=self.leader.machine, checks=20, **header)
        return decode_result(self.uncommitted.executed[-1].result)

    def begin(self, *texts: str) -> OrdinaryTransaction:
        self.open = self.leader.machine.begin_transaction(ON)
        for sql in texts:
            self.run(sql)
        return self.open

    def run(self, sql: str) -> Any:
        assert self.open is not None
        self._seed += 1
        self.log.clock_ms += 3
        return execute(self.open, sql, clock_ms=self.log.clock_ms, seed=self._seed, checks=20)

    def propose(self, **header: Any) -> Failed | None:
        assert self.open is not None
        command = self.open.commit(request(**header), clock_ms=self.log.clock_ms)
        if not isinstance(command, ExecutedCommand):
            return command
        self.log.entry(EntryKind.COMMAND, command.payload)
        self.open = None
        return None

    def roll_back(self) -> None:
        assert self.open is not None
        self.open.roll_back()
        self.open = None

    @property
    def in_flight(self) -> list[Entry]:
        return self.log.entries[self.leader.machine.applied.index :]

    def commit(self, count: int | None = None) -> None:
        """Commit the first `count` entries in flight, or all of them."""
        results = self.leader.machine.apply(entries := self.in_flight[:count])
        replayed = self.follower.apply(self.log.entries[: self.leader.machine.applied.index])
        assert results == replayed[len(replayed) - len(entries) :]

    def check(self) -> None:
        if self.open is not None:
            self.roll_back()
        self.commit()
        assert not self.uncommitted.executed
        assert not self.leader.machine.connection.in_transaction
        assert dump(self.leader.path) == dump(self.follower.path)
        assert self.leader.machine.applied == self.follower.applied
        assert self.leader.machine.clock_ms == self.follower.clock_ms
        assert self.leader.machine.sessions.contents() == self.follower.sessions.contents()

    def rows(self, sql: str) -> list[Any]:
        """Commit everything, and return the first column of a query."""
        self.check()
        return [row[0] for row in self.leader.rows(sql)]

    def close(self) -> None:
        self.leader.machine.close()
        self.follower.close()


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    yield cluster
    cluster.close()


def statements_in(entry: Entry) -> int:
    return len(decode_write(entry.payload[HEADER_BYTES:]).requests)


# Autocommit writes.


def test_batch_is_invisible_until_committed_and_runs_only_once(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert cluster.write("INSERT INTO t(b) VALUES ('a')") == Done(1, 1)
    assert cluster.write("INSERT INTO t(b) SELECT b || 'b' FROM t") == Done(1, 2)
    assert cluster.leader.rows("SELECT b FROM t") == []
    with monkeypatch.context() as patched:
        patched.delattr(apply, "replay")
        cluster.leader.batch(*cluster.in_flight)
    assert cluster.rows("SELECT b FROM t") == ["a", "ab"]


FAILING = {
    "constraint": "INSERT INTO t(b) VALUES ('new'), ('before')",
    "or rollback": "INSERT OR ROLLBACK INTO t(b) VALUES ('new'), ('before')",
    "timeout": ENDLESS,
    "no statement journal": "INSERT INTO u SELECT json(column1) FROM (VALUES ('1'), ('{'))",
    "type": "INSERT OR FAIL INTO strict VALUES (1), ('text')",
    "deferred key": "INSERT INTO child VALUES (1), (99)",
    "or fail with deferred key": "INSERT OR FAIL INTO child VALUES (99)",
    "full text": "INSERT INTO words(rowid, a) VALUES (1, 'one'), (1, 'two')",
    "many": Many("INSERT OR FAIL INTO t(b) VALUES (?)", [["new"], ["before"]]),
    "script": [Statement("CREATE TABLE v(a)"), Statement("INSERT INTO nowhere VALUES (1)")],
    "malformed": 3.5,
}


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "second"])
@pytest.mark.parametrize("name", FAILING)
def test_failed_write_is_logged_without_statement_and_spares_its_batch(
    cluster: Cluster, name: str, is_first: bool
) -> None:
    cluster.write("INSERT INTO t(b) VALUES ('before')")
    expected = dump(cluster.follower.path) | {"t": None}
    if is_first:
        cluster.commit()
    failed = cluster.write(FAILING[name], session=SESSION, sequence=1)
    assert isinstance(failed, Failed)
    assert statements_in(cluster.in_flight[-1]) == 0
    if not cluster.uncommitted.can_extend_batch:
        cluster.commit()
    cluster.write("INSERT INTO t(b) VALUES ('after')")
    assert cluster.write("INSERT INTO u VALUES (1)", session=SESSION, sequence=1) == failed
    assert cluster.rows("SELECT b FROM t ORDER BY a") == ["before", "after"]
    assert dump(cluster.leader.path) | {"t": None} == expected


@pytest.mark.parametrize(
    ("sql", "wrong", "ends_batch"),
    [
        ("INSERT INTO keyed(b) VALUES (?)", 1, False),
        ("INSERT OR ROLLBACK INTO keyed(b) VALUES (?)", 1, True),
        ("INSERT INTO keyed(a) VALUES (?)", 2**63 - 1, False),
        ("INSERT INTO child VALUES (iif(?1 > 3, ?1, NULL))", 99, False),
    ],
    ids=["constraint", "or rollback", "last rowid", "deferred key"],
)
def test_failed_write_ends_its_batch_only_if_sqlite_has_rolled_back(
    cluster: Cluster, sql: str, wrong: int, ends_batch: bool
) -> None:
    for value in (1, 2, 3):
        assert isinstance(cluster.write(Statement(sql, [value])), Done)
    assert isinstance(cluster.write(Statement(sql, [wrong])), Failed)
    assert cluster.uncommitted.can_extend_batch is not ends_batch
    assert len(cluster.rows("SELECT a FROM keyed UNION ALL SELECT a FROM child")) == 3


def test_write_that_fills_the_disk_fails_and_spares_its_batch(cluster: Cluster) -> None:
    cluster.leader.machine.statements.execute_internal("PRAGMA max_page_count = 100")
    cluster.write("INSERT INTO u VALUES ('before')")
    assert cluster.write("INSERT INTO u VALUES (zeroblob(1000000))").code == apsw.SQLITE_FULL
    assert cluster.rows("SELECT a FROM u") == ["before"]


@pytest.mark.parametrize(
    ("schema", "sql"),
    [
        ("CREATE TABLE v(a UNIQUE)", "INSERT OR FAIL INTO v VALUES (1), (2), (2)"),
        ("CREATE TABLE v(a UNIQUE ON CONFLICT FAIL)", "INSERT INTO v VALUES (1), (2), (2)"),
        (
            "CREATE TABLE v(a); CREATE TRIGGER tr BEFORE INSERT ON v WHEN NEW.a > 2"
            " BEGIN SELECT RAISE(FAIL, 'no'); END",
            "INSERT INTO v VALUES (1), (2), (3)",
        ),
    ],
    ids=["or fail", "on conflict fail", "raise"],
)
def test_conflict_resolution_fail_keeps_earlier_rows(
    cluster: Cluster, schema: str, sql: str
) -> None:
    cluster.leader.script(*schema.split("; ", 1))
    cluster.write("INSERT INTO u VALUES (1)")
    assert isinstance(cluster.write(sql), Failed)
    assert cluster.rows("SELECT a FROM v") == [1, 2]


def test_retry_of_uncommitted_write_is_not_executed_again(cluster: Cluster) -> None:
    results = [
        cluster.write("INSERT INTO u VALUES (1)", session=SESSION, sequence=1) for _ in range(2)
    ]
    assert results == [Done(1, 1)] * 2
    assert not cluster.leader.machine.sessions.stored_result(SESSION, 1)
    assert cluster.rows("SELECT a FROM u") == [1]
    assert cluster.leader.machine.sessions.stored_result(SESSION, 1)


@pytest.mark.parametrize("is_first", [True, False], ids=["first", "second"])
def test_abandoned_write_is_not_logged_and_can_be_retried(cluster: Cluster, is_first: bool) -> None:
    if not is_first:
        cluster.write("INSERT INTO t(b) VALUES (1)")
    write = request(Statement("INSERT INTO u VALUES (1)"), session=SESSION, sequence=1)
    assert cluster.uncommitted.execute(write, clock_ms=1, seed=1, check=lambda: ABANDONED) is None
    assert cluster.rows("SELECT a FROM u") == []
    assert cluster.write("INSERT INTO u VALUES (1)", session=SESSION, sequence=1) == Done(1, 1)


def test_batch_may_mix_settings(cluster: Cluster) -> None:
    orphan = "INSERT INTO child VALUES (99)"
    results = [cluster.write(orphan, settings=settings) for settings in (ON, Settings(0), ON)]
    assert [type(result) for result in results] == [Failed, Done, Failed]
    assert cluster.rows("SELECT a FROM child") == [99]


def test_other_entry_at_the_proposed_index_replaces_the_executed_write(cluster: Cluster) -> None:
    cluster.write("INSERT INTO u VALUES ('old leader')", session=SESSION, sequence=1)
    del cluster.log.entries[-1]
    cluster.log.sql("INSERT INTO u VALUES ('new leader')")
    assert cluster.rows("SELECT a FROM u") == ["new leader"]
    assert cluster.write("INSERT INTO u VALUES (1)", session=SESSION, sequence=1) == Done(1, 2)


def test_discarded_write_may_still_be_committed(cluster: Cluster) -> None:
    cluster.write("INSERT INTO t(b) VALUES (random())", session=SESSION, sequence=1)
    cluster.uncommitted.discard()
    assert len(cluster.rows("SELECT b FROM t")) == 1


def test_changes_are_captured_under_the_actual_index(cluster: Cluster) -> None:
    cluster.log.append(CommandKind.WATCH, None)
    cluster.commit()
    cluster.write("INSERT INTO u VALUES (1)")
    cluster.write("INSERT INTO t(b) VALUES (1), (1)")
    cluster.write("INSERT INTO u VALUES (2)")
    cluster.commit()
    cluster.log.entry(EntryKind.MEMBERSHIP, b"four")  # The next write expects this index.
    cluster.write("INSERT INTO u VALUES (3)", session=SESSION, sequence=1)
    assert cluster.rows("SELECT log_index FROM sqlite_raftsql_history") == [3, 4, 6, 8]


# Interactive transactions.


def test_transaction_sees_commits_in_flight(cluster: Cluster) -> None:
    cluster.begin("INSERT INTO t(b) VALUES ('a')")
    cluster.propose()
    cluster.begin()
    assert cluster.run("SELECT b FROM t").rows == [["a"]]
    assert cluster.leader.rows("SELECT b FROM t") == []
    cluster.run("INSERT INTO t(b) VALUES ('b')")
    cluster.propose()
    assert cluster.rows("SELECT b FROM t") == ["a", "b"]


@pytest.mark.parametrize("has_written", [True, False])
def test_commit_is_applied_beneath_an_open_transaction(cluster: Cluster, has_written: bool) -> None:
    insert = "INSERT INTO t(b, c) VALUES ('b', random())"
    cluster.begin("INSERT INTO t(b, c) VALUES ('a', random())")
    cluster.propose()
    cluster.begin(insert if has_written else "SELECT 1")
    cluster.commit()
    assert cluster.leader.rows("SELECT b FROM t") == [("a",)]
    if not has_written:
        cluster.run(insert)
    assert cluster.run("SELECT b, last_insert_rowid() FROM t").rows == [["a", 2], ["b", 2]]
    cluster.propose()
    cluster.check()


@pytest.mark.parametrize("last", ["SELECT 1", "INSERT OR ROLLBACK INTO t(a) VALUES (1)", ENDLESS])
def test_rollback_spares_the_commits_beneath(cluster: Cluster, last: str) -> None:
    cluster.begin("INSERT INTO t VALUES (1, 'a', 1)")
    cluster.propose(session=SESSION, sequence=1)
    transaction = cluster.begin("INSERT INTO t(b) VALUES ('b')", last)
    assert transaction.aborted is (last != "SELECT 1")
    cluster.roll_back()
    cluster.begin("INSERT INTO t(b) SELECT b || 'c' FROM t")
    cluster.propose(session=SESSION, sequence=2)
    cluster.begin("INSERT INTO t(b) VALUES ('retry')")
    cluster.propose(session=SESSION, sequence=1)
    assert cluster.rows("SELECT b FROM t") == ["a", "ac"]


def test_timeout_aborts_the_transaction(cluster: Cluster) -> None:
    cluster.begin("INSERT INTO u VALUES (1)")
    failed = cluster.run(COUNT.format(-1) + "SELECT sum(i) FROM x")
    assert (failed.message, failed.ended) == (TIMED_OUT.message, True)
    assert cluster.propose() is not None
    assert cluster.rows("SELECT a FROM u") == []


def test_full_session_rejects_commit_behind_uncommitted_work(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql.engine.writes.sessions.MAX_UNACKNOWLEDGED", 2)
    for sequence in (1, 2, 3):
        cluster.begin(f"INSERT INTO u VALUES ({sequence})")
        cluster.propose(session=SESSION, sequence=sequence)
    assert cluster.rows("SELECT a FROM u") == [1, 2]


def test_membership_is_applied_beneath_an_open_transaction(cluster: Cluster) -> None:
    cluster.begin("INSERT INTO t(b) VALUES ('a')")
    cluster.log.entry(EntryKind.MEMBERSHIP, b"four")
    cluster.commit()
    assert cluster.leader.machine.membership == b"four"
    cluster.propose(session=SESSION, sequence=1)
    assert cluster.rows("SELECT b FROM t") == ["a"]


def test_command_of_another_leader_aborts_the_open_transaction(cluster: Cluster) -> None:
    transaction = cluster.begin("INSERT INTO u VALUES ('old leader')")
    cluster.log.sql("INSERT INTO u VALUES ('new leader')")
    cluster.commit()
    assert transaction.aborted
    assert cluster.rows("SELECT a FROM u") == ["new leader"]


def test_deferred_key_is_checked_after_sqlite_rollback(cluster: Cluster) -> None:
    cluster.begin("INSERT INTO u VALUES (1)")
    cluster.propose()
    cluster.begin("INSERT INTO child VALUES (99)")
    cluster.commit()
    assert cluster.propose() is not None
    cluster.run("DELETE FROM child")
    assert cluster.propose() is None
    cluster.check()


def test_rollback_after_the_database_was_closed_does_nothing(cluster: Cluster) -> None:
    """By the time a deposed leader rolls back a transaction, a snapshot install may already have
    closed the database.
    """
    transaction = cluster.begin("INSERT INTO u VALUES (1)")
    cluster.leader.machine.close()
    transaction.roll_back()
    cluster.uncommitted.discard()
    assert transaction.aborted


STATEMENTS = [
    "INSERT INTO t(b, c) VALUES (random() % 9, unixepoch('subsec'))",
    "INSERT OR REPLACE INTO t(b, c) VALUES (random() % 5, changes())",
    "INSERT OR FAIL INTO t(b) SELECT random() % 4 FROM (VALUES (1), (2), (3))",
    "INSERT OR ROLLBACK INTO t(b) VALUES (abs(random() % 3))",
    "INSERT INTO u SELECT last_insert_rowid() + changes()",
    "UPDATE t SET c = hex(randomblob(3)) WHERE b % 2 RETURNING c",
    "DELETE FROM t WHERE a IN (SELECT a FROM t ORDER BY random() LIMIT 1)",
    "INSERT INTO words VALUES (hex(randomblob(4)))",
    "INSERT INTO child SELECT max(a) + 1 FROM t",
    "SELECT count(*), random() FROM t",
    "SAVEPOINT s",
    "ROLLBACK TO s",
    "CREATE TABLE IF NOT EXISTS v(a, b DEFAULT (random()))",
    "INSERT INTO v(a) VALUES (1)",
    "wrong",
    ENDLESS,
]
ACTIONS = ["begin", "propose", "roll back", "commit", "commit one", "no-op"]


def _act(cluster: Cluster, action: str, session: dict[str, int]) -> None:
    uncommitted, is_open = cluster.uncommitted, cluster.open is not None
    may_start = (
        uncommitted.can_extend_batch and not cluster.leader.machine.statements.state.wrote_virtual
    )
    if action.startswith("commit"):
        cluster.commit(1 if action == "commit one" else None)
    elif action == "no-op":
        cluster.log.entry(EntryKind.NOOP)
    elif is_open and action == "propose":
        cluster.propose(**session)
    elif is_open and action == "roll back":
        cluster.roll_back()
    elif not is_open and action == "begin" and may_start:
        cluster.begin()
    elif is_open and action in STATEMENTS:
        cluster.run(action)
    elif action in STATEMENTS and uncommitted.can_extend_batch:
        cluster.write(action, **session)


@pytest.mark.slow
@settings(max_examples=150, suppress_health_check=list(HealthCheck))
@given(actions=st.lists(st.sampled_from(STATEMENTS + 2 * ACTIONS), min_size=5, max_size=40))
def test_any_uncommitted_work_has_the_same_effect_as_its_log(
    tmp_path_factory: pytest.TempPathFactory, actions: list[str]
) -> None:
    cluster = Cluster(tmp_path_factory.mktemp("uncommitted"))
    for number, action in enumerate(actions):
        _act(cluster, action, {"session": SESSION * (number % 2), "sequence": 1 + number // 3})
    cluster.check()
    cluster.close()


def test_interrupted_query_spares_earlier_write_of_a_session(harness: Harness) -> None:
    """Unlike an interrupted write, the query leaves SQLite's transaction open."""
    machine, log = harness.machine, harness.log
    harness.sql("CREATE TABLE kept(a)")
    harness.apply(opening := log.open_session(b"nonce"))
    earlier = log.sql("INSERT INTO kept VALUES (1)", on=machine, session=opening.index, sequence=1)
    timeouts: list[Failed] = []

    def time_out() -> None:
        timeouts.append(TIMED_OUT)
        machine.enforce_limits()

    machine.connection.create_scalar_function("pi", time_out, 0)
    script = request([Statement("SELECT count(pi()) FROM json_each('[1, 2]')")])
    command = machine.uncommitted.execute(
        script, clock_ms=0, seed=0, check=lambda: next(iter(timeouts), None)
    )
    assert command is not None
    results = harness.batch(earlier, log.entry(EntryKind.COMMAND, command.payload))
    assert results == [Done(1, 1), TIMED_OUT]
    assert harness.rows("SELECT * FROM kept") == [(1,)]
