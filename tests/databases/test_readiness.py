"""The reason that /readyz gives, without a login, while a node waits for its databases."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest

from raftsql.api.status import DatabaseSummary
from raftsql.databases import supervisor as module
from raftsql.databases.catalog import CatalogEntry
from raftsql.databases.control import ChildReport
from raftsql.databases.supervisor import START_SECONDS, Child, Supervisor
from raftsql.raft.membership import Member, Membership
from raftsql.util.jobs import Jobs
from tests.support.server import parse_settings

VOTER = Member("a:1", "identity")

LEADERLESS = ChildReport(DatabaseSummary("orders", "1"))
COPYING = ChildReport(DatabaseSummary("orders", "1"), is_copying=True)
BEHIND = ChildReport(DatabaseSummary("orders", "1"), is_behind=True)
READY = ChildReport(DatabaseSummary("orders", "1", voters=[1], ready=True))


def reason(summary: DatabaseSummary, own: Member = VOTER) -> str:
    """Return why node 1 is still starting, if its only other database has this summary."""
    main = Mock(group=Mock(node_id=1, committed_membership=Membership({1: own})))
    supervisor = Supervisor(main, MagicMock(), lambda: True, Mock(), Jobs())
    child = Mock(entry=CatalogEntry("orders", "1", 1), report=ChildReport(summary))
    with patch.object(supervisor, "ready_children", lambda: [child]):
        return supervisor.unready_reason()


def test_reason_names_database_without_quoting_its_problem() -> None:
    text = reason(DatabaseSummary("orders", "1", "cannot replay 'confidential'"))
    assert "orders" in text
    assert "confidential" not in text


def test_failing_archive_does_not_delay_readiness() -> None:
    summary = DatabaseSummary("orders", "1", "archiving is failing", voters=[1], ready=True)
    assert not reason(summary)


def test_new_node_is_starting_until_it_votes_in_every_database() -> None:
    summary = DatabaseSummary("orders", "1", voters=[2, 3], ready=True)
    assert "vote" in reason(summary, Member("a:1", "identity", voter=False))
    assert "orders" in reason(summary)
    assert not reason(summary, Member("a:1", "identity", voter=False, promote=False))


async def check_waits(
    monkeypatch: pytest.MonkeyPatch, *steps: tuple[ChildReport, float, bool]
) -> None:
    """Send each report after so many seconds, and check whether the node waits for its database."""
    clock = Mock(monotonic=Mock(return_value=0.0))
    monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(Child, "_run", AsyncMock())
    main = Mock(group=Mock(node_id=1, committed_membership=Membership({1: VOTER})))
    supervisor = Supervisor(main, MagicMock(), lambda: True, Mock(), Jobs())
    child = Child(
        CatalogEntry("orders", "1", 1, is_ready=True), 1, parse_settings(), Mock(), None, 0, Jobs()
    )
    supervisor.children["1"] = child
    monkeypatch.setattr(supervisor, "refresh", Mock())

    async def reports(_: object) -> AsyncIterator[ChildReport]:
        for report, seconds_later, is_awaited in steps:
            clock.monotonic.return_value += seconds_later
            yield report
            assert ("orders" in supervisor.unready_reason()) == is_awaited

    await child._receive(Mock(receive=reports))


async def test_waits_for_a_copy_as_long_as_it_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    await check_waits(
        monkeypatch,
        (COPYING, 10 * START_SECONDS, True),
        (COPYING, 10 * START_SECONDS, True),
        (LEADERLESS, 1, True),
        (LEADERLESS, START_SECONDS, False),
        (COPYING, 1, True),
        (READY, 1, False),
    )


@pytest.mark.parametrize(
    "end", [(READY, 1, False), (LEADERLESS, START_SECONDS, False)], ids=["ready", "stopped"]
)
async def test_restarted_node_waits_while_a_database_catches_up(
    monkeypatch: pytest.MonkeyPatch, end: tuple[ChildReport, float, bool]
) -> None:
    replay = [(BEHIND, START_SECONDS / 2, True)] * 10
    await check_waits(monkeypatch, *replay, (LEADERLESS, 1, True), end, (BEHIND, 1, False))


async def test_database_that_has_caught_up_does_not_prolong_the_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    without_vote = ChildReport(DatabaseSummary("orders", "1", ready=True))
    await check_waits(
        monkeypatch,
        (without_vote, 1, True),
        (BEHIND, START_SECONDS / 2, True),
        (BEHIND, START_SECONDS / 2, False),
    )
