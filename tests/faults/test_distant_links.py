"""Real nodes with default settings, on the slowest links that those settings support."""

import os
from collections.abc import Iterator
from contextlib import closing

import pytest

import raftsql
from tests.faults.namespaces import Namespaces
from tests.faults.nodes import FaultyNodes
from tests.faults.packet_delay import Distance
from tests.faults.run import Run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly, pytest.mark.timeout(600)]


@pytest.fixture
def sites(distance: Distance) -> Iterator[Namespaces]:
    try:
        network = Namespaces(distance)
    except OSError as error:
        pytest.skip(str(error))
    with closing(network):
        yield network


def write(url: str, megabytes: int) -> None:
    rows = ([os.urandom(10_000)] for _ in range(100 * megabytes))
    with raftsql.connect(url, autocommit=True, timeout=120) as connection, connection.transaction():
        connection.execute("CREATE TABLE IF NOT EXISTS t(v)")
        connection.executemany("INSERT INTO t VALUES (?)", rows)


@pytest.mark.parametrize(
    "distance",
    [Distance(20, 100, loss=0.01), Distance(30, 10), Distance(150, 100)],
    ids=["lossy", "narrow", "far"],
)
def test_large_writes_catch_up_and_join_cause_no_election(
    sites: Namespaces, distance: Distance
) -> None:
    nodes = FaultyNodes(sites, 3)
    with nodes:
        leader = nodes.leader()
        follower = leader % 3 + 1
        term = nodes.status(leader)["term"]

        def members() -> list[dict[str, int]]:
            return nodes.status(leader)["members"]

        write(nodes.url, 5)
        assert members()[follower - 1]["round_trip_ms"] >= 0.9 * distance.round_trip_ms
        nodes.kill(follower)
        write(nodes.url, 20)
        nodes.start(follower)
        nodes.start(4)
        wait_until(lambda: sum(member["voter"] for member in members()) == 4, "a new voter", 180)
        nodes.wait_until_caught_up()
        assert nodes.status(leader)["term"] == term


@pytest.mark.parametrize("distance", [Distance(80)])
def test_histories_are_valid_under_faults(sites: Namespaces) -> None:
    assert not Run(1, 40.0, network=sites).run().violations
