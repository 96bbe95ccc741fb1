"""The log clock, which timestamps writes, ignores a single node's skewed wall clock.

An operator can reset the log clock if it runs ahead.
"""

import sys
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.admin_cluster import AdminCluster
from tests.support.incidents import WRONG_CLOCK

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(150)]

TEN_YEARS = 10 * 365 * 86_400


class SkewedCluster(AdminCluster):
    """Nodes whose wall clocks can be set."""

    program = (sys.executable, "-m", "tests.operations.skewed_node")

    def set_clock(self, number: int, seconds: int) -> None:
        self.node(number).expect_errors(WRONG_CLOCK)
        self.data(number).with_suffix(".skew").write_text(str(seconds))


def years_ahead(connection: Any) -> float:
    """Return the number of years by which the log clock is ahead of the real time."""
    connection.execute("INSERT INTO t(x) VALUES (?)", [0])
    sql = "SELECT (unixepoch(at) - ?) / 31536000.0 FROM t ORDER BY rowid DESC LIMIT 1"

    row = connection.execute(sql, [int(time.time())]).fetchone()
    return round(row[0], 2)


def test_leader_clock_jump_does_not_affect_timestamps(tmp_path: Path) -> None:
    with SkewedCluster(tmp_path / "nodes", 3) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE t(x, at DEFAULT CURRENT_TIMESTAMP)")
        leader = nodes.leader()
        nodes.set_clock(leader, TEN_YEARS)
        assert years_ahead(connection) == 0
        nodes.wait_until(lambda: "by +315360000 s" in nodes.log(leader), "the warning")
        # A node that starts with a skewed clock and soon becomes the leader is corrected too.
        nodes.set_clock(leader, 0)
        other = nodes.follower()
        nodes.set_clock(other, TEN_YEARS)
        nodes.stop(other)
        nodes.start(other)
        nodes.wait_until_caught_up(other)
        assert nodes.run("transfer", str(other)).code == 0
        nodes.wait_until(lambda: nodes.leader() == other, "the node with the wrong clock to lead")
        assert years_ahead(connection) == 0


def test_operator_can_reset_log_clock(tmp_path: Path) -> None:
    with SkewedCluster(tmp_path / "nodes", 1) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE t(x, at DEFAULT CURRENT_TIMESTAMP)")
        nodes.set_clock(1, TEN_YEARS)
        assert years_ahead(connection) == 10
        nodes.set_clock(1, 0)
        assert years_ahead(connection) == 10
        assert "s ahead of the nodes'" in nodes.run("clock").out
        assert "not ahead" in nodes.run("clock", "--set").out
        assert years_ahead(connection) == 0
