"""Tests that change feed clients can't monopolize the event loop."""

import asyncio
import threading
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from raftsql.engine.changes import ChangeFilter, changes_since, filter_error
from raftsql.replica.reads import watches
from raftsql.replica.reads.watches import Poll
from raftsql.sql.access import Access, User
from raftsql.util import time_slices
from raftsql_common.stored_types import ErrorCode, Failed, decode_result
from tests.support.running_replica import running
from tests.support.waiting import until


def test_repeated_table_is_looked_up_once() -> None:
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.exec_trace = trace = Mock(return_value=True)
        assert filter_error(connection, ChangeFilter(("t", "T") * 100, ())) is None
        assert trace.call_count == 1


async def test_event_loop_runs_between_slow_polls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time_slices, "SLICE_SECONDS", 0)
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t(a)")
        enqueue, wanted, first = node.replica_loop.watches.enqueue, ChangeFilter((), ()), Mock()
        enqueue(Poll(first, None, wanted, 0, 2**62))
        await until(lambda: first.changes.called)
        position = first.changes.call_args.args[0]
        await node.write("INSERT INTO t VALUES (1)")

        events: list[str] = []

        def respond(*_: object) -> None:
            events.append("response")
            asyncio.get_running_loop().call_soon(events.append, "other work")

        for _ in range(3):
            enqueue(Poll(Mock(changes=respond), position, wanted, 0, 2**62))
        await until(lambda: len(events) == 6)
        assert events == ["response", "other work"] * 3


async def test_new_polls_wait_for_slow_scan_unless_cancelled(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started, may_finish = threading.Event(), threading.Event()
    scanned: list[tuple[str, ...]] = []

    def scan(*arguments: Any) -> object:
        assert threading.current_thread() is not threading.main_thread()
        scanned.append(arguments[2].tables)
        started.set()
        may_finish.wait(30)
        return changes_since(*arguments)

    monkeypatch.setattr(watches, "changes_since", scan)
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t(a)")
        feed, replies = node.replica_loop.watches, [Mock(), Mock(), Mock(), Mock()]
        filters = [(), (), ("cancelled",), ("t",)]
        polls = [
            Poll(reply, None, ChangeFilter(tables, ()), 0, 0)
            for reply, tables in zip(replies, filters, strict=True)
        ]
        feed.enqueue(Poll(Mock(), None, ChangeFilter((), ()), 0, 0, cancelled=True))
        for poll in polls:  # These share the next WATCH command.
            feed.enqueue(poll)
        await until(started.is_set)
        polls[0].cancelled = polls[2].cancelled = True
        feed.expire(1)
        assert list(feed.waiting) == polls[1::2]
        may_finish.set()
        await until(lambda: not feed.waiting)
        assert [len(reply.mock_calls) for reply in replies] == [0, 1, 0, 1]
        assert scanned == [(), ("t",)]


async def test_new_watches_share_log_entries(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t(a)")
        log, replies = node.replica_loop.node.log, [Mock() for _ in range(50)]
        before = log.last.index
        for reply in replies:
            node.replica_loop.watches.enqueue(Poll(reply, None, ChangeFilter((), ()), 0, 2**62))
        await until(lambda: all(reply.changes.called for reply in replies))
        assert log.last.index - before < 10


async def test_watch_without_permission_is_denied_before_it_is_queued(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t(a)")
        node.replica_loop.machine.access = Access({"eve": User(1, "eve", b"", 1)})
        reply = Mock()
        node.replica_loop.watches.enqueue(Poll(reply, None, ChangeFilter(("t",), ()), 1, 2**62))
        denied = decode_result(reply.result.call_args.args[0])
        assert isinstance(denied, Failed)
        assert denied.error_code is ErrorCode.PERMISSION_DENIED
