"""Kills a node at each step of creating, cloning and dropping a database."""

import signal
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from raftsql_shell.output import CommandError
from tests.databases.hosts import call, create_with_row, directories, healthy, names, query
from tests.support.nodes import STABLE_LEADER, Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("nodes")) as cluster:
        first = cluster.node(*STABLE_LEADER)
        for _ in range(2):
            cluster.node(*STABLE_LEADER, "--join", first.address)
        for node in cluster.nodes:
            node.program = (sys.executable, "-m", "tests.databases.crashing_node")
        cluster.start()
        create_with_row(cluster.url, "source")
        yield cluster


def crash_during(cluster: Cluster, role: str, step: str, method: str, **fields: Any) -> None:
    leader = cluster.leader()
    victim = next(node for node in cluster.nodes if (node is leader) == (role == "leader"))
    trigger = victim.directory / "crash-at"
    victim.expect_exit(-signal.SIGKILL)
    trigger.write_text(step)
    try:
        call(leader.url, method, **fields)
    except CommandError:
        if trigger.exists():  # The victim removes the file, so it has not caused this error.
            raise
    assert victim.wait_for_exit() < 0
    cluster.start()


def check_and_drop(cluster: Cluster, *, exists: bool, rows: list[Any]) -> None:
    assert ("new" in names(cluster.url)) is exists
    if exists:
        query(cluster.url + "new", "CREATE TABLE IF NOT EXISTS t(x)")
        assert query(cluster.url + "new", "SELECT * FROM t") == rows
        for node in cluster.nodes:
            healthy(node, "new", voters=[1, 2, 3])
        report = call(cluster.url + "new", "Verify")
        assert (report["equal"], report["complete"]) == (True, True)
        call(cluster.url, "DropDatabase", name="new")
    for node in cluster.nodes:
        healthy(node, "source")
    wait_until(lambda: all(len(directories(n)) == 1 for n in cluster.nodes), "the deletion")


CREATION = [
    ("leader", "requested", False),
    ("leader", "cataloged", False),
    ("leader", "spawned", False),
    ("leader", "joined", False),
    ("leader", "ready", True),
    ("follower", "spawned", True),
]


@pytest.mark.parametrize(("role", "step", "exists"), CREATION)
def test_create(cluster: Cluster, role: str, step: str, exists: bool) -> None:
    crash_during(cluster, role, step, "CreateDatabase", name="new")
    check_and_drop(cluster, exists=exists, rows=[])


@pytest.mark.parametrize(("role", "step", "exists"), [*CREATION, ("leader", "copied", False)])
def test_clone(cluster: Cluster, role: str, step: str, exists: bool) -> None:
    crash_during(cluster, role, step, "CreateDatabase", name="new", source="source")
    check_and_drop(cluster, exists=exists, rows=[("source",)])


@pytest.mark.parametrize(
    ("role", "step", "exists"),
    [
        ("leader", "requested", True),
        ("leader", "cataloged", False),
        ("leader", "stopped", False),
        ("follower", "stopped", False),
    ],
)
def test_drop(cluster: Cluster, role: str, step: str, exists: bool) -> None:
    create_with_row(cluster.url, "new")
    crash_during(cluster, role, step, "DropDatabase", name="new")
    check_and_drop(cluster, exists=exists, rows=[("new",)])
