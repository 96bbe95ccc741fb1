"""BEGIN CONCURRENT on one replica: conflicts, reserved rowids, fallbacks, limits and failures."""

from collections.abc import Callable
from typing import Any

import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.statements.runner import Statements
from raftsql.engine.transactions import concurrent
from raftsql.engine.transactions.concurrent import MAX_HISTORY_BYTES
from raftsql.engine.writes.inline import InlinePath
from raftsql.engine.writes.reservations import MAX_REWRITTEN_REQUEST_BYTES
from raftsql.replica.requests import Write
from raftsql.replica.write_queue.scheduled_transaction import (
    MAX_REDONE_REQUEST_MS,
    LockMode,
    TransactionRequest,
)
from raftsql.replica.write_queue.scheduler import (
    UNCONTENDED_IDLE_MS,
)
from raftsql.sql.access import AddUser, Role
from raftsql.sql.commands import CommandKind, ExecuteMany, encode, of_user
from raftsql_common.stored_types import ErrorCode, Many, Settings, Statement, Work
from tests.support.replica_harness import Client, RecordingReply, ReplicaHarness, command
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS

INSERT = "INSERT INTO t (y) VALUES ('a')"


@pytest.fixture
def node(single_node: ReplicaHarness) -> ReplicaHarness:
    """Return a leader whose table `t` has the row (1, 0), with a second table `other`."""
    single_node.wrote("INSERT INTO t VALUES (1, 0)")
    single_node.wrote("CREATE TABLE other (z)")
    return single_node


def started(node: ReplicaHarness, *statements: str) -> Client:
    """Begin a concurrent transaction, and run statements that must succeed."""
    client = node.begin(concurrent=True)
    for sql in statements:
        assert client.execute(sql).done
    return client


def write_elsewhere(node: ReplicaHarness) -> None:
    node.wrote("INSERT INTO other VALUES (0)")


def autocommit(node: ReplicaHarness, work: Work, request: object) -> None:
    reply = RecordingReply()
    node.replica.write(Write(CommandKind.WRITE, encode(request), reply, work=work))
    node.settle()
    assert reply.done


# Isolation and conflicts.


def test_sees_own_writes_without_blocking_others(node: ReplicaHarness) -> None:
    client = started(node, INSERT)
    assert node.wrote("UPDATE t SET y = 5").changes == 1
    assert client.execute("SELECT y FROM t").done.rows == [[5], ["a"]]
    assert node.rows("SELECT y FROM t") == [[5]]
    assert client.commit().done
    assert node.rows("SELECT y FROM t") == [[5], ["a"]]


def test_increments_of_shared_row_do_not_conflict(node: ReplicaHarness) -> None:
    clients = [started(node, "UPDATE t SET y = y + 1 WHERE x = 1") for _ in range(5)]
    assert all(client.commit().done for client in clients)
    assert node.rows("SELECT y FROM t") == [[5]]


@pytest.mark.parametrize("reads_first", [True, False])
def test_changed_result_is_conflict_that_names_statement(
    node: ReplicaHarness, reads_first: bool
) -> None:
    query = "SELECT y FROM t WHERE x = 1"
    client = started(node) if reads_first else started(node, INSERT)
    client.select(query)
    client.execute("INSERT INTO other VALUES ('lost')")
    node.wrote("UPDATE t SET y = 1")
    reply = client.commit()
    assert reply.error_code is ErrorCode.SERIALIZATION
    assert query in reply.messages[0]
    assert node.rows("SELECT * FROM other") == []


def test_error_caused_by_outdated_result_is_conflict(node: ReplicaHarness) -> None:
    node.wrote("CREATE TABLE orders (number UNIQUE)")
    take_number = "UPDATE t SET y = y + 1 WHERE x = 1 RETURNING y"
    first, second = started(node, take_number), started(node, take_number)
    assert first.execute("INSERT INTO orders VALUES (1)").done
    assert first.commit().done
    assert second.execute("INSERT INTO orders VALUES (1)").error_code is ErrorCode.SERIALIZATION


def test_conflict_quotes_insert_as_client_wrote_it(node: ReplicaHarness) -> None:
    client = started(node, INSERT)
    node.wrote("INSERT INTO t VALUES (2, 0)")
    assert INSERT in client.commit().messages[0]


def test_trial_leaves_nothing_behind(node: ReplicaHarness) -> None:
    client = started(node)
    client.select("SELECT count(*) FROM t")
    for sql in INSERT, "SELECT 1", "INSERT INTO other VALUES (1)", "SAVEPOINT s", INSERT:
        assert client.execute(sql).done
        assert not node.io.machine.in_transaction
    assert client.commit().done
    assert node.rows("SELECT count(*) FROM t") == [[3]]


@only_path("inline")
def test_inline_trial_repeats_savepoint_statements(node: ReplicaHarness) -> None:
    query = "SELECT max(x) FROM t"
    client = started(node, INSERT, 'SAVEPOINT "s1"', INSERT, 'ROLLBACK TO SAVEPOINT "s1"')
    node.io.submit_to_writer = None  # type: ignore[method-assign] # Nothing needs the writer thread.
    assert client.execute(query).done.rows == [[2]]


@only_path("inline")
def test_inline_trial_repeats_only_writes_it_could_observe(node: ReplicaHarness) -> None:
    client, stats = started(node, INSERT, "SELECT 1"), node.replica.scheduler.concurrency
    before = stats.replayed_statements
    assert client.execute("UPDATE other SET z = 1").done
    assert stats.replayed_statements == before
    assert client.execute("UPDATE other SET z = 1").done
    assert stats.replayed_statements == before + 1


def test_pragma_sees_own_writes_to_tables_it_does_not_report(node: ReplicaHarness) -> None:
    node.wrote("CREATE TABLE c (p REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    node.wrote("INSERT INTO c VALUES (1)")
    started(node, "PRAGMA foreign_key_check(c)").rollback()
    client = started(node, "INSERT INTO c VALUES (2)", "INSERT INTO t VALUES (2, 0)")
    write_elsewhere(node)
    assert client.execute("PRAGMA foreign_key_check(c)").done.rows == []


def test_failed_commit_keeps_write_lock(node: ReplicaHarness) -> None:
    """The failed COMMIT has told the client that the parent row is missing.

    The transaction must keep the write lock, or another client could insert the parent row and
    invalidate that result.
    """
    node.wrote("CREATE TABLE c (p REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    client = started(node, "INSERT INTO c VALUES (7)")
    assert client.commit().failed
    other = node.write("INSERT INTO t VALUES (7, 'other')")
    node.settle()
    assert other.response_count == 0
    assert client.execute("INSERT INTO t VALUES (7, 'own')").done
    assert client.commit().done


@pytest.mark.parametrize("commits", [True, False])
def test_timeout_during_replay_is_not_conflict(node: ReplicaHarness, commits: bool) -> None:
    client, reply = started(node, INSERT), RecordingReply()
    write_elsewhere(node)
    node.io.now = node.now + 10
    if commits:
        client.transaction.commit(Write(CommandKind.WRITE, b"", reply, deadline_ms=node.now + 1))
        node.pump()
    else:
        reply = client.execute("SELECT y FROM t", deadline_ms=node.now + 1)
    assert reply.error_code is (ErrorCode.TRANSACTION_ABORTED if commits else ErrorCode.TIMEOUT)
    assert node.replica.scheduler.concurrency.conflicts == 0
    assert node.rows("SELECT y FROM t") == [[0]]


# Reserved rowids.


@pytest.mark.parametrize(
    "key", ["id INTEGER PRIMARY KEY", "id INTEGER PRIMARY KEY AUTOINCREMENT", "id"]
)
def test_inserts_keep_their_rowids_in_any_commit_order(node: ReplicaHarness, key: str) -> None:
    node.wrote(f"CREATE TABLE k ({key}, n)")
    clients = [started(node) for _ in range(3)]
    rowids = [
        client.execute(f"INSERT INTO k (n) VALUES ({n})").done.last_insert_rowid
        for n, client in enumerate(clients)
    ]
    assert all(client.commit().done for client in reversed(clients))
    assert node.rows("SELECT rowid FROM k ORDER BY n") == [[rowid] for rowid in rowids]


def test_reserved_rowids_respect_autoincrement(node: ReplicaHarness) -> None:
    node.wrote("CREATE TABLE k (id INTEGER PRIMARY KEY AUTOINCREMENT)")
    node.wrote("INSERT INTO k VALUES (9)")
    node.wrote("DELETE FROM k")
    assert started(node).execute("INSERT INTO k DEFAULT VALUES").done.last_insert_rowid == 10


def insert_in_transaction(node: ReplicaHarness) -> None:
    client = node.begin()
    assert client.execute(INSERT, INSERT).done
    assert client.commit().done


SCRIPT = [Statement(INSERT), Statement("DELETE FROM t WHERE x > 1"), Statement(INSERT)]

OTHER_WRITES: dict[str, Callable[[ReplicaHarness], object]] = {
    "statement": lambda node: node.wrote(INSERT),
    "numbered": lambda node: node.wrote("INSERT INTO t (y) VALUES (?1)", 1),
    "named in a list": lambda node: node.wrote("INSERT INTO t VALUES (:x, :y)", None, 1),
    "large": lambda node: node.wrote("INSERT INTO t (y) VALUES (?)", bytes(300_000)),
    "chunked": lambda node: node.wrote("INSERT INTO t (y) VALUES (?)", bytes(1_100_000)),
    "executemany": lambda node: autocommit(node, Work.MANY, Many(INSERT, [[], []])),
    "script": lambda node: autocommit(node, Work.SCRIPT, SCRIPT),
    "transaction": insert_in_transaction,
}


@pytest.mark.parametrize("kind", OTHER_WRITES)
def test_other_writes_avoid_reserved_rowid(node: ReplicaHarness, kind: str) -> None:
    client = started(node, "INSERT INTO t (y) VALUES ('own')")
    OTHER_WRITES[kind](node)
    assert client.commit().done
    assert node.rows("SELECT x FROM t WHERE y = 'own'") == [[2]]
    assert node.rows("SELECT max(x) > 2 FROM t") == [[1]]


def test_denied_insert_reserves_no_rowids(node: ReplicaHarness) -> None:
    for by, user in enumerate([AddUser("admin", b"a", Role.ADMIN), AddUser("guest", b"g")]):
        settings = of_user(Settings.FOREIGN_KEYS, by)
        node.replica.write(
            Write(CommandKind.ACCESS, encode(user), RecordingReply(), settings=settings)
        )
        node.settle()
    admin, guest = (
        Client(node, node.replica.scheduler.begin(settings, mode=LockMode.CONCURRENT))
        for settings in (of_user(Settings.FOREIGN_KEYS, user) for user in (1, 2))
    )
    assert admin.execute(INSERT).done.last_insert_rowid == 2
    assert guest.execute(INSERT).failed.error_code is ErrorCode.PERMISSION_DENIED
    assert admin.execute(INSERT).done.last_insert_rowid == 3


def test_rollback_releases_reserved_rowids(node: ReplicaHarness) -> None:
    started(node, INSERT).rollback()
    assert node.wrote(INSERT).last_insert_rowid == 2


@pytest.mark.parametrize("verb", ["INSERT", "INSERT OR REPLACE"])
@pytest.mark.parametrize("rows", ["VALUES (2, 'other')", "SELECT NULL, 'other'"])
def test_write_that_takes_reserved_rowid_wins(node: ReplicaHarness, verb: str, rows: str) -> None:
    client = started(node, "UPDATE t SET y = 1 WHERE x = 1", f"{verb} INTO t (y) VALUES ('own')")
    node.wrote(f"INSERT INTO t {rows}")
    assert client.commit().error_code is ErrorCode.SERIALIZATION
    assert node.rows("SELECT * FROM t") == [[1, 0], [2, "other"]]


JOBS = "CREATE TABLE job (id INTEGER PRIMARY KEY AUTOINCREMENT, name)"

TAKES_FIRST_ID: dict[str, Callable[[ReplicaHarness], object]] = {
    "select": lambda node: node.wrote("INSERT INTO job (name) SELECT 'other'"),
    "explicit": lambda node: node.wrote("INSERT INTO job VALUES (1, 'other')"),
    "concurrent": lambda node: started(node, "INSERT INTO job VALUES (1, 'other')").commit().done,
    "too large to rewrite": lambda node: node.wrote(
        "INSERT INTO job (name) VALUES (?)", bytes(MAX_REWRITTEN_REQUEST_BYTES)
    ),
}


@pytest.mark.parametrize("kind", TAKES_FIRST_ID)
def test_autoincrement_id_of_deleted_row_is_not_reused(node: ReplicaHarness, kind: str) -> None:
    node.wrote(JOBS)
    client = started(node, "INSERT INTO job (name) VALUES ('own')")
    TAKES_FIRST_ID[kind](node)
    assert node.wrote("DELETE FROM job WHERE id = 1").changes == 1
    assert client.commit().error_code is ErrorCode.SERIALIZATION


def test_own_explicit_id_does_not_take_reserved_autoincrement_id(node: ReplicaHarness) -> None:
    node.wrote(JOBS)
    client = started(node, "INSERT INTO job (name) VALUES (1)", "INSERT INTO job VALUES (7, 2)")
    node.wrote("INSERT INTO job (name) VALUES (3)")
    assert client.commit().done


# Falling back to the write lock.

HISTORY_STATEMENTS = 8
FALLBACKS = {
    "ddl": ["CREATE INDEX i ON t (y)"],
    "virtual table": ["INSERT INTO search VALUES ('word')"],
    "insert select": ["INSERT INTO t (y) SELECT 1"],
    "target of a trigger": ["INSERT INTO audit VALUES (1)"],
    "many statements": ["UPDATE t SET y = y + 1 WHERE x = 1"] * HISTORY_STATEMENTS,
    "large statement": [f"UPDATE t SET y = '{'y' * MAX_HISTORY_BYTES}' WHERE x = 1"],
}


@pytest.mark.parametrize("kind", FALLBACKS)
def test_falls_back_to_write_lock(
    node: ReplicaHarness, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrent, "MAX_HISTORY_STATEMENTS", HISTORY_STATEMENTS)
    node.wrote("CREATE VIRTUAL TABLE search USING fts5 (body)")
    node.wrote("CREATE TABLE audit (n)")
    node.wrote("CREATE TRIGGER log AFTER DELETE ON t BEGIN INSERT INTO audit VALUES (0); END")
    client = started(node, "INSERT INTO t (y) VALUES ('own')")
    write_elsewhere(node)
    assert all(client.execute(sql).done for sql in FALLBACKS[kind])
    blocked = node.write("DELETE FROM other")
    node.settle()
    assert blocked.response_count == 0
    assert client.commit().done
    assert blocked.done
    assert node.rows("SELECT y FROM t WHERE x = 2") == [["own"]]
    assert node.replica.scheduler.concurrency.fallbacks == 1


@only_path("slow")
def test_case_sensitive_like_keeps_write_lock(node: ReplicaHarness) -> None:
    """Every trial would reopen the connection."""
    settings = Settings.FOREIGN_KEYS | Settings.CASE_SENSITIVE_LIKE
    client = Client(node, node.replica.scheduler.begin(settings, mode=LockMode.CONCURRENT))
    assert client.execute("DELETE FROM t WHERE y LIKE 'x'").done
    assert node.replica.scheduler.concurrency.fallbacks == 1
    assert client.commit().done


@only_path("slow")
def test_repeated_read_with_case_sensitive_like_keeps_write_lock(node: ReplicaHarness) -> None:
    settings = Settings.FOREIGN_KEYS | Settings.CASE_SENSITIVE_LIKE
    client, other = (
        Client(node, node.replica.scheduler.begin(settings, mode=LockMode.CONCURRENT))
        for _ in range(2)
    )
    update = "UPDATE t SET x = x + 1 WHERE x = 1 OR x = 2"
    client.select("SELECT 'a' LIKE 'b' FROM other")
    assert other.execute(update).done  # A known statement doesn't repeat the read before it runs.
    assert other.execute("INSERT INTO t VALUES (3, 0)").done
    assert other.commit().done
    assert "UNIQUE" in client.execute(update).results[0].message
    blocked = node.write("DELETE FROM other")
    node.settle()
    assert blocked.response_count == 0
    assert client.commit().done
    assert blocked.done


@only_path("slow")
def test_repeating_reads_at_commit_is_not_a_fallback(node: ReplicaHarness) -> None:
    settings = Settings.FOREIGN_KEYS | Settings.CASE_SENSITIVE_LIKE
    client, other = (
        Client(node, node.replica.scheduler.begin(settings, mode=LockMode.CONCURRENT))
        for _ in range(2)
    )
    client.select("SELECT 'a' LIKE 'b' FROM other")
    for each in (other, client):
        assert each.execute("UPDATE t SET y = 1 WHERE x = 1").done
    for each in (other, client):
        assert each.commit().done
    assert node.replica.scheduler.concurrency.fallbacks == 0


@only_path("slow")
def test_history_limit_counts_memory_of_decoded_parameters(node: ReplicaHarness) -> None:
    many = Many("DELETE FROM t WHERE x = ?", [[0]] * (MAX_HISTORY_BYTES // 50))
    client, reply = started(node), RecordingReply()
    client.transaction.execute(TransactionRequest([ExecuteMany(many, encode(many))], reply))
    node.pump()
    assert reply.done
    assert node.replica.scheduler.concurrency.fallbacks == 1


def test_request_for_write_lock_validates_transaction(node: ReplicaHarness) -> None:
    client = started(node, "UPDATE t SET y = y + 1 RETURNING y")
    node.wrote("UPDATE t SET y = 7")
    assert client.execute().error_code is ErrorCode.SERIALIZATION


def make_statements_slow(node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    execute = Statements.run_in_transaction

    def slow(self: Statements, statement: Any, *arguments: Any) -> Any:
        node.io.now += MAX_REDONE_REQUEST_MS + 1
        return execute(self, statement, *arguments)

    monkeypatch.setattr(Statements, "run_in_transaction", slow)


@only_path("slow")
def test_slow_statement_keeps_write_lock(
    node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_statements_slow(node, monkeypatch)
    assert started(node, "UPDATE t SET y = 1").state == "idle"


@only_path("inline")
def test_expensive_statement_is_never_replayed_in_event_loop(
    node: ReplicaHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    scan, unrelated = "UPDATE t SET y = instr(y, y)", "UPDATE other SET z = 1 WHERE rowid = 1"
    related = "SELECT y FROM t WHERE x = 1"
    client = started(node, scan)
    inline: list[str] = []
    run = InlinePath.run

    def record(self: InlinePath, plan: Any, statement: Statement, *arguments: Any) -> Any:
        inline.append(statement.sql)
        return run(self, plan, statement, *arguments)

    monkeypatch.setattr(InlinePath, "run", record)
    for sql in unrelated, related:
        assert client.execute(sql).done
    assert client.commit().done
    assert inline == [unrelated]


# Bad input.


def test_parameter_number_with_thousands_of_leading_zeros(node: ReplicaHarness) -> None:
    client, reply = started(node), RecordingReply()
    statement = Statement(f"INSERT INTO t (y) VALUES (?{'0' * 5000}1)", ["a"])
    client.transaction.execute(TransactionRequest([statement], reply))
    node.settle()
    assert client.commit().done
    assert node.rows("SELECT y FROM t") == [[0], ["a"]]


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE TABLE pragma_table_xinfo (a)",
        "CREATE VIEW Pragma_Index_List AS SELECT 1",
        "ALTER TABLE other RENAME TO pragma_index_list",
    ],
)
def test_table_cannot_hide_pragma_function(node: ReplicaHarness, sql: str) -> None:
    node.replica.write(Write(CommandKind.WATCH, b"", RecordingReply()))
    node.settle()
    client = started(node)
    reply = client.execute(sql)
    client.commit()
    assert started(node, INSERT).commit().done
    assert reply.failed.error_code is ErrorCode.NONDETERMINISTIC


@pytest.mark.parametrize("step", ["statement", "commit"])
def test_schema_change_is_conflict(node: ReplicaHarness, step: str) -> None:
    client = started(node, INSERT)
    node.wrote("ALTER TABLE t ADD COLUMN w")
    reply = client.commit() if step == "commit" else client.execute("DELETE FROM other")
    assert reply.error_code is ErrorCode.SERIALIZATION
    assert node.rows("SELECT x FROM t") == [[1]]


@pytest.mark.parametrize("step", ["statement", "commit"])
def test_restore_is_conflict(node: ReplicaHarness, step: str) -> None:
    client = started(node, INSERT)
    write_elsewhere(node)
    node.io.machine.close()  # A restore replaces the state machine, and the node stays leader.
    node.io.machine = StateMachine.open(node.io.machine.path)
    reply = client.commit() if step == "commit" else client.execute(INSERT)
    assert reply.error_code is ErrorCode.SERIALIZATION
    assert started(node, INSERT).commit().done
    assert node.rows("SELECT x FROM t") == [[1], [2]]


def test_leader_change_before_commit_aborts_transaction(leader: ReplicaHarness) -> None:
    first, second = started(leader, INSERT), started(leader, INSERT)
    leader.lose_leadership()
    assert first.commit().error_code is ErrorCode.NOT_LEADER
    assert second.commit().error_code is ErrorCode.NOT_LEADER
    index = leader.node.log.last.index + 1
    leader.replicate(command(index, leader.node.term, "INSERT INTO t (y) VALUES ('new')"))
    assert leader.rows("SELECT * FROM t") == [[1, "new"]]


@pytest.mark.parametrize("survives", [True, False])
def test_leader_change_during_commit_applies_all_or_nothing(
    leader: ReplicaHarness, survives: bool, write_path: str
) -> None:
    client, above = started(leader, INSERT, INSERT), started(leader, INSERT)
    reply = client.commit()
    assert bool(above.execute(INSERT).results) is (write_path == "inline")
    leader.lose_leadership()
    index = leader.node.log.last.index + survives
    leader.replicate(command(index, leader.node.term, "INSERT INTO t VALUES (9, 0)", rowid=9))
    assert leader.rows("SELECT x FROM t") == ([[1], [2], [9]] if survives else [[9]])
    assert reply.response_count == 1
    assert survives or not reply.results
    assert above.commit().error_code is ErrorCode.NOT_LEADER


def test_abandoned_transaction_times_out_and_releases_rowids(node: ReplicaHarness) -> None:
    client = started(node, INSERT)
    node.advance(UNCONTENDED_IDLE_MS + 1)
    assert not node.io.machine.in_transaction
    assert node.wrote(INSERT).last_insert_rowid == 2
    assert client.commit().error_code is ErrorCode.TRANSACTION_TIMEOUT
