"""The reason that /readyz gives, without a login, while a node waits for its databases."""

from __future__ import annotations

from unittest.mock import MagicMock, Mock

import pytest

from raftsql.api.status import DatabaseSummary
from raftsql.databases.catalog import Entry
from raftsql.databases.control import Report
from raftsql.databases.supervisor import Supervisor


def test_reason_names_database_without_quoting_its_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    summary = DatabaseSummary("orders", "1", "cannot replay 'confidential'")
    child = Mock(entry=Entry("orders", "1", 1), report=Report(summary))
    supervisor = Supervisor(Mock(), MagicMock(), lambda: True, Mock())
    monkeypatch.setattr(supervisor, "ready_children", lambda: [child])
    assert "orders" in supervisor.starting()
    assert "confidential" not in supervisor.starting()


def test_failing_archive_does_not_delay_readiness(monkeypatch: pytest.MonkeyPatch) -> None:
    summary = DatabaseSummary("orders", "1", "archiving is failing", ready=True)
    child = Mock(entry=Entry("orders", "1", 1), report=Report(summary))
    supervisor = Supervisor(Mock(), MagicMock(), lambda: True, Mock())
    monkeypatch.setattr(supervisor, "ready_children", lambda: [child])
    assert not supervisor.starting()
