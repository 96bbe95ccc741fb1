"""How long the creation of a clone waits for the other nodes, on a virtual clock."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftsql.api.status import DatabaseSummary
from raftsql.databases import service
from raftsql.databases.control import ChildReport
from raftsql.databases.plan import Plan
from raftsql.raft.membership import Member, Membership
from raftsql.util.progress import Stalled
from tests.support.virtual_time import on_virtual_clock


class Clone:
    """The child of node 1. Node 2 joins or stalls after 100 s, and node 3 never joins."""

    exits = 0
    state = SimpleNamespace(plan=Plan({}, {}), preferred_host=1)

    def __init__(self, *, stalls: bool) -> None:
        self._joins_at = math.inf if stalls else 100

    @property
    def report(self) -> ChildReport:
        now = asyncio.get_running_loop().time()
        hosts = {1: True, 2: now >= self._joins_at}
        summary = DatabaseSummary("copy", "1", leader=1, problem=None)
        return ChildReport(summary, hosts, progress=f"node 2 is receiving {min(now, 100)}")


async def wait_for(clone: Clone) -> None:
    membership = Membership({n: Member("", f"{n}") for n in (1, 2, 3)})
    group = SimpleNamespace(
        leads=True, node_id=1, membership=membership, silent_peers=lambda **_: ()
    )
    catalog = service.CatalogService(Mock())
    catalog.attach(Mock(group=group), Mock())
    await catalog._wait_until_complete(clone, 1 << 20)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def rare_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.util.clock.POLL_SECONDS", 0.5)


@on_virtual_clock
async def test_slow_clone_finishes_without_hung_node() -> None:
    await wait_for(Clone(stalls=False))
    assert asyncio.get_running_loop().time() == pytest.approx(100 + service.JOIN_SECONDS, abs=2)


@on_virtual_clock
async def test_stalled_clone_fails() -> None:
    with pytest.raises(Stalled, match="node 2 is receiving"):
        await wait_for(Clone(stalls=True))
    assert asyncio.get_running_loop().time() == pytest.approx(100 + service.JOIN_SECONDS, abs=2)
