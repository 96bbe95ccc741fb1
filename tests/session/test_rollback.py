"""A rollback is confirmed once the commits that the transaction has seen are decided."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftsql_common.frames import Begin, Commit, Result, Rollback
from raftsql_common.stored_types import ErrorCode
from tests.session.stream_harness import StreamHarness, decode_response
from tests.support.replica_harness import ReplicaHarness
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS

INCREMENT = "UPDATE t SET y = y + 1 WHERE x = 1 RETURNING y"
READ = "SELECT y FROM t WHERE x = 1"


@pytest.fixture
def client(tmp_path: Path) -> Iterator[StreamHarness]:
    """Return a client of a leader whose followers acknowledge only in `settle`."""
    leader = ReplicaHarness(tmp_path, 3).lead()
    leader.wrote("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
    leader.wrote("INSERT INTO t VALUES (1, 0)")
    for sql in [INCREMENT, READ] * 2:  # Only a statement with a plan may overlap a commit.
        transaction = leader.begin(immediate=True)
        transaction.execute(sql)
        transaction.rollback()
    yield StreamHarness(leader)
    leader.io.close()


def send(client: StreamHarness, frame: Any) -> list[Any]:
    """Return the responses that need no acknowledgment from a follower."""
    client.stream.receive([frame])
    client.stage.pump()
    return client.received()


def propose_increment(leader: ReplicaHarness) -> int:
    """Return the index of a commit that waits for the followers."""
    writer = leader.begin()
    assert writer.execute(INCREMENT).done
    assert writer.commit().response_count == 0
    return leader.node.log.last.index


def see_pending_commit(client: StreamHarness) -> int:
    """Let transaction 1 read a commit that waits for the followers, and return its index."""
    index = propose_increment(client.stage)
    (response,) = send(client, client.run(READ, transaction=1, begin=Begin.IMMEDIATE))
    assert decode_response(response).rows == [[1]]  # type: ignore[union-attr]
    return index


def assert_confirmed(responses: list[Any], index: int) -> None:
    assert [(type(response), response.index) for response in responses] == [(Result, index)]


@pytest.mark.parametrize("has_next_holder", [False, True])
@pytest.mark.parametrize(
    "rollback",
    [lambda _: Rollback(9, 1), lambda client: client.run("ROLLBACK", transaction=1)],
    ids=["frame", "text"],
)
def test_rollback_frees_lock_but_waits_for_seen_commit(
    client: StreamHarness, rollback: Callable[[StreamHarness], Any], has_next_holder: bool
) -> None:
    """The next holder makes the leader defer applying the commit."""
    leader, index = client.stage, see_pending_commit(client)
    assert send(client, rollback(client)) == []
    assert leader.replica.lock.holder is None
    if has_next_holder:
        assert leader.begin().execute(INCREMENT).done.rows == [[2]]
    leader.settle()
    assert (leader.node.log.applied < index) == has_next_holder
    assert_confirmed(client.received(), index)
    assert client.execute(READ) == [[1]]
    assert client.received() == []


def test_rollback_does_not_wait_for_later_commit(client: StreamHarness) -> None:
    leader, index = client.stage, see_pending_commit(client)
    leader.replica.scheduler.revoke_lock_holder("an operator has unlocked it")
    leader.settle()
    propose_increment(leader)
    assert_confirmed(send(client, Rollback(9, 1)), index)


@pytest.mark.parametrize("commits", [False, True])
def test_rollback_waits_although_leader_has_ended_transaction(
    client: StreamHarness, commits: bool
) -> None:
    leader, index = client.stage, see_pending_commit(client)
    leader.replica.scheduler.revoke_lock_holder("an operator has unlocked it")
    if commits:
        (response,) = send(client, Commit(8, 1))
        assert response.error_code == ErrorCode.TRANSACTION_ABORTED
    assert send(client, Rollback(9, 1)) == []
    leader.settle()
    assert_confirmed(client.received(), index)


@only_path("inline")
def test_rollback_of_concurrent_transaction_waits(client: StreamHarness) -> None:
    index = propose_increment(client.stage)
    (response,) = send(client, client.run(INCREMENT, transaction=1, begin=Begin.CONCURRENT))
    assert decode_response(response).rows == [[2]]  # type: ignore[union-attr]
    assert send(client, Rollback(9, 1)) == []
    client.stage.settle()
    assert_confirmed(client.received(), index)


def test_rollback_is_confirmed_when_leadership_is_lost(client: StreamHarness) -> None:
    """The index must not name the lost entry, or a `session` read would wait for it."""
    index = see_pending_commit(client)
    assert send(client, Rollback(9, 1)) == []
    client.stage.lose_leadership()
    assert_confirmed(client.received(), index - 1)


def test_transaction_without_lock_waits_for_nothing(client: StreamHarness) -> None:
    assert client.execute(READ, transaction=1, begin=Begin.DEFERRED) == [[0]]
    propose_increment(client.stage)
    assert_confirmed(send(client, Rollback(9, 1)), 0)
