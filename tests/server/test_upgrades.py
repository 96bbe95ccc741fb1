"""Tests of when the leader raises the cluster version, and when it verifies the replicas."""

from __future__ import annotations

import pytest

from raftsql.replica.repair import RepairStatus
from raftsql.replica.transport import Release
from raftsql.server.upgrades import (
    IDLE_POLL_SECONDS,
    MIN_PAUSE_SECONDS,
    VerificationSchedule,
    next_version,
)

OLD, NEW = Release("1", "old build", 1), Release("2", "new build", 2)


@pytest.mark.parametrize(
    ("current", "releases", "expected"),
    [(1, [OLD, NEW, NEW], 1), (1, [NEW, NEW], 1), (1, [NEW, NEW, NEW], 2), (2, [OLD, NEW, NEW], 2)],
    ids=["mixed", "one down", "upgraded", "no downgrade"],
)
def test_version_of_three_members(current: int, releases: list[Release], expected: int) -> None:
    assert next_version(current, releases, 3) == expected


def test_verifies_with_growing_pauses_until_a_member_changes() -> None:
    schedule, releases = VerificationSchedule(), {1: OLD, 2: NEW}
    leader, follower = RepairStatus(1, 9, b""), RepairStatus(2, 9, b"")
    assert not schedule.is_due([leader, follower], releases, 0)
    statuses = [leader, follower._replace(has_unverified_writes=True)]
    for start, pause in ((0, MIN_PAUSE_SECONDS), (100, 2 * MIN_PAUSE_SECONDS)):
        schedule.finished(start)
        assert not schedule.is_due(statuses, releases, start + pause - 1)
        assert schedule.is_due(statuses, releases, start + pause)
    schedule.finished(200)
    assert schedule.is_due(statuses, {1: NEW, 2: NEW}, 200)


@pytest.mark.parametrize(
    ("releases", "has_unverified_writes", "expected"),
    [([OLD, OLD], False, False), ([OLD, OLD], True, True), ([OLD, NEW], False, True)],
)
def test_polls_frequently_only_during_an_upgrade(
    releases: list[Release], has_unverified_writes: bool, expected: bool
) -> None:
    schedule = VerificationSchedule()
    status = RepairStatus(1, 9, b"", has_unverified_writes=has_unverified_writes)
    for now in (0, IDLE_POLL_SECONDS - 1):
        assert schedule.should_poll(releases, now)
        schedule.is_due([status], {}, now)
    assert schedule.should_poll(releases, IDLE_POLL_SECONDS + 1) == expected
    assert schedule.should_poll(releases, 2 * IDLE_POLL_SECONDS)


def test_polls_frequently_after_a_member_stops() -> None:
    schedule = VerificationSchedule()
    assert schedule.should_poll([OLD, OLD], 0)
    schedule.is_due([], {}, IDLE_POLL_SECONDS)
    assert not schedule.should_poll([OLD, OLD], IDLE_POLL_SECONDS + 1)
    assert schedule.should_poll([OLD], IDLE_POLL_SECONDS + 2)
