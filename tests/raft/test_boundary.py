"""The lint rule that keeps other packages from changing a `Node` behind its back."""

from __future__ import annotations

import pytest

from tools.check_raft_boundary import FOR_ROLES, node_members, violations

MEMBERS = node_members()


@pytest.mark.parametrize(
    "source",
    [
        "node.now = 5",
        "self._loop.node.tick_at += 1",
        "self.done, self._node.is_stuck = True, False",
        "node.log.applied = 5",
        "log = self.node.log\nlog.applied = 5",
        "raft, now = replica.node, 5\nraft.now = now",
        "def f(core: Node):\n    self.raft = core\n    self.raft.term = 5",
        "node.become_follower(5)",
    ],
)
def test_rejects_change_from_outside(source: str) -> None:
    assert list(violations(source, MEMBERS))


def test_accepts_reads_and_inputs() -> None:
    assert not list(violations("self.term = node.term\nnode.tick(node.now)", MEMBERS))


def test_internal_members_exist() -> None:
    assert FOR_ROLES <= MEMBERS
