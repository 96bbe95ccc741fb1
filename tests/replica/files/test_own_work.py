"""Which of a node's work explains slow saves."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftsql.raft.fitness import DiskMonitor, OwnWork
from raftsql.replica.files import own_work
from raftsql.replica.files.own_work import OwnWorkMeter
from raftsql.replica.write_queue.transactions import Mode, TransactionRequest
from raftsql.sql.commands import Settings, Statement
from raftsql_common import platform
from tests.support.running_replica import FutureResponder, running
from tests.support.waiting import until

NONE, SOME, BULK = OwnWork
IDLE = {"is_writing": False, "is_checkpointing": False, "has_jobs": False, "unsynced_bytes": 0}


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


def test_only_large_checkpoint_explains_slow_saves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "written_bytes", iter([0, 1 << 20, 20 << 20]).__next__)
    meter = OwnWorkMeter()
    assert [meter.sample(**IDLE | {"is_checkpointing": True}) for _ in "12"] == [NONE, BULK]


async def test_large_transaction_is_bulk_work_between_its_statements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[OwnWork] = []
    monkeypatch.setattr(DiskMonitor, "check", lambda *_, work, **__: reported.append(work))
    monkeypatch.setattr(own_work, "BULK_BYTES", 1 << 20)
    async with running(tmp_path / "d") as node:
        loop, done = node.replica_loop, FutureResponder()
        transaction = loop.replica.scheduler.begin(Settings(0), mode=Mode.IMMEDIATE)
        large = Statement("CREATE TABLE t AS SELECT zeroblob(9000000)")
        transaction.execute(TransactionRequest([large], done))
        loop.wake()
        await done.future
        reported.clear()
        assert await until(lambda: reported[:1]) == [BULK]
