"""Slow work finishes, and stalled work fails."""

import asyncio

import pytest

from raftsql.util.progress import Stalled, unless_stalled
from tests.support.virtual_time import on_virtual_clock


@on_virtual_clock
async def test_slow_work_finishes() -> None:
    now = asyncio.get_running_loop().time
    work = asyncio.sleep(1_000, "done")
    assert await unless_stalled("node 2", work, lambda: f"step {now() // 9}", 10) == "done"


@on_virtual_clock
async def test_stalled_work_is_canceled() -> None:
    now = asyncio.get_running_loop().time
    work = asyncio.create_task(asyncio.sleep(1_000))
    with pytest.raises(Stalled, match=r"node 2 .* while copying 100$"):
        await unless_stalled("node 2", work, lambda: f"copying {min(int(now()), 100)}", 10)
    assert now() == pytest.approx(110, abs=1)
    await asyncio.wait([work])
    assert work.cancelled()


@on_virtual_clock
async def test_retries_are_no_progress() -> None:
    now = asyncio.get_running_loop().time
    with pytest.raises(Stalled):
        await unless_stalled("node 2", asyncio.sleep(1_000), lambda: f"stage {now() // 4 % 3}", 10)
