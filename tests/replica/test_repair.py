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
        has_unverified_writes=False,
        verified_index=0,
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
    assert repair.take_reports() == [Report(10, [1, 2], [3])]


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
    assert repair.take_reports() == [Report(10, [1, 2], [3])]
    assert repair.next_action([Status(2, 12, MINE), Status(3, 12, MINE)], 0) == Fetch([2, 3], 10)


def test_node_that_outvoted_leader_keeps_its_vote() -> None:
    repair = Repair(replica_at_entry_9(outvoted=OUTVOTED))
    assert (repair.status(9).vote, repair.status(10).vote) == (MINE, None)


def test_outvoted_leader_needs_all_its_writes_and_ends_its_term() -> None:
    replica = replica_at_entry_9()
    repair = Repair(replica)
    assert repair.handle_report(Report(5, [1, 2], [3])) is None
    fault = repair.handle_report(Report(5, [2, 3], [1]))
    assert fault is not None
    repair.begin(fault, 0)
    assert repair.status(5).vote is None
    assert repair.next_action([], 0) == Fetch([2, 3], 9)
    replica.io.machine.outvoted = OUTVOTED
    repair.finish(0, was_replaced=True)
    replica.node.step_down.assert_called_once()
    assert repair.handle_report(Report(5, [2, 3], [1])) is None


def stopped_at_other_build() -> Repair:
    repair = Repair(replica_at_entry_9())
    begin(repair, BuildMismatch("injected"))
    assert repair.next_action([], 0) == ComputeChecksum()
    repair.checksum_computed(MINE)
    return repair


def test_majority_of_another_build_does_not_outvote_leader() -> None:
    repair = stopped_at_other_build()
    assert repair.next_action([Status(2, 9, MINE), Status(3, 12, LEADERS)], 0) == Wait(POLL_MS)
    assert repair.awaits_majority
    assert not repair.take_reports()


@pytest.mark.parametrize("cause", ["other build", "unverified voter", "unverified self"])
def test_waits_for_equal_checksums_if_builds_differ(cause: str) -> None:
    repair = stopped_at_other_build() if cause == "other build" else diverged()
    repair._replica.io.machine.has_unverified_writes = cause == "unverified self"  # type: ignore[misc]
    statuses = [Status(2, 10, LEADERS, cause == "unverified voter"), Status(3, 12, LEADERS)]
    repair.handle_report(Report(9, [2, 3], []))  # This comparison precedes the entry.
    assert repair.next_action(statuses, 0) == Wait(POLL_MS)
    assert repair.awaits_majority
    assert repair.handle_report(Report(12, [2, 3], [])) is None
    assert repair.next_action(statuses, 0) == Fetch([2, 3], 10)
    assert not repair.awaits_majority


def test_writes_are_verified_only_if_all_members_are_equal() -> None:
    replica = replica_at_entry_9()
    repair = Repair(replica)
    assert repair.handle_report(Report(7, [1, 2], [])) is None
    assert repair.handle_report(Report(8, [2, 3], [])) is None  # This node was not compared.
    assert replica.io.machine.verified_index == 0
    assert repair.handle_report(Report(9, [1, 2, 3], [])) is None
    assert (replica.io.machine.verified_index, repair.differed_at) == (9, 0)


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
