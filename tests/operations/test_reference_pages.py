"""Checks the status fields, settings and metrics that the operations pages name.

tests/docs/test_pages.py runs the pages' commands.
"""

import re
from pathlib import Path

from raftsql.api.status import DatabaseSummary, NodeStatus
from raftsql.raft.flow_control import DelayReason
from raftsql.replica.database import MemberStatus, WriteLockHolder
from raftsql.server.metrics import METRICS, table
from raftsql.server.settings import SETTINGS
from tests.docs.markdown import ROOT
from tests.operations.page import PAGES
from tests.support.archive import archive_flags
from tests.support.server import running, wait_until_leader

REFERENCE = ROOT / "docs" / "reference"


def documented_fields(heading: str) -> set[str]:
    """Return the fields that the status reference lists under headings that match a regex."""
    page = (REFERENCE / "status.md").read_text()
    sections = re.findall(rf"^{heading}\n(.*?)(?=^#|\Z)", page, re.MULTILINE | re.DOTALL)
    first_cells = re.findall(r"^\| (`[^|]+)", "".join(sections), re.MULTILINE)
    return set(re.findall(r"`(\w+)`", "".join(first_cells)))


def test_reference_lists_every_status_field() -> None:
    assert documented_fields(r"## \w+") == set(NodeStatus.__struct_fields__)
    assert documented_fields("### Members") == set(MemberStatus.__struct_fields__)
    assert documented_fields("### Databases") == set(DatabaseSummary.__struct_fields__)
    assert documented_fields("### Write lock holder") == set(WriteLockHolder.__struct_fields__)


async def test_reference_lists_every_archive_field(tmp_path: Path) -> None:
    async with running(tmp_path, *archive_flags(tmp_path)) as server:
        await wait_until_leader(server)
        assert server.archiver is not None
        assert documented_fields("### Archive") == set(server.archiver.status())


def test_metrics_reference_is_up_to_date() -> None:
    assert table() in (REFERENCE / "metrics.md").read_text(), "run `make generate`"


def test_operations_pages_name_only_existing_settings_metrics_and_fields() -> None:
    text = "\n".join(page.read_text() for page in PAGES.rglob("*.md"))
    names = set(re.findall(r"`([a-z]+(?:_[a-z]+)+)`", text))
    known = {setting.name for setting in SETTINGS}
    known |= {f"raftsql_{metric.name}" for metric in METRICS}
    known |= {*NodeStatus.__struct_fields__, *DelayReason}
    known |= {"run_transaction", "journal_size_limit", "rule_files"}  # Python, SQLite, Prometheus.
    known |= {"raftsql_settings", "raftsql_listen", "raftsql_monitoring_listen"}  # The playbook.
    assert len(names) > 20
    assert names - known == set()
