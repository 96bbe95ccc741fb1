"""Exactly-once writes: a retry gets the original result and is not applied again."""

import tracemalloc
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine.apply import StateMachine
from raftsql.engine.writes import sessions
from raftsql.sql import commands
from raftsql.sql.access import AddUser, RemoveUser, Role
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import (
    TAG_SHIFT,
    Done,
    ErrorCode,
    Failed,
    Settings,
    WriteSessionOpened,
    decode_result,
)
from tests.support.engine import Log, dump, execute
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS

INSERT = "INSERT INTO t(b) VALUES (?)"


def as_user(number: int) -> Settings:
    return commands.of_user(Settings.FOREIGN_KEYS, number)


@pytest.fixture
def client(harness: Any) -> int:
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE)")
    result = harness.apply(harness.log.open_session(b"nonce"))
    assert result == WriteSessionOpened(2)
    return int(result.session)


def rejection(result: Any) -> ErrorCode | None:
    return result.error_code if isinstance(result, Failed) else None


def test_write_with_another_tag_changes_nothing(harness: Any, client: int) -> None:
    own, other = 5 << TAG_SHIFT | 1, 6 << TAG_SHIFT | 1
    first = harness.sql(INSERT, ["x"], session=client, sequence=own)
    before = harness.machine.sessions.contents()
    for sequence in (other, 1, other):
        result = harness.sql(INSERT, ["y"], session=client, sequence=sequence, acknowledged=1)
        assert rejection(result) is ErrorCode.SESSION_UNKNOWN
        assert harness.machine.sessions.stored_result(client, sequence) is None
        assert harness.machine.sessions.contents() == before
        harness.reopen()
    assert harness.sql(INSERT, ["x"], session=client, sequence=own) == first
    harness.sql(INSERT, ["z"], session=client, sequence=own + 1, acknowledged=1)
    late = harness.sql(INSERT, ["y"], session=client, sequence=other)
    assert rejection(late) is ErrorCode.SESSION_UNKNOWN
    assert harness.rows("SELECT b FROM t") == [("x",), ("z",)]


def test_retry_is_applied_once_and_gets_original_result(harness: Any, client: int) -> None:
    first = harness.sql(INSERT, ["x"], session=client, sequence=1)
    again = harness.sql(INSERT, ["x"], session=client, sequence=1)
    harness.reopen()
    assert first == again == harness.sql(INSERT, ["x"], session=client, sequence=1) == Done(1, 1)
    assert harness.rows("SELECT count(*) FROM t") == [(1,)]


def test_retry_in_same_batch_is_applied_once(harness: Any, client: int) -> None:
    twice = [harness.log.sql(INSERT, ["x"], session=client, sequence=1) for _ in range(2)]
    assert harness.batch(*twice) == [Done(1, 1), Done(1, 1)]


def test_retry_of_failed_write_gets_original_error(harness: Any, client: int) -> None:
    harness.sql(INSERT, ["x"])
    failed = harness.sql(INSERT, ["x"], session=client, sequence=1)
    harness.sql("DELETE FROM t")
    assert harness.sql(INSERT, ["x"], session=client, sequence=1) == failed
    assert harness.rows("SELECT count(*) FROM t") == [(0,)]


def test_sequences_may_arrive_in_any_order(harness: Any, client: int) -> None:
    for sequence in (3, 1, 2, 3, 2, 1):
        harness.sql(INSERT, [sequence], session=client, sequence=sequence)
    assert harness.rows("SELECT b FROM t") == [(3,), (1,), (2,)]


def test_acknowledged_write_is_rejected_even_after_restart(harness: Any, client: int) -> None:
    for sequence in range(1, 6):
        harness.sql(INSERT, [sequence], session=client, sequence=sequence)
    harness.sql(INSERT, [6], session=client, sequence=6, acknowledged=4)
    for _ in range(2):
        result = harness.sql(INSERT, [4], session=client, sequence=4)
        assert rejection(result) is ErrorCode.SEQUENCE_ACKNOWLEDGED
        assert harness.sql(INSERT, [5], session=client, sequence=5) == Done(1, 5)
        harness.reopen()
    assert harness.rows("SELECT count(*) FROM t") == [(6,)]


@only_path("slow")
def test_rejects_write_in_unknown_session(harness: Any, client: int) -> None:
    result = harness.sql(INSERT, ["x"], session=99, sequence=1)
    assert rejection(result) is ErrorCode.SESSION_UNKNOWN
    assert harness.rows("SELECT count(*) FROM t") == [(0,)]


@only_path("slow")
def test_same_nonce_returns_same_session(harness: Any, client: int) -> None:
    assert harness.apply(harness.log.open_session(b"nonce")) == WriteSessionOpened(client)
    harness.reopen()
    assert harness.apply(harness.log.open_session(b"nonce")) == WriteSessionOpened(client)
    assert harness.apply(harness.log.open_session(b"other")) != WriteSessionOpened(client)


def expire(harness: Any, after_ms: int) -> None:
    harness.apply(harness.log.append(CommandKind.EXPIRE_SESSIONS, after_ms))


def test_sessions_expire_only_through_expiry_command(harness: Any, client: int) -> None:
    harness.log.clock_ms += 1_000_000
    assert harness.sql(INSERT, ["x"], session=client, sequence=1) == Done(1, 1)
    harness.reopen()
    expire(harness, 59_000)
    assert harness.sql(INSERT, ["x"], session=client, sequence=1) == Done(1, 1)
    expire(harness, 2_000)
    result = harness.sql(INSERT, ["x"], session=client, sequence=1)
    assert rejection(result) is ErrorCode.SESSION_UNKNOWN


def test_clock_jump_does_not_expire_sessions(harness: Any, client: int) -> None:
    harness.log.clock_ms += 10**12
    assert harness.sql("UPDATE t SET b = 1") == Done(0, 0)
    expire(harness, 59_000)
    assert harness.sql(INSERT, ["x"], session=client, sequence=1) == Done(1, 1)


def test_set_clock_moves_log_clock_backward(harness: Any, client: int) -> None:
    def seconds() -> int:
        result = harness.sql("INSERT INTO t(b) VALUES (random()) RETURNING unixepoch()")
        return int(result.rows[0][0])

    now = harness.log.clock_ms
    harness.log.clock_ms += 10**11
    ahead = seconds()
    harness.log.clock_ms = now
    assert seconds() == ahead == (now + 10**11) // 1000
    harness.apply(harness.log.append(CommandKind.SET_CLOCK, now))
    harness.reopen()
    assert abs(seconds() - now // 1000) <= 1


@only_path("slow")
def test_reopening_session_renews_it(harness: Any, client: int) -> None:
    for _ in range(3):
        expire(harness, 50_000)
        assert harness.apply(harness.log.open_session(b"nonce")) == WriteSessionOpened(client)
        harness.reopen()
    expire(harness, 50_000)
    assert harness.sql(INSERT, ["x"], session=client, sequence=1) == Done(1, 1)


@only_path("slow")
def test_retry_of_oversized_result_reports_it_discarded(harness: Any, client: int) -> None:
    long = "INSERT INTO t(b) VALUES (zeroblob(70000)) RETURNING b"
    assert isinstance(harness.sql(long, session=client, sequence=1), Done)
    for _ in range(2):
        result = harness.sql(long, session=client, sequence=1)
        assert rejection(result) is ErrorCode.RESULT_DISCARDED
        harness.reopen()
    assert harness.rows("SELECT count(*) FROM t") == [(1,)]


def test_limits_unacknowledged_writes(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "MAX_UNACKNOWLEDGED", 3)
    entries = [harness.log.sql(INSERT, [n], session=client, sequence=n) for n in range(1, 6)]
    results = harness.batch(*entries)
    assert [rejection(result) for result in results[3:]] == [ErrorCode.TOO_MANY_SESSIONS] * 2
    assert (
        rejection(harness.sql(INSERT, [6], session=client, sequence=6))
        == ErrorCode.TOO_MANY_SESSIONS
    )
    assert harness.rows("SELECT count(*) FROM t") == [(3,)]


@pytest.mark.parametrize("alone", [False, True], ids=["in a batch", "in a transaction"])
def test_client_at_limit_continues_after_acknowledging(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch, alone: bool
) -> None:
    monkeypatch.setattr("raftsql.engine.writes.sessions.MAX_UNACKNOWLEDGED", 3)
    harness.batch(*(harness.log.sql(INSERT, [n], session=client, sequence=n) for n in range(1, 5)))
    header = {"session": client, "acknowledged": 2}
    if alone:
        transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
        execute(transaction, "INSERT INTO t(b) VALUES (5)")
        result = harness.commit(transaction, sequence=5, **header)
    else:
        result = harness.sql(INSERT, [5], sequence=5, **header)
    assert isinstance(result, Done)
    assert harness.rows("SELECT count(*) FROM t") == [(4,)]
    again = [harness.sql(INSERT, [n], session=client, sequence=n) for n in (6, 7)]
    assert [isinstance(item, Done) for item in again] == [True, False]


def test_expired_sessions_make_room_at_session_limit(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 4)
    second = harness.apply(harness.log.open_session(b"second"))
    for session in (client, second.session):
        harness.sql(INSERT, [1], session=session, sequence=1)
    assert (
        rejection(harness.apply(harness.log.open_session(b"third"))) is ErrorCode.TOO_MANY_SESSIONS
    )
    expire(harness, 70_000)
    assert isinstance(harness.apply(harness.log.open_session(b"third")), WriteSessionOpened)


def test_session_limit_spares_sessions_that_are_about_to_write(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Clients that took each other's unused sessions would keep doing so until they timed out."""
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 2)
    refused = harness.apply(harness.log.open_session(b"second"))
    assert rejection(refused) is ErrorCode.TOO_MANY_SESSIONS
    assert isinstance(harness.sql(INSERT, [1], session=client, sequence=1), Done)


def open_key(harness: Any, number: int, user: int = 0) -> Any:
    nonce = sessions.user_nonce(sessions.KEY_PREFIX + number.to_bytes(20), user)
    return harness.apply(harness.log.open_session(nonce))


@only_path("slow")
@pytest.mark.parametrize("user", [0, 7])
def test_keys_leave_room_for_sessions_of_drivers(
    harness: Any, monkeypatch: pytest.MonkeyPatch, user: int
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 2)
    first = open_key(harness, 1, user)
    harness.reopen()
    assert "idempotency keys" in open_key(harness, 2, user).message
    assert open_key(harness, 1, user) == first
    opened = harness.apply(harness.log.open_session(sessions.user_nonce(b"driver", user)))
    assert isinstance(opened, WriteSessionOpened)


@only_path("slow")
def test_large_results_of_keys_affect_neither_new_keys_nor_drivers(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_results(monkeypatch, 10_000)
    long = "INSERT INTO t(b) VALUES (?) RETURNING zeroblob(1000)"
    for number in range(12):
        key = open_key(harness, number).session
        assert isinstance(harness.sql(long, [number], session=key, sequence=1), Done)
    assert rejection(harness.sql(long, [99], session=key, sequence=1)) is ErrorCode.RESULT_DISCARDED
    first, retry = (harness.sql(long, [99], session=client, sequence=1) for _ in range(2))
    assert isinstance(retry, Done)
    assert retry == first


@only_path("slow")
@pytest.mark.slow
def test_key_takes_less_than_a_kilobyte(harness: Any, client: int) -> None:
    count = 500
    for number in range(count):
        harness.sql(INSERT, [number], session=open_key(harness, number).session, sequence=1)
    tracemalloc.start()
    try:
        with harness.machine.authorizer.disabled():
            loaded = sessions.WriteSessions(harness.machine.connection)
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert loaded.keys.sessions == count
    assert used_bytes < 1_000 * count


def test_user_may_take_only_half_of_free_sessions(
    harness: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "MAX_SESSIONS", 8)
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE)")

    def opens(user: int) -> int:
        """Try to open and use ten sessions for `user`.

        Return the number of sessions that were opened.
        """
        opened = 0
        for number in range(10):
            nonce = sessions.user_nonce(b"%d" % number, user)
            result = harness.apply(harness.log.open_session(nonce))
            if isinstance(result, WriteSessionOpened):
                opened += 1
                harness.sql(INSERT, [f"{user} {number}"], session=result.session, sequence=1)
        return opened

    assert [opens(user) for user in (1, 2, 3)] == [4, 2, 1]


def add_users(harness: Any) -> None:
    """Add user 1 as an admin, and user 2 without any permissions."""
    for name, role in (("root", Role.ADMIN), ("eve", Role.NONE)):
        change = AddUser(name, b"", role)
        result = harness.apply(harness.log.append(CommandKind.ACCESS, change, settings=as_user(1)))
        assert isinstance(result, Done)


@only_path("slow")
def test_removing_user_closes_its_sessions(harness: Any) -> None:
    add_users(harness)
    admins, eves = (
        harness.apply(harness.log.open_session(sessions.user_nonce(b"n", user))).session
        for user in (1, 2)
    )
    harness.apply(harness.log.append(CommandKind.ACCESS, RemoveUser("eve"), settings=as_user(1)))
    assert (harness.machine.owner(admins), harness.machine.owner(eves)) == (1, None)


@only_path("slow")
def test_close_session_command_closes_session(harness: Any, client: int) -> None:
    harness.apply(harness.log.append(CommandKind.CLOSE_SESSION, client))
    assert (
        rejection(harness.sql(INSERT, [1], session=client, sequence=1)) is ErrorCode.SESSION_UNKNOWN
    )


def limit_results(patch: pytest.MonkeyPatch, max_bytes: int) -> None:
    """Set the limit on the total size of stored results."""
    patch.setattr(sessions, "MAX_RETAINED_BYTES", max_bytes)
    patch.setattr(sessions, "MAX_POOL_BYTES", 2 * max_bytes)


@only_path("slow")
def test_limits_size_of_stored_results(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As the stored results approach the size limit, results are discarded.

    Once the limit is reached, new writes are rejected.
    """
    limit_results(monkeypatch, 10_000)
    long = "INSERT INTO t(b) VALUES (?) RETURNING zeroblob(1000)"
    results = [harness.sql(long, [n], session=client, sequence=n) for n in range(1, 30)]
    done = [result for result in results if isinstance(result, Done)]
    assert 3 < len(done) < 29
    assert {rejection(result) for result in results[len(done) :]} == {ErrorCode.TOO_MANY_SESSIONS}
    again = [harness.sql(long, [n], session=client, sequence=n) for n in (1, len(done))]
    assert isinstance(again[0], Done)
    assert rejection(again[1]) is ErrorCode.RESULT_DISCARDED
    assert harness.machine.sessions.drivers.kept_bytes <= 10_000 + 2 * sessions.RECORD_BYTES
    resumed = harness.sql(long, [99], session=client, sequence=99, acknowledged=len(done))
    assert isinstance(resumed, Done)


def test_deletes_rows_of_acknowledged_results(harness: Any, client: int) -> None:
    for sequence in range(1, 200):
        harness.sql(
            INSERT, [sequence], session=client, sequence=sequence, acknowledged=sequence - 1
        )
    assert harness.rows("SELECT count(*) FROM sqlite_raftsql_position")[0][0] <= 2


def test_merges_rows_pinned_by_idle_sessions(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    waste = 50 * sessions.RECORD_BYTES
    monkeypatch.setattr(sessions, "MIN_GARBAGE_BYTES", waste)
    harness.machine.sessions._max_stored_bytes = waste
    idle = [harness.apply(harness.log.open_session(b"idle %d" % n)).session for n in range(8)]
    sequence = 0
    for number in idle:
        entries = [harness.log.sql(INSERT, [f"idle {number}"], session=number, sequence=1)]
        for _ in range(40):
            sequence += 1
            entries.append(
                harness.log.sql(
                    INSERT, [sequence], session=client, sequence=sequence, acknowledged=sequence - 1
                )
            )
        harness.batch(*entries)
    assert harness.rows("SELECT count(*) FROM sqlite_raftsql_position")[0][0] < 8
    harness.reopen()
    for number in idle:
        again = harness.sql(INSERT, [f"idle {number}"], session=number, sequence=1)
        assert isinstance(again, Done)
    assert harness.rows("SELECT count(*) FROM t") == [(8 * 41,)]


write = st.tuples(
    st.sampled_from([1, 2, 3]),
    st.integers(1, 12),
    st.integers(0, 12),
    st.sampled_from(["INSERT", "LONG", "OR ROLLBACK", "FAIL"]),
)


@pytest.mark.slow
@settings(max_examples=40, suppress_health_check=list(HealthCheck))
@given(writes=st.lists(write, max_size=40), cuts=st.sets(st.integers(1, 44)), again=st.booleans())
def test_session_state_does_not_depend_on_batching_or_restarts(
    tmp_path_factory: pytest.TempPathFactory, writes: list[Any], cuts: set[int], again: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        limit_results(patch, 6_000)
        compare_batches(tmp_path_factory.mktemp("batches"), writes, cuts, again)


def compare_batches(directory: Path, writes: list[Any], cuts: set[int], again: bool) -> None:
    log = Log()
    log.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
    for nonce in (b"x", b"y", b"z"):
        log.open_session(nonce)
    texts = {
        "INSERT": "INSERT INTO t(b) VALUES (?)",
        "LONG": "INSERT INTO t(b) VALUES (?) RETURNING zeroblob(500)",
        "OR ROLLBACK": "INSERT OR ROLLBACK INTO t(a, b) VALUES (1, ?)",
        "FAIL": "INSERT INTO nowhere VALUES (?)",
    }
    for number, sequence, acknowledged, kind in writes:
        log.sql(
            texts[kind],
            [sequence],
            session=number + 1,
            sequence=sequence,
            acknowledged=acknowledged,
        )
    whole = StateMachine.open(directory / "whole.db")
    results = whole.apply(log.entries)
    parts = StateMachine.open(directory / "parts.db")
    actual: list[bytes | None] = []
    edges = sorted({0, len(log.entries), *(cut for cut in cuts if cut < len(log.entries))})
    for start, stop in pairwise(edges):
        actual += parts.apply(log.entries[start:stop])
        if again:
            parts.close()
            parts = StateMachine.open(directory / "parts.db")
    assert actual == results
    assert dump(directory / "parts.db") == dump(directory / "whole.db")
    assert parts.sessions.contents() == whole.sessions.contents()
    assert parts.sessions.drivers.kept_bytes == whole.sessions.drivers.kept_bytes
    whole.close()
    parts.close()


def test_sessions_survive_copy_of_file(harness: Any, client: int, tmp_path: Path) -> None:
    harness.sql(INSERT, ["x"], session=client, sequence=1)
    harness.machine.statements.execute_internal("PRAGMA wal_checkpoint(TRUNCATE)")
    copy = tmp_path / "copy.db"
    copy.write_bytes(harness.path.read_bytes())
    other = StateMachine.open(copy)
    assert other.sessions.contents() == harness.machine.sessions.contents()
    entry = harness.log.sql(INSERT, ["x"], session=client, sequence=1)
    (result,) = other.apply([entry])
    assert result is not None
    assert decode_result(result) == Done(1, 1)
    assert other.applied.index == 4
    other.close()


@only_path("slow")
@pytest.mark.parametrize("limit", ["MAX_RETAINED_BYTES", "MAX_SESSION_BYTES"])
@pytest.mark.parametrize("length", [30, 500])
def test_retry_of_failed_write_gets_its_error_without_room_for_results(
    harness: Any, client: int, monkeypatch: pytest.MonkeyPatch, limit: str, length: int
) -> None:
    harness.sql(f"CREATE TABLE checked(a CONSTRAINT {'é' * length} CHECK (a))")
    monkeypatch.setattr(sessions, limit, 0)
    insert = "INSERT INTO checked VALUES (0)"
    first, retry = (harness.sql(insert, session=client, sequence=1) for _ in range(2))
    assert (retry.error_code, retry.code) == (ErrorCode.SQL, first.code)
    assert first.message.startswith(retry.message.removesuffix("…"))
    assert len(retry.message) <= sessions.SHORT_MESSAGE_BYTES
