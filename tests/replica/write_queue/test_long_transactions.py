"""What a transaction that holds the write lock for long does to sessions and to other writers."""

import pytest

from raftsql.replica.requests import CommandReply, Write
from raftsql.replica.session_expiry import EXPIRY_INTERVAL_MS, WriteSessionExpiry
from raftsql.sql.commands import CommandKind, encode
from raftsql_common.stored_types import ErrorCode
from tests.support.replica_harness import ReplicaHarness

INSERT = "INSERT INTO t (y) VALUES ('secret')"


def test_time_behind_the_write_lock_does_not_expire_sessions(single_node: ReplicaHarness) -> None:
    expiry = WriteSessionExpiry(single_node.replica)

    def pass_minutes(count: int) -> None:
        for _ in range(2 * count):
            client.transaction.touch()
            single_node.advance(EXPIRY_INTERVAL_MS // 2 + 1)
            expiry.check(single_node.now)
            single_node.settle()

    expiry.check(single_node.now)
    session, client = single_node.session(keep_ms=300_000), single_node.begin()
    client.execute(INSERT)
    pass_minutes(10)
    assert client.commit(session, 1).done
    pass_minutes(2)
    assert single_node.io.machine.owner(session) is not None
    pass_minutes(5)
    assert single_node.io.machine.owner(session) is None


@pytest.mark.parametrize("concurrent", [False, True])
def test_expired_session_leaves_transaction_open(
    single_node: ReplicaHarness, concurrent: bool
) -> None:
    session = single_node.session()
    single_node.replica.write(Write(CommandKind.EXPIRE_SESSIONS, encode(10**6), CommandReply()))
    single_node.settle()
    client = single_node.begin(concurrent=concurrent)
    client.execute(INSERT)
    assert client.commit(session, 1).failed.error_code is ErrorCode.SESSION_UNKNOWN
    assert client.commit().done
    assert single_node.rows("SELECT count(*) FROM t") == [[1]]


def test_lock_timeout_names_the_holder_without_its_sql(single_node: ReplicaHarness) -> None:
    single_node.begin().execute(INSERT)
    deadline_ms = single_node.now + 500
    write = single_node.write(INSERT, deadline_ms=deadline_ms)
    statement = single_node.begin().execute(INSERT, deadline_ms=deadline_ms)
    single_node.advance(500)
    for reply in write, statement:
        assert reply.error_code is ErrorCode.TIMEOUT
        assert "locked by a transaction, which has held the lock for 0.5 s" in reply.messages[0]
        assert "secret" not in reply.messages[0]
