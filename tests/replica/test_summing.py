"""The checksums of one node: bounded, of exactly their moment, and in nobody's way."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftsql.engine.apply import StateMachine
from raftsql.replica.background_jobs import KEPT_MAX, BackgroundJobs, Checksums, NoChecksum
from tests.engine.conftest import Log


@pytest.fixture
def database(tmp_path: Path) -> Path:
    log = Log()
    log.sql("CREATE TABLE t(a)")
    machine = StateMachine.open(tmp_path / "database.db")
    machine.apply(log.entries)
    machine.close()
    return tmp_path / "database.db"


async def test_a_node_that_stops_goes_on_applying_past_a_marker(database: Path) -> None:
    """What was handed out is applied to its end, and the sum is nobody's business any more."""
    sums = Checksums(BackgroundJobs())
    sums.stop()
    sums.begin(database, 1)
    with pytest.raises(NoChecksum, match="the node stops"):
        await sums.of(1)


async def test_the_oldest_sums_are_forgotten(database: Path) -> None:
    sums = Checksums(BackgroundJobs())
    sums.begin(database, 1)
    assert (await sums.of(1)).tables["t"].rows == 0
    for index in range(2, KEPT_MAX + 2):
        sums.begin(database, index)
    assert not sums.known(1)
    with pytest.raises(NoChecksum, match="no checksum of that entry"):
        await sums.of(1)
    sums.stop()
