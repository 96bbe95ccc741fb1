"""Which members `raftsql status` waits for."""

from argparse import Namespace
from typing import Any

import pytest

from raftsql.cli.cluster import COMMANDS
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient, StatusResult
from tests.cli.test_health import three_nodes


class Admin(AdminClient):
    """A client of node 2, in a cluster in which one node misses the first request's timeout."""

    def __init__(self, late: str) -> None:
        super().__init__(parse("raftsql://h2:1"))
        self.states = {f"h{n}:1": s | {"address": f"h{n}:1"} for n, s in three_nodes().items()}
        self.late = late
        self.awaited: list[str] = []

    def status(self, node: str, member: str = "", **_: Any) -> StatusResult:
        if member == self.late:
            return StatusResult(member, timed_out=True)
        return StatusResult(member or node, self.states[member or node])

    def node_status(self, at: str = "", *, member: str = "", **_: Any) -> Any:
        self.awaited.append(member)
        return self.states[member or "h2:1"]

    def summary(self) -> str:
        _, command = COMMANDS["status"]
        return command(self, Namespace(activity=False, json=False))[1]


@pytest.mark.parametrize("late", ["h1:1", "h3:1"], ids=["leader", "follower"])
def test_reports_problem_of_slow_member(late: str) -> None:
    admin = Admin(late)
    admin.states[late]["problems"] = ["its link is slow"]
    summary = admin.summary()
    assert summary.startswith("degraded")
    assert "its link is slow" in summary


def test_does_not_wait_for_silent_member() -> None:
    admin = Admin("h3:1")
    admin.states["h1:1"]["members"][2]["last_contact_ms"] = 4000
    assert admin.summary().startswith("degraded")
    assert "h3:1" not in admin.awaited
