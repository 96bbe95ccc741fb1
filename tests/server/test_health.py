"""Which work counts as overdue. The monitor counts its checks, so no test has to wait."""

import asyncio
import shutil
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from raftsql.auth.tls import Certificates
from raftsql.backup.backups import BackupError, Backups
from raftsql.databases.control import summarize
from raftsql.engine.files import checksum, snapshot
from raftsql.replica.checkpoints import rules
from raftsql.replica.database import LogLimits, RaftGroup
from raftsql.replica.files.background_jobs import Scan
from raftsql.server import health
from raftsql.server.node import NodeServer, Tls
from raftsql.sql.commands import THROTTLED, CommandKind, encode
from raftsql_common.stored_types import Statement
from tests.support.archive import archive_flags
from tests.support.certificates import Authority
from tests.support.server import create_server, loop_of, running, wait_until_leader
from tests.support.waiting import until


@pytest.fixture
async def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NodeServer]:
    monkeypatch.setattr(health, "CHECK_SECONDS", 60)
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        for job in server.running_jobs():
            job.cancel()
        await until(lambda: loop_of(server).writer_thread.is_idle and not server.running_jobs())
        await until(lambda: loop_of(server).checkpoints.phase is rules.CheckpointPhase.IDLE)
        yield server


def overdue_after(server: NodeServer, minutes: int) -> set[str]:
    """Return the overdue work, after checking that the status and the metrics agree."""
    assert server.database is not None
    for _ in range(minutes):
        server._check_health(server.database)
    names = {name for name, is_overdue in server.health.overdue().items() if is_overdue}
    status = server.status()
    assert len(status.problems) == len(names)
    for name in names:
        assert name in str(summarize("other", status).problem)
        assert f'raftsql_job_overdue{{name="{name}"}} 1' in server.metrics()
        assert status.ready
    return names


async def test_idle_leader_only_has_to_verify(
    server: NodeServer, caplog: pytest.LogCaptureFixture
) -> None:
    assert not overdue_after(server, 120)
    assert overdue_after(server, 120) == {"verification"}
    assert caplog.text.count("verification is overdue") == 2
    await server.admin.verify(60)
    assert not overdue_after(server, 120)


async def test_follower_and_new_leader_are_not_overdue(server: NodeServer) -> None:
    loop_of(server).replica.leads = False
    assert not overdue_after(server, 600)
    loop_of(server).replica.leads = True
    assert not overdue_after(server, 60)


async def test_reports_checkpoint_that_never_finishes(
    server: NodeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = loop_of(server)
    monkeypatch.setattr(loop.checkpoint_runner, "start", Mock())
    loop.checkpoints.tick(rules.Sample(2 << 20, 2 << 20), loop.now_ms())
    assert not overdue_after(server, 10)
    assert overdue_after(server, 5) == {"checkpoint"}
    loop.checkpoints.finished(rules.Synced(2 << 20), loop.now_ms())
    assert not overdue_after(server, 1)


async def test_reports_large_wal_that_a_reader_keeps_from_restarting(
    server: NodeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = loop_of(server)
    loop.checkpoints.record(rules.WalRestart.BLOCKED, loop.now_ms())
    assert not overdue_after(server, 15)
    monkeypatch.setattr(loop.machine, "wal_bytes", 2 * rules.LARGE_WAL_BYTES)
    with loop.installer.jobs.run():  # A backup may hold the WAL up to its hard bound.
        assert not overdue_after(server, 15)
    assert overdue_after(server, 15) == {"checkpoint"}
    loop.checkpoints.record(rules.WalRestart.DONE, loop.now_ms())
    assert not overdue_after(server, 1)


async def test_compaction_is_overdue_only_after_a_long_write(server: NodeServer) -> None:
    loop = loop_of(server)
    loop.log_compaction.limits = LogLimits(max_entries=0)
    migration = threading.Event()
    loop.writer_thread.submit(migration.wait, Mock(), short=False)
    try:
        assert not overdue_after(server, 600)
    finally:
        migration.set()
    await until(lambda: loop.writer_thread.is_idle)
    assert not overdue_after(server, 5)
    assert overdue_after(server, 10) == {"log_compaction"}
    await loop.log_compaction.compact()
    assert not overdue_after(server, 1)


async def test_reports_only_a_link_that_stays_slow(
    server: NodeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_reported_after(seconds: int, *, is_slow: bool) -> bool:
        monkeypatch.setattr(RaftGroup, "has_slow_link", is_slow)
        for _ in range(seconds):
            server._check_health(server.database)
        status = server.status()
        is_reported = any("round trip" in problem for problem in status.problems)
        assert f"\nraftsql_raft_leader_link_slow {is_reported:d}" in server.metrics()
        assert status.ready
        return is_reported

    monkeypatch.setattr(health, "CHECK_SECONDS", 1)
    for _ in range(2):
        assert not is_reported_after(15, is_slow=True)  # A large write on a narrow link.
        assert is_reported_after(15, is_slow=True)
        assert not is_reported_after(1, is_slow=False)


async def test_reports_archive_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "CHECK_SECONDS", 60)
    responds = asyncio.Event()
    flags = (*archive_flags(tmp_path), "--verify-interval-seconds", "0")

    async def hang(_: object) -> None:
        await responds.wait()

    monkeypatch.setattr("raftsql.backup.archiver.Archiver._archive_log", hang)
    async with running(tmp_path, *flags) as server:
        await wait_until_leader(server)
        await until(lambda: overdue_after(server, 15) == {"archive_log"})
        assert "archive_to" in server.status().problems[0]
        responds.set()
        await until(lambda: not overdue_after(server, 1))


async def test_reports_expiring_certificate_and_authority(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path, "ca", days=20)
    certificates = Certificates(*authority.sign("node", 10), authority.certificate)
    plain = create_server(tmp_path)
    server = NodeServer(plain.settings, plain.bootstrap, Tls(plain.tls.dialer, certificates))
    caplog.clear()
    server.health.check([], None)
    assert caplog.messages == server.status().problems
    assert len(caplog.messages) == 2
    assert 'side="clients_ca"' in server.metrics()


async def test_only_restart_after_a_failure_is_unplanned(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for expected, fails in (0, True), (1, False), (0, False):
        caplog.clear()
        async with running(tmp_path) as server:
            assert caplog.text.count("did not stop cleanly") == expected
            assert f"\nraftsql_unplanned_restart {expected}.0" in server.metrics()
            if fails:
                loop_of(server).fail(OSError("injected"))


def partial_copies(directory: Path) -> list[Path]:
    return [*directory.rglob("*.copy"), *directory.rglob("*.part")]


async def test_full_disk_is_a_problem_but_the_node_stays_ready(tmp_path: Path) -> None:
    async with running(tmp_path) as server:
        await wait_until_leader(server)
        with patch.object(shutil, "disk_usage", return_value=Mock(total=100 << 30, free=1 << 30)):
            await until(server.database.disk_rejection)
            status = server.status()
            assert status.ready
            assert "disk-full.md" in status.problems[0]
            assert summarize("other", status).problem
            assert "raftsql_disk_full 1.0" in server.metrics()
        await until(lambda: not server.status().problems)
        assert "raftsql_disk_full 0.0" in server.metrics()


async def error_of_verification(server: NodeServer) -> str:
    return (await server.admin.verify(60, THROTTLED))["nodes"][0]["problem"] or ""


async def error_of_backup(server: NodeServer) -> str:
    try:
        async with Backups(server.database).temporary_copy():
            return ""
    except BackupError as error:
        return str(error)


async def error_of_snapshot(server: NodeServer) -> str:
    try:
        await server.database.snapshots.create()
    except OSError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("error_of", [error_of_verification, error_of_backup, error_of_snapshot])
async def test_reports_job_that_keeps_reaching_hard_bound_of_wal(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    error_of: Callable[[NodeServer], Awaitable[str]],
) -> None:
    monkeypatch.setattr(checksum, "STEP_BYTES", 1)
    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 1)
    monkeypatch.setattr(rules.Sample, "bound_bytes", 0)
    step = Scan.step
    is_scanning = threading.Event()

    def endless_step(scan: Scan, fraction: float, **_: float) -> None:
        is_scanning.set()
        while True:
            step(scan, fraction)
            time.sleep(0.01)

    async def write(sql: str) -> None:
        await server.database.propose(CommandKind.WRITE, encode(Statement(sql)), 60)

    async with running(tmp_path) as server:
        await wait_until_leader(server)
        await write("CREATE TABLE t AS SELECT 1")
        with (
            patch.object(Scan, "step", endless_step),
            patch.multiple(
                rules, MAX_WAL_BYTES=0, RETRY_MS=0, FINISH_MS=0, GROWTH_BETWEEN_PAUSES=1
            ),
        ):
            for _ in range(2):
                assert not server.status().problems
                is_scanning.clear()
                job = asyncio.ensure_future(error_of(server))
                await until(is_scanning.is_set)
                await write("INSERT INTO t VALUES (2)")
                assert "MiB free" in await asyncio.wait_for(job, 30)
            await until(lambda: loop_of(server).checkpoints.blockage is None)
        (problem,) = server.status().problems
        assert "MiB free" in problem
        assert not partial_copies(tmp_path)
        assert not await error_of(server)
        assert not server.status().problems
