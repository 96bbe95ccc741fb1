"""Quick reads run in the event loop, in small batches that let other work run in between."""

import asyncio
import threading
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from raftsql.engine.queries.inline_reader import InlineReader
from raftsql.engine.queries.reader import FatalReadError, ReadBusy, Reader
from raftsql.replica.reads.read_executor import MAX_BATCH, ReadExecutor
from raftsql.replica.reads.worker_process import WorkerProcess
from raftsql.replica.requests import Read, RequestError
from raftsql.util import time_slices
from raftsql_common.frames import decode_rows
from raftsql_common.stored_types import ErrorCode
from tests.support.running_replica import FutureResponder, running
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

NUMBERS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})"
ENDLESS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
FOREVER = ENDLESS + " WHERE i < 0"


async def test_quick_read_runs_inline(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        await node.rows("SELECT 1")  # The first read loads the schema.
        _, future = node.ask("SELECT 1")
        assert future.done()


async def test_reads_wait_while_thread_loads_schema(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pin_schema = Reader.pin_schema
    may_load = threading.Event()

    def pin_schema_slowly(reader: Reader) -> None:
        assert may_load.wait(WAIT_TIMEOUT_SECONDS), "the event loop is blocked"
        pin_schema(reader)

    async with running(tmp_path / "d") as node:
        await node.rows("SELECT 1")
        await node.write("CREATE TABLE t AS SELECT 7 AS a")
        monkeypatch.setattr(Reader, "pin_schema", pin_schema_slowly)
        futures = [node.ask("SELECT a FROM t")[1] for _ in range(3)]
        await node.write("CREATE TABLE u(b)")
        assert not any(future.done() for future in futures)
        may_load.set()
        assert [decode_rows(page.rows) for page in await asyncio.gather(*futures)] == [[[7]]] * 3


async def test_reads_are_rejected_if_schema_cannot_be_loaded(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        with patch.object(Reader, "pin_schema", side_effect=ReadBusy), pytest.raises(RequestError):
            await node.rows("SELECT 1")
        assert await node.rows("SELECT 1") == [[1]]


async def test_batch_with_one_long_read_completes_all_reads(
    tmp_path: Path,
) -> None:
    async with running(tmp_path / "d") as node:
        replies = [FutureResponder() for _ in range(3)]
        texts = ["SELECT 1", NUMBERS.format(500_000) + " SELECT count(*) FROM n", "SELECT 3"]
        assert isinstance(node.replica_loop.read_executor, ReadExecutor)
        node.replica_loop.read_executor.run(
            [Read(text, None, reply) for text, reply in zip(texts, replies, strict=True)]
        )
        pages = await asyncio.gather(*(reply.future for reply in replies))
        assert [decode_rows(page.rows) for page in pages] == [[[1]], [[500_000]], [[3]]]


async def test_event_loop_runs_between_batches(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node can send heartbeats and the responses to earlier batches while later reads are
    waiting.
    """
    monkeypatch.setattr(time_slices, "SLICE_SECONDS", 60)
    async with running(tmp_path / "d") as node:
        await node.rows("SELECT 1")
        replies = [FutureResponder() for _ in range(3 * MAX_BATCH)]
        assert isinstance(node.replica_loop.read_executor, ReadExecutor)
        node.replica_loop.read_executor.run([Read("SELECT 1", None, reply) for reply in replies])
        completed = [sum(reply.future.done() for reply in replies)]
        while completed[-1] < len(replies):
            await asyncio.sleep(0)
            completed.append(sum(reply.future.done() for reply in replies))
        assert completed == [MAX_BATCH, 2 * MAX_BATCH, 3 * MAX_BATCH]


async def test_large_group_of_reads_does_not_starve_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_slices, "SLICE_SECONDS", 1e-9)  # Every read exceeds this.
    async with running(tmp_path / "d") as node:
        await node.rows("SELECT 1")
        crowd, others = ([FutureResponder() for _ in range(count)] for count in (500, 5))
        for replies in (crowd, others):
            node.replica_loop.read_executor.run(
                [Read("SELECT 1", None, reply) for reply in replies]
            )
        await asyncio.gather(*(reply.future for reply in others))
        assert sum(reply.future.done() for reply in crowd) < 200
        await asyncio.gather(*(reply.future for reply in crowd))


async def test_cancelled_read_is_not_run(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        replies = [FutureResponder() for _ in range(2)]
        reads = [Read(FOREVER, None, reply, cancelled=True) for reply in replies]
        node.replica_loop.read_executor.run(reads)
        for reply in replies:
            error = reply.future.exception()
            assert isinstance(error, RequestError)
            assert error.error_code is ErrorCode.CANCELLED


@pytest.mark.parametrize("count", [1, 2])
async def test_fatal_read_error_rejects_reads_and_stops_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise FatalReadError("the disk is gone")

    async with running(tmp_path / "d") as node:
        monkeypatch.setattr(node.replica_loop.stores.readers, "read_inline", broken)
        replies = [FutureResponder() for _ in range(count)]
        node.replica_loop.read_executor.run([Read("SELECT 1", None, reply) for reply in replies])
        for reply in replies:
            with pytest.raises(RequestError) as rejected:
                await reply.future
            assert rejected.value.error_code is ErrorCode.SHUTTING_DOWN
        assert node.replica_loop.failure is not None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "method"), [(InlineReader, "pin_schema"), (WorkerProcess, "send")]
)
async def test_unexpected_error_fails_only_that_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, method: str
) -> None:
    monkeypatch.setattr(InlineReader, "try_read", Mock(side_effect=KeyError))
    async with running(tmp_path / "d") as node:
        node.replica_loop.read_executor.pool.max_running = 1
        with monkeypatch.context() as patched:
            patched.setattr(owner, method, Mock(side_effect=KeyError))
            assert b"internal error" in await node.database.read_locally("SELECT 1", 0, 60)
        assert b"served" in await node.database.read_locally("SELECT 'served'", 0, 60)
        assert node.replica_loop.failure is None
