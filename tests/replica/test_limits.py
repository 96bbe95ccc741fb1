"""The statement timeout and the disk reserve each abort a running write and roll back its
changes.
"""

import shutil
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.files.vacuum import vacuum
from raftsql.raft.fitness import FreeSpace
from raftsql.replica.checkpoints.rules import Sample
from raftsql.replica.files import disk_space
from raftsql.replica.files.disk_space import DiskSpace, wal_file_bytes
from raftsql.replica.limitations import Limitations
from raftsql.storage import journal
from raftsql_common.request_options import StatementOptions, Timeouts
from raftsql_common.stored_types import Done, ErrorCode, Failed
from tests.raft.harness import Cluster
from tests.support.running_replica import running
from tests.support.waiting import until

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"

MIB = 1 << 20


@pytest.mark.parametrize("has_progress_handler", [True, False])
async def test_endless_write_times_out(tmp_path: Path, has_progress_handler: bool) -> None:
    """An endless write times out and is rolled back, with or without a progress handler.

    Removing the progress handler simulates a statement that rarely calls the handler, because each
    row is very large or slow.
    """
    async with running(tmp_path) as node:
        await node.write("CREATE TABLE big(a)")
        if not has_progress_handler:
            node.replica_loop.machine.connection.set_progress_handler(None)
        sql = f"{ENDLESS} INSERT INTO big SELECT i FROM n"
        failed = await node.attempt(
            sql, options=StatementOptions(timeouts=Timeouts(statement_ms=50))
        )
        assert isinstance(failed, Failed)
        assert failed.error_code is ErrorCode.STATEMENT_TIMEOUT
        assert "statement_timeout_ms" in failed.message
        await node.write("INSERT INTO big VALUES ('next')")
        assert await node.rows("SELECT * FROM big") == [["next"]]


@pytest.mark.parametrize(
    ("free_before", "free_now", "wal", "may_use_reserve", "fails"),
    [
        pytest.param(500, 300, 100, False, False, id="reserve is intact"),
        pytest.param(500, 150, 0, False, True, id="temporary files reach the reserve"),
        pytest.param(500, 300, 200, False, True, id="checkpoint would reach the reserve"),
        pytest.param(100, 100, 0, False, False, id="small write on a leader that is low"),
        pytest.param(100, 70, 30, True, False, id="DELETE uses the reserve"),
        pytest.param(100, 52, 48, True, True, id="DELETE would fill the disk"),
    ],
)
def test_running_write_must_leave_the_reserve(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    free_before: int,
    free_now: int,
    wal: int,
    may_use_reserve: bool,
    fails: bool,
) -> None:
    disk = SimpleNamespace(total=10_000 * MIB, free=free_before * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(disk_space, "SAMPLE_SECONDS", 0)
    node = Mock(quorum_lacks_space=False)
    space = DiskSpace(tmp_path / "db", node, Limitations(node))
    space.min_free_bytes = 160 * MIB
    space.refresh(free_page_bytes=0)
    check = space.watch()
    disk.free = free_now * MIB
    with (tmp_path / "db-wal").open("wb") as file:
        file.truncate(wal * MIB)
    failed = check(may_use_reserve)
    assert (failed and failed.code) == (apsw.SQLITE_FULL if fails else None)


@pytest.mark.parametrize(
    ("free_before", "wal", "used_by_others", "may_use_reserve", "fails"),
    [
        pytest.param(560, 45, 0, False, False, id="within a quarter"),
        pytest.param(560, 55, 0, False, True, id="more than a quarter"),
        pytest.param(560, 45, 100, False, True, id="other databases shrink the share"),
        pytest.param(560, 10, 300, False, False, id="other databases are not charged to it"),
        pytest.param(150, 15, 0, True, False, id="DELETE uses a quarter of the reserve"),
        pytest.param(150, 20, 0, True, True, id="DELETE needs more"),
    ],
)
def test_running_write_must_stay_within_its_databases_share(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    free_before: int,
    wal: int,
    used_by_others: int,
    may_use_reserve: bool,
    fails: bool,
) -> None:
    for_journals = 3 * journal.SEGMENT_BYTES
    disk = SimpleNamespace(total=10_000 * MIB, free=free_before * MIB + for_journals)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    monkeypatch.setattr(disk_space, "SAMPLE_SECONDS", 0)
    node = Mock(quorum_lacks_space=False)
    space = DiskSpace(tmp_path / "db", node, Limitations(node))
    space.min_free_bytes = 160 * MIB
    space.shares = 4
    space.refresh(free_page_bytes=0)
    check = space.watch()
    disk.free -= (wal + used_by_others) * MIB
    with (tmp_path / "db-wal").open("wb") as file:
        file.truncate(wal * MIB)
    failed = check(may_use_reserve)
    assert (failed and failed.code) == (apsw.SQLITE_FULL if fails else None)


@pytest.mark.parametrize(
    ("reserve", "free", "expected"),
    [
        (160, 160, FreeSpace.ENOUGH),
        (160, 80, FreeSpace.LOW),
        (160, 79, FreeSpace.EXHAUSTED),
        (2_000, 128, FreeSpace.LOW),
        (2_000, 127, FreeSpace.EXHAUSTED),
        (0, 0, FreeSpace.ENOUGH),
    ],
)
def test_reports_space_to_raft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reserve: int, free: int, expected: FreeSpace
) -> None:
    disk = SimpleNamespace(total=10_000 * MIB, free=free * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    node = Cluster(1)[1]
    space = DiskSpace(tmp_path / "db", node, Limitations(node))
    space.min_free_bytes = reserve * MIB
    space.refresh(free_page_bytes=0)
    assert node.space is expected


def set_wal_size(directory: Path, size: int) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "database.db-wal").open("wb") as file:
        file.truncate(size)


async def test_idle_databases_do_not_divide_the_hard_bound(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimpleNamespace(total=10_000 * MIB, free=1_000 * MIB + 15 * journal.SEGMENT_BYTES)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    async with running(tmp_path) as node:
        node.replica_loop.disk_space.shares = 16
        monkeypatch.setattr(node.replica_loop.checkpoints, "tick", tick := Mock())
        await until(lambda: tick.called)
        sample, _ = tick.call_args.args
        assert sample.bound_bytes == 500 * MIB


@pytest.mark.parametrize("busy", [1, 2, 3, 8])
def test_wals_at_the_hard_bound_can_all_be_checkpointed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, busy: int
) -> None:
    """Some of eight databases grow their WALs at the same rate. The others are idle."""
    disk = SimpleNamespace(total=10_000 * MIB, free=1_000 * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    directories = [tmp_path / "databases" / f"{number:016x}" for number in range(7)]
    directories.insert(1, tmp_path)
    for directory in directories:
        set_wal_size(directory, 16 * MIB)
    set_wal_size(tmp_path / "databases" / f"{0:016x}.corrupted", 500 * MIB)
    space = DiskSpace(directories[0] / "database.db", Mock(), Mock())
    space.node_directory = tmp_path

    def is_within_bound(wal: int) -> bool:
        for directory in directories[:busy]:
            set_wal_size(directory, wal)
        disk.free = 1_000 * MIB - busy * wal
        space.refresh(free_page_bytes=0)
        return wal <= Sample(wal_space_bytes=space.wal_space_bytes()).bound_bytes

    assert is_within_bound(999 * MIB // (2 * busy + 1))
    assert not is_within_bound(1_000 * MIB // (2 * busy))


@pytest.mark.parametrize(
    ("free", "free_pages", "expected"),
    [
        (150, 9, FreeSpace.LOW),
        (150, 10, FreeSpace.ENOUGH),
        (80, 5_000, FreeSpace.ENOUGH),
        (79, 5_000, FreeSpace.LOW),
        (39, 5_000, FreeSpace.EXHAUSTED),
    ],
)
def test_free_pages_count_as_up_to_half_of_the_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, free_pages: int, expected: FreeSpace
) -> None:
    disk = SimpleNamespace(total=10_000 * MIB, free=free * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    follower = Cluster(1, 2, 3)[2]
    space = DiskSpace(tmp_path / "db", follower, Limitations(follower))
    space.min_free_bytes = 160 * MIB
    space.refresh(free_pages * MIB)
    assert follower.space is expected
    assert space.reserve_bytes == 160 * MIB, "queries and restores can't use free pages"


async def test_only_writes_that_fit_into_the_own_free_pages_succeed_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "SAMPLE_SECONDS", 0)
    insert = f"{ENDLESS} INSERT INTO t SELECT zeroblob({MIB}) FROM n LIMIT ?"
    async with running(tmp_path / "own") as own, running(tmp_path / "other") as other:
        path = own.replica_loop.stores.database
        await own.write("CREATE TABLE t(a)")
        await own.write(insert, 20)
        await until(lambda: not wal_file_bytes(path))

        def disk_usage(_: Path) -> SimpleNamespace:
            used = path.stat().st_size + wal_file_bytes(path)
            return SimpleNamespace(total=10_000 * MIB, free=179 * MIB - used)

        monkeypatch.setattr(shutil, "disk_usage", disk_usage)
        for node in own, other:
            node.replica_loop.disk_space.min_free_bytes = 160 * MIB
            await until(node.database.disk_rejection)
        assert isinstance(await own.attempt("DELETE FROM t", may_use_disk_reserve=True), Done)
        await until(lambda: not own.database.disk_rejection())
        await own.write(insert, 5)
        failed = await own.attempt(insert, 16)
        assert isinstance(failed, Failed)
        assert failed.code == apsw.SQLITE_FULL
        assert await own.rows("SELECT count(*) FROM t") == [[5]]
        assert other.database.disk_rejection()


async def test_free_pages_are_known_after_a_restart_and_gone_after_a_vacuum(tmp_path: Path) -> None:
    async with running(tmp_path) as node:
        await node.write(f"CREATE TABLE t AS SELECT zeroblob({MIB})")
        await node.write("DROP TABLE t")
    with closing(StateMachine.open(tmp_path / "database.db")) as machine:
        assert machine.free_page_bytes >= MIB
        assert vacuum(machine) is None
        assert machine.free_page_bytes < MIB / 10


@pytest.mark.parametrize(("free", "advice"), [(80, "Delete rows"), (79, "max_log_bytes")])
def test_advises_to_delete_rows_only_if_that_can_help(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, advice: str
) -> None:
    disk = SimpleNamespace(total=10_000 * MIB, free=free * MIB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    space = DiskSpace(tmp_path / "db", Mock(quorum_lacks_space=True), Mock())
    space.min_free_bytes = 160 * MIB
    space.refresh(free_page_bytes=0)
    assert advice in space.problems()[0]
