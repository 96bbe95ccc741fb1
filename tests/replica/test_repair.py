"""Tests of the decisions that `Repair` makes, without processes or files."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from raftsql.engine.errors import BuildMismatch, Diverged, StateMachineStopped, is_repairable
from raftsql.engine.system_tables import OutvotedLeader
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import Position
from raftsql.replica.repair import (
    BACKOFF_MS,
    POLL_MS,
    ComputeChecksum,
    Fetch,
    Reopen,
    Repair,
    Report,
    Wait,
)
from raftsql.replica.repair import RepairStatus as Status

TERM = 4
MINE, LEADERS = b"mine", b""
OUTVOTED = OutvotedLeader(TERM, MINE)


def replica_at_entry_9(voters: int = 3, outvoted: OutvotedLeader | None = None) -> Any:
    """Return a stand-in for the replica of node 1."""
    replica = Mock(stopped=False)
    node = replica.node
    node.id, node.leader, node.term, node.applying_index = 1, 3, TERM, 12
    node.membership = Membership({n: Member(f"n{n}", f"d{n}") for n in range(1, voters + 1)})
    node.log.term.return_value = TERM
    replica.io.machine = SimpleNamespace(
        applied=Position(9, TERM),
        membership=b"",
        outvoted=outvoted or OutvotedLeader(),
        adopted_term=0,
    )
    return replica


def begin(repair: Repair, error: Exception) -> None:
    fault = repair.fault_of_error(error)
    assert fault is not None
    repair.begin(fault, 0)


def diverged(voters: int = 3, outvoted: OutvotedLeader | None = None) -> Repair:
    """Return the `Repair` of node 1 after the node has diverged at entry 10."""
    repair = Repair(replica_at_entry_9(voters, outvoted))
    begin(repair, Diverged("injected"))
    if outvoted is None:
        assert repair.status(10).vote is None
        assert repair.next_action([], 0) == ComputeChecksum()
        repair.checksum_computed(MINE)
    return repair


def test_fetches_from_majority_that_got_leaders_result() -> None:
    repair = diverged()
    assert repair.poll() == (10, [2, 3])
    assert repair.awaits_majority
    statuses = [Status(2, 10, LEADERS), Status(3, 12, LEADERS)]
    assert repair.next_action(statuses, 0) == Fetch([2, 3], 10)
    assert not repair.awaits_majority


@pytest.mark.parametrize("applied", [9, 14], ids=["stopped", "continued"])
def test_majority_outvotes_corrupt_leader(applied: int) -> None:
    repair = diverged()
    statuses = [Status(2, applied, MINE), Status(3, 12, LEADERS)]
    assert repair.next_action(statuses, 0) == Reopen(OUTVOTED)
    assert repair.take_reports() == [Report(3, 10, [1, 2])]


@pytest.mark.parametrize(
    ("voters", "statuses"),
    [
        (3, [Status(3, 10, LEADERS)]),
        (3, [Status(2, 9, None), Status(3, 10, LEADERS)]),
        (3, [Status(2, 9, b"other"), Status(3, 10, LEADERS)]),
        (3, [Status(3, 10, LEADERS), Status(7, 10, LEADERS)]),
        (5, [Status(2, 10, LEADERS), Status(3, 10, LEADERS)]),
    ],
    ids=["voter down", "voter behind", "all differ", "learner", "two of five"],
)
def test_keeps_data_without_majority(voters: int, statuses: list[Status]) -> None:
    repair = diverged(voters)
    assert repair.next_action(statuses, 10**9) == Wait(POLL_MS)
    assert repair.awaits_majority
    assert not repair.take_reports()


def test_waits_for_operator_if_committed_write_fails_on_majority() -> None:
    repair = diverged(outvoted=OUTVOTED)
    assert repair.next_action([Status(2, 9, MINE), Status(3, 12, LEADERS)], 0) == Wait(POLL_MS)
    assert repair.awaits_majority
    assert repair.take_reports() == [Report(3, 10, [1, 2])]
    assert repair.next_action([Status(2, 12, MINE), Status(3, 12, MINE)], 0) == Fetch([2, 3], 10)


def test_node_that_outvoted_leader_keeps_its_vote() -> None:
    repair = Repair(replica_at_entry_9(outvoted=OUTVOTED))
    assert (repair.status(9).vote, repair.status(10).vote) == (MINE, None)


def test_outvoted_leader_needs_all_its_writes_and_ends_its_term() -> None:
    replica = replica_at_entry_9()
    repair = Repair(replica)
    assert repair.fault_of_report(5, [1, 2]) is None
    fault = repair.fault_of_report(5, [2, 3])
    assert fault is not None
    repair.begin(fault, 0)
    assert repair.status(5).vote is None
    assert repair.next_action([], 0) == Fetch([2, 3], 9)
    replica.io.machine.outvoted = OUTVOTED
    repair.finish(0, was_replaced=True)
    replica.node.step_down.assert_called_once()
    assert repair.fault_of_report(5, [2, 3]) is None


def stopped_at_foreign_write(replica: Any) -> Repair:
    repair = Repair(replica)
    begin(repair, BuildMismatch("injected"))
    return repair


def test_majority_copies_foreign_write_instead_of_outvoting_leader() -> None:
    repair = stopped_at_foreign_write(replica_at_entry_9())
    statuses = [Status(2, 9, b"node 2"), Status(3, 12, LEADERS)]
    assert repair.next_action(statuses, 0) == Fetch([3], 10)


@pytest.mark.parametrize("third", [[], [Status(3, 9, None)]], ids=["down", "still replaying"])
def test_waits_for_voter_that_may_reproduce_foreign_write(third: list[Status]) -> None:
    repair = stopped_at_foreign_write(replica_at_entry_9())
    assert repair.next_action([Status(2, 9, b"node 2"), *third], 10**9) == Wait(POLL_MS)


def test_only_first_voter_adopts_write_that_no_voter_reproduces() -> None:
    replica = replica_at_entry_9()
    repair, third = stopped_at_foreign_write(replica), Status(3, 9, b"node 3")
    assert repair.next_action([Status(2, 9, b"node 2"), third], 0) == Reopen(adopted_term=TERM)
    replica.node.id = 2
    assert repair.next_action([Status(1, 9, b"node 1"), third], 0) == Wait(POLL_MS)


def test_waits_for_operator_if_adopted_write_fails() -> None:
    replica = replica_at_entry_9(voters=1)
    replica.io.machine.adopted_term = TERM
    assert stopped_at_foreign_write(replica).next_action([], 0) == Wait(POLL_MS)


def test_failed_entry_is_retried_before_fetching_snapshot() -> None:
    repair = Repair(replica_at_entry_9())
    begin(repair, failed(apsw.SQLITE_INTERNAL))
    assert repair.next_action([], 0) == Reopen()
    repair.finish(0, was_replaced=False)
    begin(repair, failed(apsw.SQLITE_INTERNAL))
    assert repair.next_action([], 0) == Wait(BACKOFF_MS)
    assert repair.next_action([], BACKOFF_MS) == Fetch([3, 2], 12)
    repair.wait_for("a snapshot")
    assert repair.next_action([], BACKOFF_MS + POLL_MS) == Reopen()


def failed(code: int) -> StateMachineStopped:
    error = apsw.Error("injected")
    error.result, error.extendedresult = code & 0xFF, code
    stopped = StateMachineStopped("the database failed")
    stopped.__cause__ = error
    return stopped


@pytest.mark.parametrize("code", [apsw.SQLITE_INTERNAL, apsw.SQLITE_CORRUPT, apsw.SQLITE_MISUSE])
def test_sqlite_logic_errors_are_repairable(code: int) -> None:
    assert is_repairable(failed(code))


@pytest.mark.parametrize(
    "code", [apsw.SQLITE_IOERR_DATA, apsw.SQLITE_IOERR_FSYNC, apsw.SQLITE_FULL, apsw.SQLITE_NOMEM]
)
def test_disk_and_memory_errors_are_not_repairable(code: int) -> None:
    assert not is_repairable(failed(code))


def test_divergence_is_repairable_but_assertion_failure_is_not() -> None:
    assert is_repairable(Diverged("3 rows here, 4 there"))
    assert not is_repairable(AssertionError("injected"))
