"""Fixtures that provide a replica as a single-node cluster or as the leader of three nodes."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.replica_harness import ReplicaHarness

HarnessFactory = Callable[..., ReplicaHarness]


@pytest.fixture
def make_harness(tmp_path: Path) -> Iterator[HarnessFactory]:
    """Provide a factory of replica harnesses, and close them after the test."""
    harnesses: list[ReplicaHarness] = []

    def make(nodes: int = 3, **limits: int) -> ReplicaHarness:
        directory = tmp_path / f"node{len(harnesses)}"
        directory.mkdir()
        harnesses.append(ReplicaHarness(directory, nodes, **limits))
        return harnesses[-1]

    yield make
    for harness in harnesses:
        harness.io.close()


@pytest.fixture
def single_node(make_harness: HarnessFactory) -> ReplicaHarness:
    """Return the leader of a single-node cluster that has a table `t`."""
    harness = make_harness(1).lead()
    harness.wrote("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
    return harness


@pytest.fixture
def leader(make_harness: HarnessFactory) -> ReplicaHarness:
    """Return the leader of a three-node cluster that has a table `t`."""
    harness = make_harness(3).lead()
    harness.wrote("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
    return harness
