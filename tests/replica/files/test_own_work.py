"""Which of a node's work explains slow saves."""

from pathlib import Path

import pytest

from raftsql.raft.fitness import DiskMonitor, OwnWork
from raftsql.replica.files import own_work
from raftsql.replica.files.own_work import OwnWorkMeter
from raftsql.replica.write_queue.scheduled_transaction import LockMode, TransactionRequest
from raftsql_common import platform
from raftsql_common.stored_types import Settings, Statement
from tests.support.running_replica import FutureResponder, running
from tests.support.waiting import until

NONE, SOME, BULK = OwnWork


def wal(size: int, committed: int, unsynced: int) -> dict[str, int]:
    return {"wal_bytes": size, "committed_bytes": committed, "unsynced_bytes": unsynced}


IDLE = {"is_writing": False, "is_checkpointing": False, "has_jobs": False} | wal(0, 0, 0)


@pytest.mark.parametrize(
    "samples",
    [
        pytest.param(
            [(True, 10, SOME), (True, 10, BULK), (True, 0, BULK), (False, 0, NONE)], id="large"
        ),
        pytest.param([(True, 10, SOME), (False, 1, NONE), (True, 10, SOME)], id="several small"),
        pytest.param([(False, 20, SOME), (True, 0, SOME), (True, 0, SOME)], id="hang"),
    ],
)
def test_work_is_bulk_from_its_first_16_mib_until_it_ends(
    monkeypatch: pytest.MonkeyPatch, samples: list[tuple[bool, int, OwnWork]]
) -> None:
    written = 0
    monkeypatch.setattr(platform, "written_bytes", lambda: written)
    meter = OwnWorkMeter()
    for is_writing, megabytes, expected in samples:
        written += megabytes << 20
        assert meter.sample(**IDLE | {"is_writing": is_writing}) is expected


@pytest.mark.parametrize("is_writing", [False, True])
def test_small_writes_are_never_bulk_work(
    monkeypatch: pytest.MonkeyPatch, is_writing: bool
) -> None:
    """A slow disk keeps the checkpoint thread busy, and lets the WAL grow."""
    written = 0
    monkeypatch.setattr(platform, "written_bytes", lambda: written)
    meter = OwnWorkMeter()
    busy = IDLE | {"is_writing": is_writing, "is_checkpointing": True}
    for written in range(0, 60 << 20, 300_000):
        assert meter.sample(**busy | wal(written, written, written)) is not BULK


def test_large_write_is_bulk_work_until_it_is_checkpointed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "written_bytes", lambda: 0)
    meter, large = OwnWorkMeter(), 20 << 20
    copying = IDLE | {"is_checkpointing": True}
    assert meter.sample(**IDLE | wal(large, 0, large)) is BULK
    assert meter.sample(**IDLE | wal(large, large, large)) is BULK
    assert meter.sample(**copying | wal(large, large, 0)) is BULK
    assert meter.sample(**IDLE | wal(large, large, 0)) is NONE
    for size in range(0, 2 * large, 1 << 20):  # The WAL has restarted.
        assert meter.sample(**copying | wal(size, size, size)) is NONE


async def test_large_transaction_is_bulk_work_between_its_statements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[OwnWork] = []
    monkeypatch.setattr(DiskMonitor, "check", lambda *_, work, **__: reported.append(work))
    monkeypatch.setattr(own_work, "BULK_BYTES", 1 << 20)
    async with running(tmp_path / "d") as node:
        loop, done = node.replica_loop, FutureResponder()
        transaction = loop.replica.scheduler.begin(Settings(0), mode=LockMode.IMMEDIATE)
        large = Statement("CREATE TABLE t AS SELECT zeroblob(9000000)")
        transaction.execute(TransactionRequest([large], done))
        loop.wake()
        await done.future
        reported.clear()
        assert await until(lambda: reported[:1]) == [BULK]
