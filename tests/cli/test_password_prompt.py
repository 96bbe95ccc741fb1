"""The password prompt, on a real terminal and against a real node."""

import pytest

from tests.support.nodes import Cluster, raftsql
from tests.support.terminal import Terminal

pytestmark = pytest.mark.e2e

PASSWORD = "correct horse"


def test_logs_in_with_prompted_password_without_echoing_it(cluster: Cluster) -> None:
    (node,) = cluster.start_nodes(1)
    added = raftsql("user", "add", "ann", "--role", "admin", "--url", node.url, stdin=PASSWORD)
    assert added.returncode == 0, added.stderr
    for arguments, expected in ((["-c", "SELECT 'o' || 'kay'"], "okay"), (["members"], "leader")):
        terminal = Terminal(*arguments, "--url", f"ann@{node.address}", program="raftsql")
        try:
            terminal.see("Password for ann:").type(f"{PASSWORD}\r").see(expected)
            assert terminal.end() == 0
            assert PASSWORD not in terminal.screen()
        finally:
            terminal.close()
