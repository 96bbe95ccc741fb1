"""Tests of when the leader raises the cluster version."""

import pytest

from raftsql.cluster.upgrades import next_version
from raftsql.replica.transport import SoftwareRelease

OLD, NEW = SoftwareRelease("1", "old build", 1), SoftwareRelease("2", "new build", 2)


@pytest.mark.parametrize(
    ("current", "releases", "expected"),
    [(1, [OLD, NEW, NEW], 1), (1, [NEW, NEW], 1), (1, [NEW, NEW, NEW], 2), (2, [OLD, NEW, NEW], 2)],
    ids=["mixed", "one down", "upgraded", "no downgrade"],
)
def test_version_of_three_members(
    current: int, releases: list[SoftwareRelease], expected: int
) -> None:
    assert next_version(current, releases, 3) == expected
