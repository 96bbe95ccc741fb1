"""Tests of how the leader derives the cluster state from the members' releases."""

from __future__ import annotations

import pytest

from raftsql.replica.transport import Release
from raftsql.server.upgrades import next_state
from raftsql.sql.commands import ClusterState as State

OLD, NEW = Release("1", "old build", 1), Release("2", "new build", 2)


@pytest.mark.parametrize(
    ("current", "releases", "expected"),
    [
        (State(1, False), [OLD, OLD, OLD], State(1, False)),
        (State(1, False), [OLD, NEW, NEW], State(1, True)),
        (State(1, False), [OLD, NEW], State(1, True)),
        (State(1, True), [NEW, NEW], State(1, True)),
        (State(1, True), [NEW, NEW, NEW], State(2, False)),
        (State(2, False), [OLD, NEW, NEW], State(2, True)),
    ],
    ids=["uniform", "mixed", "mixed, one down", "one down", "upgraded", "no downgrade"],
)
def test_state_of_three_members(current: State, releases: list[Release], expected: State) -> None:
    assert next_state(current, releases, is_complete=len(releases) == 3) == expected
