"""The schedule, the deadline and the visible result of verifications that take long."""

import asyncio
import threading
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, PropertyMock

import pytest

from raftsql.engine.files.checksum import Checksum, checksum_file
from raftsql.replica.database import RequestError, Upkeep
from raftsql.replica.files import background_jobs
from raftsql.replica.interface import repair
from raftsql.server import verification
from raftsql.server.node import NodeServer
from raftsql.sql.commands import TABLES_ONLY, THROTTLED, CommandKind
from raftsql.util.jobs import Job
from raftsql_common.stored_types import ErrorCode
from tests.support.server import loop_of, running, wait_until_leader
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, until

HOUR = 3_600


class Scans:
    """Decides when checksums end, and provides the clock of the schedule."""

    def __init__(self) -> None:
        self.now = 0.0
        self.begun = 0
        self.may_end = threading.Event()
        self.may_end.set()

    def checksum_file(self, *arguments: Any, **options: Any) -> Checksum:
        checksum = checksum_file(*arguments, **options)
        self.begun += 1
        assert self.may_end.wait(WAIT_TIMEOUT_SECONDS)
        return checksum


@pytest.fixture
def scans(monkeypatch: pytest.MonkeyPatch) -> Scans:
    scans = Scans()
    clock = SimpleNamespace(monotonic=lambda: scans.now, thread_time=float)
    for module in (background_jobs, repair, verification):
        monkeypatch.setattr(module, "time", clock, raising=False)
    monkeypatch.setattr(background_jobs, "checksum_file", scans.checksum_file)
    monkeypatch.setattr(verification, "VERIFY_POLL_SECONDS", 0.001)
    return scans


@pytest.fixture
async def host(tmp_path: Path, scans: Scans) -> AsyncIterator[NodeServer]:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        yield server
        scans.may_end.set()


def job_of(host: NodeServer) -> Job:
    return next(job for job in host.running_jobs() if job.name == "verification")


async def begins_verification(host: NodeServer, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Return whether a periodic verification is due, without running it."""
    verify = AsyncMock(side_effect=RequestError(ErrorCode.NOT_LEADER, "declined"))
    polled = PropertyMock(return_value=False)
    with monkeypatch.context() as patches:
        patches.setattr(host.admin, "verify", verify)
        patches.setattr(type(host.database.repair), "is_in_progress", polled)
        await until(lambda: polled.call_count > 2)
    return verify.called


async def begin_other_leaders_verification(host: NodeServer, scans: Scans) -> int:
    scans.may_end.clear()
    index, _ = await host.database.propose(CommandKind.VERIFY, b"", WAIT_TIMEOUT_SECONDS)
    return index


async def test_rests_after_the_slowest_node_has_ended(
    host: NodeServer, scans: Scans, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = host.admin.verify

    async def verify_with_slow_follower(*arguments: Any, **options: Any) -> dict[str, Any]:
        report = await verify(*arguments, **options)
        scans.now += 2 * HOUR
        monkeypatch.setattr(host.admin, "verify", verify)
        return report

    monkeypatch.setattr(host.admin, "verify", verify_with_slow_follower)
    scans.now += HOUR + 1
    await until(lambda: job_of(host).successes)
    scans.now += HOUR - 1
    assert not await begins_verification(host, monkeypatch)
    scans.now += 2
    assert await begins_verification(host, monkeypatch)


async def test_new_leader_rests_after_its_own_checksum(
    host: NodeServer, scans: Scans, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = await begin_other_leaders_verification(host, scans)
    scans.now += 2 * HOUR
    assert not await begins_verification(host, monkeypatch)
    scans.may_end.set()
    await host.database.repair.checksum(index)
    scans.now += HOUR - 1
    assert not await begins_verification(host, monkeypatch)
    scans.now += 2
    assert await begins_verification(host, monkeypatch)


async def test_deadline_grows_with_the_data(
    host: NodeServer, scans: Scans, monkeypatch: pytest.MonkeyPatch
) -> None:
    verify = AsyncMock(wraps=host.admin.verify)
    monkeypatch.setattr(host.admin, "verify", verify)
    monkeypatch.setattr(host.database, "upkeep", lambda: Upkeep(database_bytes=1 << 40))
    scans.now += HOUR + 1
    await until(lambda: job_of(host).successes)
    assert verify.call_args.args[0] > (1 << 40) / (1 << 20), "a scan may read only 1 MiB a second"
    assert host.status().last_verify["complete"]


@pytest.mark.parametrize(
    ("case", "counts"),
    [
        ("large", [True, False, False, True]),
        ("small", [True, True, True, True]),
        ("difference", [True, True, True, True]),
        ("copy", [True, False, True, False]),
    ],
)
async def test_counts_indexes_of_large_database_once_a_day(
    host: NodeServer, scans: Scans, monkeypatch: pytest.MonkeyPatch, case: str, counts: list[bool]
) -> None:
    report = {"index": 1, "equal": True, "complete": True, "copies": [2] * (case == "copy")}
    verify = AsyncMock(return_value=report)
    monkeypatch.setattr(host.admin, "verify", verify)
    monkeypatch.setattr(verification, "node_memory_bytes", lambda: 1 << 40 * (case == "small"))
    if case == "difference":  # A manual verification has found it.
        monkeypatch.setattr(type(host.admin), "verified", {"equal": False})
    for hours in 2, 2, 2, 21:
        scans.now += hours * HOUR
        await until(partial(lambda before: job_of(host).successes > before, job_of(host).successes))
    bodies = [THROTTLED if each else TABLES_ONLY for each in counts]
    assert [call.args[1] for call in verify.call_args_list] == bodies


async def test_corrupted_leader_keeps_verifying(host: NodeServer, scans: Scans) -> None:
    loop_of(host).stores.record_corruption("injected")
    assert "injected" in str(host.status().problems)
    scans.now += HOUR + 1
    await until(lambda: job_of(host).successes)
    assert "injected" not in str(host.status().problems)


async def test_only_verification_with_indexes_confirms_copy(
    host: NodeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    stores = loop_of(host).stores
    stores.repair_record.copied = 1
    reported = Mock(wraps=host.database.repair.report_comparison)
    monkeypatch.setattr(host.database.repair, "report_comparison", reported)
    await host.admin.verify(WAIT_TIMEOUT_SECONDS, TABLES_ONLY)
    await until(lambda: reported.called)
    assert host.database.repair.status().is_copy
    await host.admin.verify(WAIT_TIMEOUT_SECONDS)
    await until(lambda: stores.datadir.read_repair_record().confirmed == 1)
    assert not host.database.repair.status().is_copy


async def test_result_stays_until_the_next_verification_ends(
    host: NodeServer, scans: Scans, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = await host.admin.verify(WAIT_TIMEOUT_SECONDS)
    checksum = host.database.repair.checksum
    is_computed, may_respond = asyncio.Event(), asyncio.Event()

    async def respond_late(index: int) -> Checksum:
        result = await checksum(index)
        is_computed.set()
        await may_respond.wait()
        return result

    monkeypatch.setattr(host.database.repair, "checksum", respond_late)
    second = asyncio.create_task(host.admin.verify(WAIT_TIMEOUT_SECONDS))
    await is_computed.wait()
    assert host.status().last_verify["index"] == first["index"]
    assert "raftsql_verify_equal 1.0" in host.metrics()

    monkeypatch.setattr(host.database.repair, "checksum", checksum)
    third = await host.admin.verify(WAIT_TIMEOUT_SECONDS)
    may_respond.set()
    assert (await second)["index"] < host.status().last_verify["index"] == third["index"]


async def test_result_stays_until_another_leaders_verification_ends(
    host: NodeServer, scans: Scans
) -> None:
    await host.admin.verify(WAIT_TIMEOUT_SECONDS)
    index = await begin_other_leaders_verification(host, scans)
    assert host.status().last_verify is not None
    scans.may_end.set()
    await host.database.repair.checksum(index)
    assert host.status().last_verify is None

    scans.may_end.clear()
    own = asyncio.create_task(host.admin.verify(WAIT_TIMEOUT_SECONDS))
    await until(lambda: scans.begun == 3)
    assert host.status().last_verify is None
    scans.may_end.set()
    await own
