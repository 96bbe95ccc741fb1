"""Inline statements are slow if their rows are huge. They must not add up in the event loop."""

import asyncio
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.statements import runner
from raftsql.engine.writes.uncommitted import MAX_REDONE_SECONDS
from raftsql.replica.interface.proposals import FutureReply
from raftsql.replica.requests import Write
from raftsql.replica.write_queue.scheduled_transaction import (
    LockMode,
    ScheduledTransaction,
    TransactionRequest,
)
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import Done, Settings, Statement, decode_result
from tests.support.replica_harness import ReplicaHarness
from tests.support.running_replica import RunningReplica, running

UPDATE = "UPDATE t SET a = abs(a) WHERE rowid = 1"
INSERT = "INSERT INTO t VALUES (2)"


class Node(RunningReplica):
    """A node on which `UPDATE` seems to take `update_seconds`, and all else takes no time."""

    update_seconds = clock = 0.0
    inline_updates = 0

    def abs(self, value: Any) -> Any:
        self.clock += self.update_seconds
        self.inline_updates += threading.current_thread() is threading.main_thread()
        return value

    async def update_in(self, mode: LockMode, count: int) -> ScheduledTransaction:
        transaction = self.replica_loop.replica.scheduler.begin(Settings.FOREIGN_KEYS, mode=mode)
        for _ in range(count):
            reply = FutureReply()
            transaction.execute(TransactionRequest([Statement(UPDATE)], reply))
            self.replica_loop.wake()
            await reply.future
            await asyncio.sleep(0)
        return transaction

    async def commit(self, transaction: ScheduledTransaction) -> None:
        reply = FutureReply()
        transaction.commit(Write(CommandKind.WRITE, b"", reply))
        self.replica_loop.wake()
        assert isinstance(decode_result((await reply.future)[1]), Done)


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    # A pause of this process must not end the budget.
    monkeypatch.setattr("raftsql.engine.writes.inline.MAX_INLINE_SECONDS", 1_000)
    async with running(tmp_path, maintenance=False) as started:
        node = Node(started.replica_loop)
        monkeypatch.setattr(
            "raftsql.replica.write_queue.writer_executor.monotonic", lambda: node.clock
        )
        create_function = node.replica_loop.machine.connection.create_scalar_function
        await node.replica_loop.writer_thread.run(lambda: create_function("abs", node.abs, 1))
        for sql in "CREATE TABLE t(a)", INSERT, UPDATE, UPDATE, UPDATE:
            await node.sql(sql)
        assert node.inline_updates == 1, "the statement is known to run inline after two runs"
        node.inline_updates = 0
        yield node


async def test_writes_leave_event_loop_after_slow_one(node: Node) -> None:
    node.update_seconds = 0.26
    for _ in range(6):
        await node.sql(UPDATE)
    assert node.inline_updates == 1


async def test_event_loop_runs_between_pipelined_statements(node: Node) -> None:
    transaction = await node.update_in(LockMode.IMMEDIATE, 1)
    node.update_seconds, node.inline_updates = 0.03, 0
    replies = [FutureReply() for _ in range(20)]
    for reply in replies:
        transaction.execute(TransactionRequest([Statement(UPDATE)], reply))
    assert node.inline_updates == 2
    await node.commit(transaction)
    assert all(reply.future.done() for reply in replies)


async def test_slow_transaction_is_not_restored_in_event_loop(node: Node) -> None:
    node.update_seconds = 0.005
    transaction = await node.update_in(LockMode.IMMEDIATE, 100)
    await node.replica_loop.writer_thread.run(
        node.replica_loop.machine.uncommitted.roll_back_sqlite
    )
    await node.commit(transaction)
    assert node.clock == pytest.approx(200 * 0.005)
    assert node.inline_updates == 100
    await node.sql(UPDATE)
    assert node.inline_updates == 101


async def test_long_transaction_is_not_risked_in_event_loop(node: Node) -> None:
    """A statement that exceeded its budget would make the transaction repeat all of its work."""
    node.update_seconds = MAX_REDONE_SECONDS / 32
    transaction = await node.update_in(LockMode.IMMEDIATE, 50)
    assert node.inline_updates == 33
    await node.commit(transaction)


def test_column_names_count_toward_size_of_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "MAX_ROWS_BYTES", 1_000)
    node = ReplicaHarness(tmp_path, 1).lead()
    node.wrote(f"CREATE TABLE t ({'x' * 600})")
    reply = node.write("INSERT INTO t VALUES (1) RETURNING *, *")
    node.settle()
    assert reply.failed.code == apsw.SQLITE_TOOBIG
    assert node.rows("SELECT count(*) FROM t") == [[0]]
    node.io.close()
