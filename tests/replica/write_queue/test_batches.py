"""Autocommit writes execute on the leader before they are proposed, one batch at a time."""

import pytest

from raftsql.raft.membership import UpdateMember
from raftsql.raft.messages import Append, AppendAccepted, VoteResponse
from raftsql.replica.requests import Write
from raftsql.replica.write_queue import batches
from raftsql.sql.commands import CommandKind, OpenSessionBody, encode
from raftsql_common.stored_types import Done, ErrorCode
from tests.support.replica_harness import RecordingReply, ReplicaHarness, command, noop
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS

INSERT = "INSERT INTO t (y) VALUES (?)"


def appended(harness: ReplicaHarness) -> list[int]:
    """Return the number of entries in each append to a follower."""
    messages = [e.message for e in harness.io.sent if e.target == 2]
    return [len(m.entries) for m in messages if isinstance(m, Append)]


def test_writes_that_arrive_during_a_batch_form_the_next_one(leader: ReplicaHarness) -> None:
    reply = []
    for number in range(4):
        reply.append(leader.write(INSERT, number))
        leader.pump()
    assert appended(leader) == [1]
    assert leader.rows("SELECT y FROM t") == []
    leader.acknowledge()
    assert appended(leader) == [3]
    assert [item.response_count for item in reply] == [1, 0, 0, 0]
    leader.settle()
    assert [item.done for item in reply] == [Done(1, rowid) for rowid in range(1, 5)]


def test_batch_that_ends_early_preserves_write_order(leader: ReplicaHarness) -> None:
    leader.write(INSERT, 1)
    leader.write("CREATE TABLE u (a)")
    session = RecordingReply()
    leader.replica.write(Write(CommandKind.OPEN_SESSION, encode(OpenSessionBody(b"n", 1)), session))
    later = [leader.write(INSERT, number) for number in (2, 3)]
    leader.pump()
    assert appended(leader) == [3]
    leader.settle()
    assert [item.done.last_insert_rowid for item in later] == [2, 3]
    assert session.response_count == 1


def test_batch_size_is_limited(leader: ReplicaHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "MAX_BATCH_ENTRIES", 10)
    reply = [leader.write(INSERT, number) for number in range(25)]
    leader.pump()
    assert appended(leader) == [10]
    leader.settle()
    assert [item.done.changes for item in reply] == [1] * 25


def test_partly_committed_batch_is_not_applied(leader: ReplicaHarness) -> None:
    reply = [leader.write(INSERT, number) for number in range(2)]
    leader.pump()
    last = leader.node.log.last.index
    leader.receive(AppendAccepted(leader.node.term, match=last - 1, read_sequence=0))
    assert leader.node.log.committed == last - 1
    assert leader.io.machine.in_transaction
    leader.settle()
    assert [item.done.changes for item in reply] == [1, 1]


def test_failure_is_reported_only_after_it_is_committed(leader: ReplicaHarness) -> None:
    reply = leader.write("INSERT INTO t (x) VALUES (1), (1)")
    leader.pump()
    assert reply.response_count == 0
    leader.settle()
    assert reply.failed


@only_path("inline")
def test_only_inline_writes_execute_in_the_event_loop(leader: ReplicaHarness) -> None:
    update = "UPDATE t SET y = zeroblob(?)"
    for sql in (INSERT, update) * 2:
        leader.wrote(sql, 1)
    for sql, is_inline in ((INSERT, True), (update, False)):
        leader.write(sql, 2)
        leader.replica.advance()
        assert leader.io.has_jobs is not is_inline
        leader.settle()


@only_path("slow")
def test_read_does_not_wait_for_long_write_or_membership_change_behind_it(
    leader: ReplicaHarness,
) -> None:
    leader.io.database_paused = True
    writing, changed = leader.write(INSERT, 1), list[object]()
    leader.pump()
    leader.replica.change(UpdateMember(1, "moved:1"), changed.append)
    read = leader.read("SELECT count(*) FROM t")
    leader.settle()
    assert read.rows == [[0]]
    leader.io.database_paused = False
    leader.settle()
    assert (writing.done.changes, changed) == (1, [None])


@only_path("slow")
def test_batch_of_abandoned_writes_leaves_no_transaction_open(leader: ReplicaHarness) -> None:
    reply = leader.write(INSERT, 1, cancelled=True)
    leader.settle()
    assert reply.error_code is ErrorCode.CANCELLED
    assert not leader.io.machine.in_transaction


@only_path("slow")
def test_write_that_times_out_while_executing_is_not_logged(leader: ReplicaHarness) -> None:
    last = leader.node.log.last
    leader.io.database_paused = True
    reply = leader.write(INSERT, 1, deadline_ms=leader.now + 10)
    leader.pump()
    leader.io.now += 10
    leader.io.finish_jobs()
    assert reply.error_code is ErrorCode.TIMEOUT
    assert leader.node.log.last == last


@pytest.mark.parametrize("has_executed", [False, True])
@only_path("slow")
def test_leadership_lost_before_proposal_rejects_the_batch(
    leader: ReplicaHarness, has_executed: bool
) -> None:
    leader.io.database_paused = True
    reply = leader.write(INSERT, 1)
    leader.pump()
    if has_executed:  # The Raft core rejects the proposal.
        leader.node.transfer_leadership(2)
        leader.io.finish_jobs()
    leader.lose_leadership()
    leader.io.finish_jobs()
    assert reply.error_code is ErrorCode.NOT_LEADER
    assert not leader.io.machine.in_transaction
    assert not leader.io.machine.uncommitted.executed


@pytest.mark.parametrize(
    ("is_transfer", "expected"), [(False, ErrorCode.OUTCOME_UNKNOWN), (True, ErrorCode.NOT_LEADER)]
)
@only_path("slow")
def test_executing_write_is_suspected_of_causing_an_election(
    leader: ReplicaHarness, is_transfer: bool, expected: ErrorCode
) -> None:
    session = leader.session()
    leader.io.database_paused = True
    executing = leader.write(INSERT, 1, session=session, sequence=1)
    leader.pump()
    queued = leader.write(INSERT, 2, session=session, sequence=2)
    if is_transfer:
        leader.node.transfer_leadership(2)
    leader.lose_leadership()
    leader.io.finish_jobs()
    assert (executing.error_code, queued.error_code) == (expected, ErrorCode.NOT_LEADER)
    assert not leader.io.machine.in_transaction


@pytest.mark.parametrize("is_committed", [False, True])
def test_leadership_lost_after_proposal_follows_the_log(
    leader: ReplicaHarness, is_committed: bool
) -> None:
    reply = leader.write(INSERT, "ours", session=leader.session(), sequence=1)
    leader.pump()
    index = leader.node.log.last.index
    leader.lose_leadership()
    assert reply.error_code is ErrorCode.OUTCOME_UNKNOWN
    assert not leader.io.machine.in_transaction
    term = leader.node.term
    theirs = command(index, term, "INSERT INTO t (y) VALUES ('theirs')")
    leader.replicate(noop(index + 1, term) if is_committed else theirs)
    assert leader.rows("SELECT y FROM t") == [["ours" if is_committed else "theirs"]]


def test_new_leader_applies_its_whole_log_before_it_executes(leader: ReplicaHarness) -> None:
    leader.write(INSERT, "old term")
    leader.pump()
    leader.node.drained_term = leader.node.term  # A reservation would delay the write too.
    leader.lose_leadership()
    leader.io.sent.clear()
    while not leader.io.sent:
        leader.advance(50)
    leader.receive(VoteResponse(leader.node.term + 1, granted=True, pre=True))
    leader.receive(VoteResponse(leader.node.term, granted=True, pre=False))
    reply = leader.write(INSERT, "new term")
    leader.settle()
    assert reply.done == Done(1, 2)
