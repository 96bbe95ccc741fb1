"""A new leader's reservation of the write lock, and the order in which it honors claims."""

from __future__ import annotations

import pytest

from raftsql.raft.messages import TimeoutNow, VoteResponse
from raftsql.replica.write_queue.claims import RESERVATION_MS, is_superseded
from raftsql.replica.write_queue.transactions import Mode
from raftsql.sql.commands import ErrorCode, Settings
from raftsql_common.frames import Claim
from tests.support.replica_harness import Client, RecordingReply, ReplicaHarness, noop


def take_over(leader: ReplicaHarness, *, drained: bool = False) -> Claim:
    """Let the node succeed another leader, and return the claim of that leader's lock holder."""
    node = leader.node
    leader.lose_leadership()
    leader.replicate(noop(node.log.last.index + 1, node.term))
    claim = Claim(node.term, node.log.last.index)
    leader.receive(TimeoutNow(node.term, drained), 3)
    leader.receive(VoteResponse(node.term, granted=True, pre=False))
    leader.settle()
    return claim


def resume(leader: ReplicaHarness, claim: Claim) -> tuple[Client, RecordingReply]:
    scheduler = leader.replica.scheduler
    client = Client(
        leader, scheduler.begin(Settings.FOREIGN_KEYS, mode=Mode.IMMEDIATE, previous_claim=claim)
    )
    return client, client.execute()


@pytest.mark.parametrize("drained", [False, True])
def test_reservation_delays_only_writes_after_unclean_change(
    leader: ReplicaHarness, drained: bool
) -> None:
    take_over(leader, drained=drained)
    write = leader.write("INSERT INTO t (y) VALUES (1)")
    read = leader.read("SELECT 1")
    leader.settle()
    assert read.rows == [[1]]
    assert write.response_count == drained
    leader.advance(RESERVATION_MS)
    leader.settle()
    assert write.done


def test_claims_go_first_in_their_original_order(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    ordinary = leader.begin(immediate=True)
    ordinary.execute()
    leader.write("INSERT INTO t (y) VALUES ('batch')")
    second, _ = resume(leader, Claim(claim.term, claim.index + 1))
    first, _ = resume(leader, claim)
    leader.advance(RESERVATION_MS)
    for name, client in (("first", first), ("second", second), ("ordinary", ordinary)):
        assert client.state == "idle"
        client.execute(f"INSERT INTO t (y) VALUES ('{name}')")
        client.commit()
        leader.settle()
    assert leader.rows("SELECT y FROM t") == [["first"], ["second"], ["batch"], ["ordinary"]]


def test_honors_only_one_of_two_equal_claims(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    first, _ = resume(leader, claim)
    _, reply = resume(leader, claim)
    leader.advance(RESERVATION_MS)
    first.rollback()
    assert reply.error_code is ErrorCode.TRANSACTION_ABORTED


def test_late_claim_is_honored_after_commands_that_write_nothing(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    leader.advance(RESERVATION_MS)
    leader.session()
    assert resume(leader, claim)[1].done


def test_compacted_entries_may_have_been_writes(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    node = leader.node
    assert not is_superseded(node.log, claim)
    node.compact(node.log.applied)
    assert is_superseded(node.log, claim)
