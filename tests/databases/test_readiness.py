"""The reason that /readyz gives, without a login, while a node waits for its databases."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock, patch

from raftsql.api.status import DatabaseSummary
from raftsql.databases.catalog import Entry
from raftsql.databases.control import Report
from raftsql.databases.supervisor import Supervisor
from raftsql.raft.membership import Member, Membership

VOTER = Member("a:1", "identity")


def reason(summary: DatabaseSummary, own: Member = VOTER) -> str:
    """Return why node 1 is still starting, if its only other database has this summary."""
    main = Mock(group=Mock(node_id=1, committed_membership=Membership({1: own})))
    supervisor = Supervisor(main, MagicMock(), lambda: True, Mock())
    child = Mock(entry=Entry("orders", "1", 1), report=Report(summary))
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
