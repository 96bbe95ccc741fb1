"""Transactions that the driver replays after a leader change."""

import logging
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from itertools import count, product
from typing import Any

import pytest

import raftsql
from raftsql import TransactionLost
from raftsql_common.frames import Commit
from raftsql_driver.django.transactions import ManagedTransactions
from raftsql_driver.transactions import transaction_client, transcript
from tests.driver.transactions import injected_bugs
from tests.driver.transactions.virtual_cluster import Moment, World, virtual_cluster

MODES = ("DEFERRED", "IMMEDIATE", "CONCURRENT")
READ = "SELECT n FROM counter"
INCREMENT = "UPDATE counter SET n = n + 1"
MANY_ROWS = """WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM s WHERE i < 12)
    SELECT zeroblob(100000), iif(i = 12, n, 0) FROM s, counter"""
"""A query with several pages, of which only the last depends on the data."""


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with virtual_cluster(tmp_path_factory.mktemp("nodes")) as world:
        other(world).executescript("CREATE TABLE counter(n); CREATE TABLE item(name UNIQUE)")
        yield world


@pytest.fixture
def world(running: World) -> World:
    start_over(running)
    return running


def start_over(world: World) -> None:
    world.reset()
    other(world).executescript(
        "DELETE FROM item; DELETE FROM counter; INSERT INTO counter VALUES(0)"
    )


def other(world: World) -> Any:
    return world.connect(autocommit=True)


def begun(world: World, mode: str, *statements: str, **options: Any) -> Any:
    connection = world.connect(**options)
    for sql in (f"BEGIN {mode}", *statements):
        connection.execute(sql).fetchall()
    return connection


def counter(world: World) -> int:
    """Return the committed value. This times out if a transaction has kept the write lock."""
    world.plan({})
    other(world).execute(READ)
    return other(world).execute("UPDATE counter SET n = n RETURNING n", timeout=1).fetchone()[0]


def order(connection: Any, mode: str) -> None:
    """Run a transaction with each kind of request."""
    with connection.transaction(mode):
        assert connection.execute(READ).fetchall() == [(0,)]
        assert connection.execute(INCREMENT).rowcount == 1
        connection.execute("SAVEPOINT s")
        connection.executemany("INSERT INTO item(rowid, name) VALUES(?, 'a')", iter([(7,)]))
        with pytest.raises(raftsql.IntegrityError):
            connection.execute("INSERT INTO item(rowid, name) VALUES(8, 'a')")
        assert connection.execute("SELECT n, last_insert_rowid() FROM counter").fetchone() == (1, 7)
        connection.execute("RELEASE s")


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("fault", ["crash", "partition", "transfer"])
def test_hides_leader_change_at_every_message(world: World, fault: str, mode: str) -> None:
    world.plan({})
    order(world.connect(), mode)
    for number, moment in product(range(len(world.sent)), Moment):
        start_over(world)
        world.plan({number: (moment, getattr(world, fault))})
        order(world.connect(), mode)
        assert not world.faults
        assert counter(world) == 1, (number, moment)


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("first", [Moment.UNSENT, Moment.RECEIVED])
def test_reports_true_outcome_after_second_crash(world: World, mode: str, first: Moment) -> None:
    outcomes = set()
    for number in count(1):
        for moment in Moment:
            start_over(world)
            connection = begun(world, mode, READ, INCREMENT)
            world.plan({0: (first, world.crash), number: (moment, world.crash)})
            is_committed = False
            with suppress(TransactionLost):
                connection.commit()
                is_committed = True
            if world.faults:
                assert number > 4
                assert True in outcomes
                return
            assert counter(world) == is_committed
            outcomes.add(is_committed)


def check_changed_result_is_reported(world: World) -> None:
    connection = begun(world, "DEFERRED", READ)
    world.crash()
    other(world).execute(INCREMENT)
    with suppress(TransactionLost), connection:
        connection.execute("UPDATE counter SET n = 0 + 10")
    assert counter(world) == 1


def check_applied_commit_is_not_repeated(world: World) -> None:
    connection = begun(world, "CONCURRENT", INCREMENT)
    world.plan({0: (Moment.PROCESSED, world.crash)})
    connection.commit()
    assert counter(world) == 1


def check_lock_is_a_mutex(world: World) -> None:
    connection = begun(world, "IMMEDIATE", INCREMENT)
    world.crash()
    begun(world, "IMMEDIATE").rollback()
    with suppress(TransactionLost):
        connection.commit()
    assert counter(world) == 0


@pytest.mark.parametrize(
    ("check", "inject"),
    [
        (check_changed_result_is_reported, injected_bugs.no_comparison),
        (check_applied_commit_is_not_repeated, injected_bugs.doubt_is_ignored),
        (check_lock_is_a_mutex, injected_bugs.any_claim_is_honored),
    ],
)
def test_rule_holds_and_its_injected_bug_is_detected(
    world: World, monkeypatch: pytest.MonkeyPatch, check: Any, inject: Any
) -> None:
    check(world)
    start_over(world)
    inject(monkeypatch)
    with pytest.raises(AssertionError, match="counter"):
        check(world)


@pytest.mark.parametrize("when", ["before the crash", "between two crashes", "after the crash"])
def test_lock_is_lost_to_an_unrelated_write(world: World, when: str) -> None:
    connection = begun(world, "IMMEDIATE", INCREMENT)
    world.disconnect() if when == "before the crash" else world.crash()
    other(world).execute("INSERT INTO item VALUES('unrelated')")
    if when != "after the crash":
        world.crash()
    with pytest.raises(TransactionLost, match="another writer"):
        connection.commit()
    assert counter(world) == 0


def test_idle_holder_replays_after_each_of_many_crashes(world: World) -> None:
    connection = begun(world, "IMMEDIATE")
    for _ in range(transaction_client.MAX_REPLAYS + 1):
        world.crash()
        other(world).execute(READ)
        world.wait(200)
        connection.execute(INCREMENT)
    connection.commit()
    assert counter(world) == transaction_client.MAX_REPLAYS + 1


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO item VALUES('gets another rowid')",
        "UPDATE counter SET n = 5 WHERE n = 0",
        "SELECT random()",
        "UPDATE counter SET n = random() RETURNING n",
        "SELECT abs(-9223372036854775807 - 1 + n) FROM counter",
        "SELECT double(n) FROM counter",
        pytest.param(MANY_ROWS, id="last page"),
    ],
)
def test_nothing_that_was_seen_changes_silently(world: World, sql: str) -> None:
    connection = begun(world, "CONCURRENT", READ + " WHERE 0")
    connection.create_function("double", 1, lambda n: 2 * n)
    with suppress(raftsql.OperationalError):
        connection.execute(sql).fetchall()
    world.crash()
    other(world).executescript(f"{INCREMENT}; INSERT INTO item(rowid, name) VALUES(5000, 'b')")
    with pytest.raises(TransactionLost, match="has changed"):
        connection.execute(INCREMENT)
    with pytest.raises(TransactionLost):
        connection.commit()
    assert counter(world) == 1


@pytest.mark.parametrize("mode", MODES)
def test_replays_after_large_result_only_if_it_was_fetched(world: World, mode: str) -> None:
    connection = begun(world, mode, MANY_ROWS, INCREMENT, MANY_ROWS)
    world.crash()
    connection.execute(MANY_ROWS).fetchone()
    world.crash()
    with pytest.raises(TransactionLost, match="partly fetched"):
        connection.commit()


def test_repeats_original_parameters_and_settings(world: World) -> None:
    connection = world.connect()
    connection.execute("PRAGMA case_sensitive_like = ON")
    parameters = [bytearray(b"old")]
    connection.execute("INSERT INTO item VALUES(?), ('a' LIKE 'A')", parameters)
    parameters[0][:] = b"new"
    world.crash()
    connection.commit()
    assert set(connection.execute("SELECT * FROM item")) == {(b"old",), (0,)}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("moment", [Moment.UNSENT, Moment.RECEIVED])
def test_holder_sees_its_earlier_times(
    world: World, monkeypatch: pytest.MonkeyPatch, mode: str, moment: Moment
) -> None:
    nodes = world.cluster.nodes.values()
    ticks = count(world.leader.database.state.clock_ms + 1)
    for node in nodes:
        monkeypatch.setattr(node.database.group._replica.io, "clock_ms", ticks.__next__)
    stamp = "INSERT INTO item VALUES(unixepoch('subsec')) RETURNING name"
    connection = begun(world, mode, READ, f"{READ} FOR UPDATE")
    seen = connection.execute(stamp).fetchall()
    connection.execute("SAVEPOINT sent_ahead")
    connection.execute(f"SELECT *, unixepoch('subsec') FROM ({MANY_ROWS})").fetchall()
    world.crash()
    seen += connection.execute(stamp).fetchall()
    world.plan({0: (moment, world.crash)})
    connection.commit()
    world.crash()  # The next leader has the rows from the log.
    assert other(world).execute("SELECT name FROM item").fetchall() == seen


def test_large_transaction_keeps_no_transcript(world: World) -> None:
    connection = world.connect()
    for _ in range(3):
        connection.execute("UPDATE counter SET n = length(?)", [bytes(transcript.MAX_BYTES // 2)])
    assert not connection._transactions.current.transcript.exchanges
    world.crash()
    with pytest.raises(TransactionLost, match="MiB"):
        connection.commit()


def test_long_transaction_is_not_replayed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transcript, "MAX_STATEMENTS", 2)
    connection = begun(world, "DEFERRED", READ, READ, INCREMENT)
    world.crash()
    with pytest.raises(TransactionLost, match="2 statements"):
        connection.commit()


def test_can_be_turned_off(world: World) -> None:
    connection = begun(world, "IMMEDIATE", INCREMENT, replay_transactions=False)
    world.crash()
    with pytest.raises(TransactionLost):
        connection.commit()
    assert counter(world) == 0


def _ctrl_c() -> None:
    raise KeyboardInterrupt


@pytest.mark.parametrize("number", [1, 2, 3])
@pytest.mark.parametrize("action", ["close", "rollback", "interrupt", "ctrl-c"])
def test_giving_up_commits_nothing_and_frees_lock(world: World, action: str, number: int) -> None:
    connection = begun(world, "DEFERRED", INCREMENT, INCREMENT)
    give_up = getattr(connection, action, _ctrl_c)
    world.plan({0: (Moment.UNSENT, world.crash), number: (Moment.PROCESSED, give_up)})
    errors = {"ctrl-c": KeyboardInterrupt, "interrupt": raftsql.QueryCancelled}
    with pytest.raises(errors.get(action, TransactionLost)):
        connection.commit()
    assert counter(world) == 0


@pytest.mark.parametrize(
    ("mode", "last", "is_replayed"),
    [
        ("DEFERRED", INCREMENT, False),
        ("CONCURRENT", f"{READ} FOR UPDATE", False),
        ("IMMEDIATE", INCREMENT, True),
        ("DEFERRED", READ, True),
        ("CONCURRENT", INCREMENT, True),
    ],
)
def test_slow_reads_are_not_moved_under_the_lock(
    world: World, monkeypatch: pytest.MonkeyPatch, mode: str, last: str, is_replayed: bool
) -> None:
    slow = f"{READ} AS slow"

    def take_half_the_limit() -> None:
        end = world.now() + transaction_client.MAX_EXTRA_HOLD_S / 2
        world.until(lambda: world.now() > end)

    def next_fault(frame: Any) -> tuple[Moment | None, Callable[[], None]]:
        is_slow = slow.encode() in getattr(frame, "body", b"")
        return Moment.PROCESSED if is_slow else None, take_half_the_limit

    connection = begun(world, mode, slow, slow, slow, last)
    world.crash()
    monkeypatch.setattr(world, "next_fault", next_fault)
    if is_replayed:
        connection.execute(READ)
    else:
        with pytest.raises(TransactionLost, match="over 1 s"):
            connection.execute(READ)
        assert counter(world) == 0


def test_stays_within_the_timeout(world: World) -> None:
    connection = begun(world, "IMMEDIATE")
    world.crash()
    world.isolated = set(world.cluster.nodes.values())
    began = world.now()
    with pytest.raises(TransactionLost, match="timeout"):
        connection.execute(INCREMENT, timeout=2)
    assert world.now() - began <= 2


def test_decision_of_the_leader_is_final(world: World) -> None:
    connection = begun(world, "IMMEDIATE", INCREMENT)
    scheduler = world.leader.database.group._replica.scheduler
    world.leader.run(scheduler.revoke_lock_holder, "unlock")
    world.transfer()
    world.wait(100)
    with pytest.raises(TransactionLost, match="unlock"):
        connection.commit()


@pytest.mark.parametrize("decision", ["unlock", "timeout"])
def test_decision_is_final_although_the_client_has_missed_it(world: World, decision: str) -> None:
    first = begun(world, "IMMEDIATE", INCREMENT, idle_transaction_timeout=0.1)
    if decision == "unlock":
        world.leader.run(world.leader.database.group._replica.scheduler.revoke_lock_holder, "")
    second = begun(world, "IMMEDIATE", INCREMENT)
    world.crash()
    with pytest.raises(TransactionLost, match="another writer"):
        first.commit()
    second.commit()
    assert counter(world) == 1


def test_disconnected_holder_cannot_commit_beside_its_successor(world: World) -> None:
    second, third = other(world), other(world)
    for connection in (second, third) * 3:  # Open the sessions, and reach the inline path.
        connection.execute(INCREMENT)
    first = begun(world, "IMMEDIATE", INCREMENT)
    world.partition()
    for stream in list(first._cluster.streams.values()):
        stream.end("the connection was reset")
    with suppress(raftsql.Error):  # An unreplicated entry would give the successor a later claim.
        third.execute(INCREMENT, timeout=0.1)
    second.execute("BEGIN IMMEDIATE")
    if world.leader in world.isolated:
        world.crash()
    with pytest.raises(TransactionLost, match="another writer"):
        first.commit()
    second.commit()


def test_claim_is_void_after_a_leader_that_it_has_missed(world: World) -> None:
    first = begun(world, "IMMEDIATE", INCREMENT)
    world.crash()
    second = begun(world, "IMMEDIATE", INCREMENT)
    world.crash()
    with pytest.raises(TransactionLost, match="another writer"):
        first.commit()
    second.commit()


def test_waits_for_a_node_that_accepts_transactions(world: World) -> None:
    connection = begun(world, "DEFERRED", READ)
    scheduler = world.leader.database.group._replica.scheduler
    world.leader.run(scheduler.close)
    world.leader.run(scheduler.reset, "the node is shutting down")
    world.leader.loop.call_later(0.5, scheduler.reopen)
    connection.execute(INCREMENT)
    connection.commit()
    assert counter(world) == 1


def test_task_that_outlives_a_helper_counts_its_own_lost_leaders(world: World) -> None:
    context = world.connect().run_transaction(lambda _: copy_context())
    for _ in range(2):
        connection = begun(world, "IMMEDIATE")
        world.plan({0: (Moment.RECEIVED, world.crash)})
        context.run(connection.execute, INCREMENT)
        connection.commit()


def test_lock_is_not_returned_without_leader_change(world: World) -> None:
    connection = begun(world, "IMMEDIATE", INCREMENT)
    world.disconnect()
    with pytest.raises(TransactionLost, match="has not changed"):
        connection.commit()


@pytest.mark.parametrize("fatal", [b"SET n", b"COMMIT"])
@pytest.mark.parametrize("uses_helper", [False, True])
def test_request_crashes_at_most_two_leaders(
    world: World, monkeypatch: pytest.MonkeyPatch, fatal: bytes, uses_helper: bool
) -> None:
    crashes = set()

    def next_fault(frame: Any) -> tuple[Moment | None, Callable[[], None]]:
        text = b"COMMIT" if type(frame) is Commit else getattr(frame, "body", b"")
        if fatal not in text or frame.transaction in crashes:
            return None, world.crash
        crashes.add(frame.transaction)
        return Moment.RECEIVED, world.crash

    def work(connection: Any) -> None:
        # The helper's second attempt could be replayed, but not its first.
        connection.execute("SELECT random()" if uses_helper and not crashes else READ)
        connection.execute(INCREMENT)

    monkeypatch.setattr(world, "next_fault", next_fault)
    connection = world.connect(isolation_level="SERIALIZABLE")
    with pytest.raises(raftsql.OperationalError, match="crashed the leader"), connection:
        connection.run_transaction(work) if uses_helper else work(connection)
    assert len(crashes) == 2


def test_loss_in_pipeline_is_reported_but_earlier_pipeline_is_repeated(world: World) -> None:
    connection = begun(world, "IMMEDIATE")

    def pipeline() -> None:
        with connection.pipeline():
            connection.execute(INCREMENT)
            connection.execute(INCREMENT)

    pipeline()
    world.crash()
    assert connection.execute(READ).fetchone() == (2,)
    world.crash()
    with pytest.raises(TransactionLost):
        pipeline()
    assert counter(world) == 0


def test_first_write_after_djangos_deferred_savepoint_needs_no_claim(world: World) -> None:
    class Managed(raftsql.Connection):
        _transactions_type = ManagedTransactions

    connection = world.connect(Managed)
    connection.execute("SAVEPOINT s")
    world.plan({1: (Moment.UNSENT, lambda: (world.crash(), other(world).execute(INCREMENT)))})
    connection.execute(INCREMENT)
    connection.commit()
    assert counter(world) == 2


def test_logs_each_attempt(world: World, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, transaction_client.log.name)
    connection = begun(world, "DEFERRED", READ)
    world.crash()
    connection.execute("SELECT random()")
    # If the first leader returned without having stepped down, it could get a third attempt.
    world.until(lambda: not any(node.database.group.leads for node in world.isolated))
    world.crash()
    with pytest.raises(TransactionLost):
        connection.execute(READ)
    success, failure = (
        each.message for each in caplog.records if each.name == transaction_client.log.name
    )
    assert "replayed" in success
    assert "statement 2" in failure
