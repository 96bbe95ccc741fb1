"""A leader whose disk is slow or hangs hands over, and its clients see no errors."""

from collections.abc import Iterator
from contextlib import closing

import pytest

import raftsql
from tests.faults.knobs import Hang
from tests.faults.networks import network
from tests.faults.nodes import FaultyNodes
from tests.operations.load import Load
from tests.support.nodes import STABLE_LEADER

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


@pytest.fixture
def faulty() -> Iterator[FaultyNodes]:
    with network() as net, FaultyNodes(net, 3, flags=STABLE_LEADER) as nodes:
        yield nodes


@pytest.mark.parametrize("fault", ["slow", "hang", "hang at WAL restart"])
def test_leader_with_sick_disk_hands_over(faulty: FaultyNodes, fault: str) -> None:
    sick = faulty.wait_for_leader(voters=3)
    knobs = faulty.knobs[sick]
    with closing(raftsql.connect(faulty.url, autocommit=True)) as connection:
        with Load(faulty.url) as load:
            load.wait_for_progress(faulty.wait_until)
            if fault == "slow":
                knobs.slow_ms = 1_000
            elif fault == "hang":
                knobs.hang = Hang.NOW
            else:
                knobs.hang = Hang.AT_WAL_RESTART
                connection.execute("CREATE TABLE large AS SELECT zeroblob(5000000)")
            others = [faulty.node(number) for number in {1, 2, 3} - {sick}]
            faulty.wait_until(lambda: any(node.is_leader() for node in others), "another leader")
            load.wait_for_progress(faulty.wait_until)
            if fault == "slow":  # A hang in a commit on the event loop stops the whole process.
                assert "disk" in faulty.status(sick)["unready_reason"]
        load.assert_complete(connection)
