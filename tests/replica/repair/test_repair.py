"""Tests of the decisions that `Repair` makes, without processes or files."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from raftsql.engine.errors import DatabaseCorrupted, Diverged, StateMachineStopped, is_repairable
from raftsql.raft.log import Log
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import Entry, EntryKind, Position
from raftsql.replica.repair.rules import (
    BACKOFF_MS,
    POLL_MS,
    Comparison,
    FetchSnapshot,
    Reopen,
    Repair,
    WaitAndRetry,
)
from raftsql.replica.repair_status import Health
from raftsql.replica.repair_status import RepairStatus as Status
from raftsql.sql.access import NO_USERS, AddUser, Role
from raftsql.sql.commands import CommandKind, encode, encode_command
from raftsql.storage.datadir import RepairRecord

BLOCKED = WaitAndRetry(POLL_MS)
STUCK, DAMAGED = Health.STUCK, Health.DAMAGED


class Subject:
    """The `Repair` of node 1, which has applied entry 9 and is applying entries 10 to 12."""

    def __init__(self, voters: int = 3, record: RepairRecord | None = None) -> None:
        self.record = record or RepairRecord()
        self.replica: Any = Mock(health=Health.HEALTHY)
        self.replica.suspend.side_effect = self._suspend
        node = self.node = self.replica.node
        node.id, node.applying_index, node.is_stuck = 1, 12, False
        node.membership = Membership({n: Member(f"n{n}", f"d{n}") for n in range(1, voters + 1)})
        node.log = Log(base=Position(9, 1))
        for _ in range(3):
            self.commit(CommandKind.EXPIRE_SESSIONS, 0)
        self.machine = self.replica.io.machine = SimpleNamespace(
            applied=Position(9, 1),
            last_processed=Position(9, 1),
            kept_index=0,
            access=NO_USERS,
            discarded=[],
        )
        self.repair = Repair(self.replica, self.record)

    def _suspend(self, _reason: str, health: Health) -> None:
        self.replica.health, self.node.is_stuck = health, health is not Health.REOPENING

    def commit(self, kind: CommandKind, body: object) -> None:
        log = self.node.log
        payload = encode_command(kind, encode(body), clock_ms=0, seed=0)
        log.append([Entry(1, log.last.index + 1, EntryKind.COMMAND, payload)])
        log.committed = log.last.index

    def fail(self, error: Exception) -> None:
        fault = self.repair.fault_of_error(error)
        assert fault is not None
        self.repair.begin(fault)

    def get_stuck(self) -> Subject:
        """Fail at entry 10, and fail again after reopening the database."""
        self.fail(Diverged("injected"))
        assert self.next_action() == Reopen()
        self.repair.finish(0, was_replaced=False)
        self.fail(Diverged("injected"))
        assert self.repair.status().health is STUCK
        return self

    def next_action(self, *statuses: Status, now_ms: int = 0) -> Any:
        assert self.repair.read_ahead()
        return self.repair.next_action(statuses, now_ms)


def test_fetches_from_majority_that_has_applied_the_entry() -> None:
    stuck = Subject().get_stuck()
    assert stuck.repair.polled() == [2, 3]
    assert stuck.repair.rejects_snapshots
    assert stuck.next_action(Status(2, 10, STUCK), Status(3, 12, unchecked=9)) == FetchSnapshot(
        [3, 2], 10
    )
    assert not stuck.repair.rejects_snapshots


@pytest.mark.parametrize(
    ("voters", "statuses"),
    [
        (3, [Status(3, 10)]),
        (3, [Status(2, 9, STUCK), Status(3, 10)]),
        (3, [Status(2, 12, unchecked=10), Status(3, 12)]),
        (3, [Status(2, 12, unchecked=5, is_copy=True), Status(3, 12)]),
        (3, [Status(2, 12, DAMAGED), Status(3, 12)]),
        (3, [Status(3, 10), Status(7, 10)]),
        (3, [Status(2, 9, STUCK, kept=9), Status(3, 12, kept=9)]),
        (5, [Status(2, 10), Status(3, 10)]),
        (2, [Status(2, 10)]),
        (1, []),
    ],
    ids=[
        "voter down", "both stuck", "copied", "unconfirmed", "damaged", "learner", "earlier choice",
        "two of five", "two nodes", "one node",
    ],
)  # fmt: skip
def test_keeps_data_without_majority(voters: int, statuses: list[Status]) -> None:
    stuck = Subject(voters).get_stuck()
    assert stuck.next_action(*statuses, now_ms=10**9) == BLOCKED
    assert stuck.repair.blocked_by
    assert stuck.repair.rejects_snapshots


def test_restarted_node_rejects_snapshots_until_it_has_applied_the_entry() -> None:
    restarted = Subject(record=Subject().get_stuck().record)
    restarted.node.commit.assert_called_once_with(12)
    assert restarted.repair.rejects_snapshots
    restarted.machine.last_processed = Position(
        12, 1
    )  # The last entries are chunks of a large write.
    assert not restarted.repair.rejects_snapshots


def test_chosen_node_continues_once_and_vouches_for_no_earlier_entry() -> None:
    stuck = Subject().get_stuck()
    stuck.commit(CommandKind.KEEP_DATA, 1)
    assert stuck.next_action(Status(2, 12), Status(3, 12)) == Reopen()
    assert (stuck.record.keep_until, stuck.repair.status().unchecked) == (13, 13)
    stuck.repair.finish(0, was_replaced=False)
    stuck.fail(failed(apsw.SQLITE_INTERNAL))
    assert stuck.next_action() == BLOCKED


def test_waits_for_the_data_of_the_last_choice() -> None:
    stuck = Subject().get_stuck()
    stuck.commit(CommandKind.KEEP_DATA, 1)
    stuck.commit(CommandKind.KEEP_DATA, 2)
    assert stuck.next_action(Status(2, 13, kept=13), Status(3, 12)) == BLOCKED
    assert stuck.next_action(Status(2, 14, kept=14), Status(3, 12)) == FetchSnapshot([2], 14)


@pytest.mark.parametrize(("committed", "may_campaign_if_stuck"), [(12, True), (13, False)])
def test_campaigns_only_if_chosen_node_does_not_know_the_choice(
    committed: int, may_campaign_if_stuck: bool
) -> None:
    stuck = Subject().get_stuck()
    stuck.node.allow_campaign.reset_mock()
    stuck.commit(CommandKind.KEEP_DATA, 2)
    assert stuck.next_action(Status(2, 5, STUCK, committed=committed)) == BLOCKED
    assert stuck.node.allow_campaign.called is may_campaign_if_stuck


def test_follows_choice_that_is_not_in_its_log() -> None:
    assert Subject().get_stuck().next_action(Status(2, 90, kept=80)) == FetchSnapshot([2], 10)


def test_knows_users_that_it_cannot_apply() -> None:
    stuck = Subject().get_stuck()
    stuck.commit(CommandKind.ACCESS, AddUser("ann", b"secret", Role.ADMIN))
    stuck.repair.read_ahead()
    assert list(stuck.repair.access.users) == ["ann"]
    stuck.machine.applied = Position(13, 1)
    assert stuck.repair.access is stuck.machine.access


def test_knows_those_users_after_a_restart_without_a_leader() -> None:
    stuck = Subject().get_stuck()
    stuck.commit(CommandKind.ACCESS, AddUser("ann", b"secret", Role.ADMIN))
    stuck.repair.read_ahead()
    log = stuck.node.log
    assert not stuck.repair.update_record()  # A crash could still leave another entry 13 on disk.
    log.stored = 13
    assert stuck.repair.update_record()
    assert not stuck.repair.update_record()

    log.committed = 9
    stuck.node.commit.side_effect = partial(setattr, log, "committed")
    assert list(Repair(stuck.replica, stuck.record).access.users) == ["ann"]


def test_pauses_between_consecutive_repairs() -> None:
    subject, majority = Subject().get_stuck(), (Status(2, 99), Status(3, 99))
    subject.repair.finish(0, was_replaced=True)
    subject.machine.applied = Position(11, 1)
    subject.get_stuck()
    assert isinstance(subject.next_action(*majority, now_ms=BACKOFF_MS - 1), WaitAndRetry)
    assert not subject.repair.blocked_by
    assert subject.next_action(*majority, now_ms=BACKOFF_MS) == FetchSnapshot([2, 3], 12)


def in_minority() -> Subject:
    subject = Subject(5)
    assert subject.repair.handle_report(Comparison(5, [1, 2, 3], [4])) is None
    fault = subject.repair.handle_report(Comparison(5, [2, 3, 4], [1]))
    assert fault is not None
    subject.repair.begin(fault)
    return subject


def test_minority_needs_a_snapshot_of_the_majority_with_all_its_writes() -> None:
    subject = in_minority()
    assert subject.next_action(Status(2, 8), Status(5, 12)) == BLOCKED
    assert subject.next_action(Status(2, 9), Status(5, 12)) == FetchSnapshot([2], 9)


def test_minority_serves_again_if_the_majority_cannot_replay_its_writes() -> None:
    assert in_minority().next_action(Status(2, 7, STUCK), Status(3, 7, STUCK)) == Reopen()


def test_ignores_report_about_data_that_was_replaced() -> None:
    repair = Subject(record=RepairRecord(copied=5)).repair
    assert repair.handle_report(Comparison(5, [2, 3], [1])) is None


def test_copy_is_confirmed_by_later_verification_that_agrees_with_it() -> None:
    assert not Subject().repair.status().is_copy
    copy = Subject(record=RepairRecord(copied=9))
    for report in Comparison(9, [1, 2, 3], []), Comparison(10, [2, 3], []):
        assert not copy.repair.confirm_copy(report)
        assert copy.repair.status().is_copy
    assert copy.repair.confirm_copy(Comparison(10, [1, 2, 3], []))
    assert not copy.repair.status().is_copy
    copy.record.copied = 10
    assert copy.repair.status().is_copy


def test_corrupted_page_is_repaired_from_any_healthy_node() -> None:
    error = DatabaseCorrupted(Path("database.db"), apsw.exception_for(apsw.SQLITE_IOERR_DATA))
    assert Subject(1).repair.fault_of_error(error) is None
    subject = Subject()
    subject.fail(error)
    assert subject.next_action(Status(2, 12, STUCK), Status(3, 8)) == BLOCKED
    assert subject.next_action(Status(2, 12, STUCK), Status(3, 9)) == FetchSnapshot([3], 9)


def test_failure_outside_an_entry_only_reopens_the_database() -> None:
    subject = Subject()
    subject.node.applying_index = 9
    for _ in range(2):
        subject.fail(failed(apsw.SQLITE_INTERNAL))
        assert subject.next_action() == Reopen()
        subject.repair.finish(0, was_replaced=False)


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
