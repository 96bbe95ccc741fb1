"""Tests of the quota that limits each user's requests, memory and time on a node."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import suppress

import pytest

from raftsql.limits import quota
from raftsql.limits.quota import NODE_BYTES, Quota, QuotaExceeded, Quotas, Subquota


@pytest.fixture
def quotas() -> Iterator[Quotas]:
    quotas = Quotas()
    yield quotas
    quotas.close()


def fill(user: Quota) -> int:
    """Charge as much as fits, and return the user's total."""
    with suppress(QuotaExceeded):
        while True:
            user.acquire(1 << 20)
    return user.used


def test_each_user_gets_half_of_what_the_others_leave(quotas: Quotas) -> None:
    assert [NODE_BYTES / fill(quotas[user]) for user in (1, 2, 3)] == [2, 4, 8]


def test_users_of_a_shared_quota_each_get_half_of_what_the_others_leave(quotas: Quotas) -> None:
    users = [Subquota(user, quotas[1]) for user in range(1, 20)]
    used = [fill(user) for user in users]
    assert NODE_BYTES / 4 <= used[0] < NODE_BYTES / 2
    assert used[1] > NODE_BYTES / 16
    assert quotas.used == sum(used) <= NODE_BYTES / 2
    for user in users:
        user.release(user.used)
    assert quotas.used == 0


def test_anonymous_user_gets_the_whole_node(quotas: Quotas) -> None:
    assert fill(quotas.of(None)) == NODE_BYTES


def test_only_work_that_has_begun_may_use_the_overdraft(quotas: Quotas) -> None:
    fill(quotas[1])
    assert not quotas[1].fits(1)
    assert quotas[1].fits(64 << 20, has_begun=True)
    assert not quotas[1].fits(quota.OVERDRAFT_BYTES + 1, has_begun=True)


def test_released_bytes_can_be_charged_again(quotas: Quotas) -> None:
    share = fill(quotas[1])
    quotas[1].release(share)
    assert quotas[1].used == quotas.used == 0
    assert fill(quotas[1]) == share


async def test_slow_jobs_delay_only_their_own_user(quotas: Quotas) -> None:
    """The user also cancels each job, as a client does by disconnecting."""
    started, finish = threading.Event(), threading.Event()

    def slow() -> None:
        started.set()
        finish.wait()

    try:
        for _ in range(quota.PARSER_THREADS + 1):
            job = asyncio.create_task(quotas[1].in_thread(slow))
            await asyncio.to_thread(started.wait)
            assert await asyncio.wait_for(quotas[2].in_thread(lambda: "other"), 60) == "other"
            job.cancel()
    finally:
        finish.set()
    assert await quotas[1].in_thread(lambda: "own") == "own"


async def test_each_user_gets_a_share_of_the_event_loop(
    quotas: Quotas, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    async def sleep(seconds: float) -> None:
        pauses.append(seconds)

    with monkeypatch.context() as patch:
        patch.setattr(quota, "perf_counter", lambda: 100.0)
        patch.setattr(asyncio, "sleep", sleep)
        for user, seconds in ((1, 0.001), (1, 0.499), (1, 0.5), (2, 0.001)):
            await quotas[user].pause(100.0 - seconds)
    expected = [seconds / quota.LOOP_SHARE - quota.BURST_SECONDS for seconds in (0.5, 1.0)]
    assert pauses == pytest.approx([0, *expected, 0])
