"""Tests that a commit waits if another program takes SQLite's write lock on the node's file."""

from contextlib import closing
from pathlib import Path

import pytest

from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica.files import database_file
from raftsql.replica.requests import Write
from raftsql.replica.write_queue.scheduled_transaction import LockMode, TransactionRequest
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import Done, Settings, Statement
from tests.support.running_replica import FutureResponder, running
from tests.support.waiting import until


@pytest.mark.parametrize("is_proposed", [False, True], ids=["before proposal", "after proposal"])
async def test_commit_waits_for_write_lock_outside_event_loop(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_proposed: bool,
) -> None:
    monkeypatch.setattr(database_file, "LOCK_WARNING_TRIES", 1)
    async with running(tmp_path / "data") as node:
        loop = node.replica_loop
        await node.write("CREATE TABLE t(x)")
        transaction = loop.replica.scheduler.begin(Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE)
        inserted, committed = FutureResponder(), FutureResponder()
        insert = Statement("INSERT INTO t VALUES (1)", None)
        transaction.execute(TransactionRequest([insert], inserted))
        loop.wake()
        await inserted.future
        commit = Write(CommandKind.WRITE, b"", committed)
        with closing(open_connection(loop.stores.database, ConnectionKind.SERVICE)) as other:

            def take_write_lock() -> None:  # One job, so that no apply can run in between.
                loop.machine.uncommitted.roll_back_sqlite()
                other.execute("BEGIN IMMEDIATE")

            if is_proposed:
                transaction.commit(commit)
            await loop.writer_thread.run(take_write_lock)
            if not is_proposed:
                transaction.commit(commit)
            loop.wake()
            await until(lambda: "database is locked" in caplog.text)
        assert isinstance(await committed.future, Done)
        assert await node.rows("SELECT x FROM t") == [[1]]


def test_node_measures_time_to_compile_statements(tmp_path: Path) -> None:
    with closing(database_file.open_machine(tmp_path / "data.db")) as machine:
        assert machine.statements.compiler.describe("SELECT 1", 0).compile_seconds > 0


def test_linked_database_file_is_rejected_and_keeps_its_wal(tmp_path: Path) -> None:
    path, wal = tmp_path / "data.db", tmp_path / "data.db-wal"
    path.symlink_to("unmounted/data.db")
    wal.write_bytes(b"pages")
    with pytest.raises(StateMachineStopped, match="symbolic link"):
        database_file.open_machine(path)
    assert wal.read_bytes() == b"pages"
