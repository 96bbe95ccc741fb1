"""The supervision of background work, on a virtual clock."""

import asyncio
import errno
from itertools import pairwise
from unittest.mock import Mock

import pytest

from raftsql.util.jobs import (
    COSTLY_BACKOFF_FACTOR,
    MAX_BACKOFF_SECONDS,
    STABLE_SECONDS,
    Jobs,
    OnError,
    StepOutcome,
    spawn,
)
from tests.support.virtual_time import on_virtual_clock
from tools.check_tasks import unsupervised


@pytest.mark.parametrize("error", [KeyError("secret"), asyncio.CancelledError()])
@on_virtual_clock
async def test_job_has_a_failure_until_it_succeeds(error: BaseException) -> None:
    step = Mock(side_effect=error, return_value=None)
    job = Jobs().repeat("test", step, 1)
    await asyncio.sleep(100)
    assert 5 < job.failures < 20
    assert type(error).__name__ in job.failure
    assert "secret" not in job.failure
    step.side_effect = None
    await asyncio.sleep(MAX_BACKOFF_SECONDS + 2)
    assert job.successes
    assert not job.failure


@on_virtual_clock
async def test_wake_ends_one_pause() -> None:
    job = Jobs().repeat("test", Mock(return_value=None), 100)
    job.wake()
    await asyncio.sleep(99)
    assert job.successes == 1


@on_virtual_clock
async def test_step_without_work_is_not_a_success() -> None:
    job = Jobs().repeat("test", Mock(side_effect=[StepOutcome.NOT_DUE, None]), 1)
    await asyncio.sleep(2.5)
    assert job.successes == 1


@on_virtual_clock
async def test_continuous_work_restarts_and_ends_when_it_returns() -> None:
    jobs = Jobs()
    job = jobs.run("test", Mock(side_effect=[KeyError(), asyncio.sleep(60)]))
    await asyncio.sleep(STABLE_SECONDS / 2)
    assert job.failure
    await asyncio.sleep(STABLE_SECONDS)
    assert not job.failure
    assert list(jobs) == [job]
    await asyncio.sleep(60)
    assert not list(jobs)


@on_virtual_clock
async def test_fatal_job_does_not_run_again() -> None:
    step, stop_node = Mock(side_effect=KeyError()), Mock()
    Jobs().repeat("test", step, 1, OnError(stop_node))
    await asyncio.sleep(60)
    stop_node.assert_called_once_with(step.side_effect)


@on_virtual_clock
async def test_costly_job_backs_off_in_proportion_to_its_duration() -> None:
    starts = []

    async def fail() -> None:
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(60)
        raise OSError("the destination is full")

    Jobs().repeat("test", fail, 1, OnError(is_costly=True))
    await asyncio.sleep(3_600)
    assert min(b - a for a, b in pairwise(starts)) > COSTLY_BACKOFF_FACTOR * 60


@pytest.mark.parametrize("success_every", [2, 10**9], ids=["intermittent", "permanent"])
@on_virtual_clock
async def test_long_outage_is_logged_once_an_hour(
    caplog: pytest.LogCaptureFixture, success_every: int
) -> None:
    outcomes = (OSError(f"request {n}") if n % success_every else None for n in range(1, 10**4))
    on_error = OnError(expected=(OSError,), advice="Check the network")
    Jobs().repeat("test", Mock(side_effect=outcomes), 30, on_error)
    with caplog.at_level("WARNING"):
        await asyncio.sleep(3 * 3_600)
    assert [(r.levelname, r.exc_info) for r in caplog.records] == [("WARNING", None)] * 3
    assert on_error.advice in caplog.text


@on_virtual_clock
async def test_shortage_is_not_reported_as_a_bug() -> None:
    job = Jobs().repeat("test", Mock(side_effect=OSError(errno.EMFILE, "no files")), 1)
    await asyncio.sleep(2)
    assert "limits" in job.failure


async def test_logs_exception_of_spawned_task(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise KeyError

    await asyncio.wait([spawn(fail())])
    assert "KeyError" in caplog.text


@pytest.mark.parametrize(
    ("body", "is_rejected"),
    [
        ("asyncio.create_task(work())", True),
        ("self._task = loop.create_task(work()); await self.other()", True),
        ("tasks = list(map(ensure_future, works))", True),
        ("await later(lambda: create_task(work()))", True),
        ("task = asyncio.create_task(work()); await asyncio.wait([task])", False),
        ("spawn(work())", False),
    ],
)
def test_lint_rejects_task_that_nothing_awaits(body: str, is_rejected: bool) -> None:
    assert bool(unsupervised(f"async def f(): {body}")) == is_rejected
