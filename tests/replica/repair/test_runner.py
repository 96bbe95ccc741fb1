"""How long a repair waits for the commit of a snapshot's last entry."""

import asyncio
from unittest.mock import Mock, PropertyMock

import pytest

from raftsql.replica.files.install import FileMissing
from raftsql.replica.repair.runner import COMMITTED_SECONDS, RepairRunner
from tests.support.virtual_time import on_virtual_clock


@on_virtual_clock
async def test_waits_while_commit_index_advances() -> None:
    now, replica = asyncio.get_running_loop().time, Mock()
    replica.io.now_ms = lambda: now() * 1000
    type(replica.node.log).committed = PropertyMock(side_effect=lambda: min(int(now()), 40))
    runner = RepairRunner(Mock(), replica, Mock(), Mock(), Mock(), Mock(), wake=Mock())
    await runner._wait_until_committed(40)
    with pytest.raises(FileMissing):
        await runner._wait_until_committed(41)
    assert now() == pytest.approx(40 + COMMITTED_SECONDS, abs=1)
