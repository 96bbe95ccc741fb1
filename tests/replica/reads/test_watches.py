"""Tests of change feeds during transactions and leadership changes."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

import raftsql
from raftsql.engine.changes import ChangeFilter
from raftsql.engine.queries.reader import ReadBusy, Reader
from raftsql.engine.writes import chunks
from raftsql.raft.messages import NO_NODE
from raftsql.replica.reads import watches
from raftsql.replica.requests import RequestError
from raftsql.session.loopback import LoopbackCluster
from raftsql_common.stored_types import ErrorCode
from tests.support.console import served
from tests.support.running_replica import FutureResponder, running
from tests.support.waiting import until


class AwaitedChanges(FutureResponder):
    def changes(self, position: str, commits: bytes) -> None:
        self.future.set_result(position)


@asynccontextmanager
async def two_connections(directory: Path) -> AsyncIterator[tuple[raftsql.AsyncConnection, ...]]:
    async with served(directory) as node:
        cluster = LoopbackCluster(node.host.clients, None, "test")
        async with cluster.connection() as first, cluster.connection() as second:
            yield first, second
        await cluster.close()


async def test_new_watch_is_retried_while_no_leader_is_known(tmp_path: Path) -> None:
    async with running(tmp_path / "data") as node:
        await node.write("CREATE TABLE t(x)")

        def begin_watch() -> asyncio.Future[str]:
            reply, deadline_ms = AwaitedChanges(), node.replica_loop.now_ms() + 60_000
            poll = watches.Poll(reply, None, ChangeFilter(("t",), ()), 0, deadline_ms)
            node.replica_loop.watches.enqueue(poll)
            return reply.future

        await begin_watch()  # Changes are now being recorded.
        node.replica_loop.replica.leads = False
        with pytest.raises(RequestError) as raised:
            await begin_watch()
        assert raised.value.error_code is ErrorCode.NOT_LEADER


async def test_watch_is_rejected_if_thread_cannot_read_database(tmp_path: Path) -> None:
    threads = []

    def fail(_: Reader) -> None:
        threads.append(threading.current_thread())
        raise ReadBusy

    async with running(tmp_path / "data") as node:
        await node.write("CREATE TABLE t(x)")

        def begin_watch() -> asyncio.Future[str]:
            poll = watches.Poll(
                reply := AwaitedChanges(), None, ChangeFilter(("t",), ()), 0, 1 << 60
            )
            node.replica_loop.watches.enqueue(poll)
            return reply.future

        with patch.object(Reader, "pin_schema", fail), pytest.raises(RequestError) as raised:
            await begin_watch()
        assert raised.value.error_code is ErrorCode.OVERLOADED
        assert threading.main_thread() not in threads
        assert await begin_watch()


async def test_waiting_watch_counts_as_reader(tmp_path: Path) -> None:
    async with running(tmp_path / "data") as node:
        await node.write("CREATE TABLE t(x)")
        feed, raft = node.replica_loop.watches, node.replica_loop.node
        reply, wanted = AwaitedChanges(), ChangeFilter(("t",), ())
        feed.enqueue(watches.Poll(reply, None, wanted, 0, 1 << 60))
        feed.enqueue(watches.Poll(AwaitedChanges(), await reply.future, wanted, 0, 1 << 60))
        assert raft.has_readers
        raft.now += raft.config.reader_memory_ms
        feed.expire(raft.now)
        assert raft.has_readers


@pytest.mark.parametrize("knows_leader", [True, False])
async def test_poll_ends_early_only_if_no_leader_is_known(
    tmp_path: Path, *, knows_leader: bool
) -> None:
    async with running(tmp_path / "data") as node:
        await node.write("CREATE TABLE t(x)")
        feed, replica = node.replica_loop.watches, node.replica_loop.replica
        first, second, wanted = AwaitedChanges(), AwaitedChanges(), ChangeFilter(("t",), ())
        feed.enqueue(watches.Poll(first, None, wanted, 0, 1 << 60))
        feed.enqueue(poll := watches.Poll(second, await first.future, wanted, 0, 1 << 60))
        assert await until(lambda: not poll.is_new)
        with patch.object(replica, "known_leader", replica.node.id if knows_leader else NO_NODE):
            feed.expire(replica.node.now)
            assert feed.waiting  # An answer without delay would make the client spin.
            feed.expire(replica.node.now + watches.LEADERLESS_POLL_MS)
        assert second.future.done() is not knows_leader
        assert knows_leader or second.future.result() == poll.since


async def test_extending_watch_does_not_wait_for_write_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_connections(tmp_path) as (writer, reader):
        await writer.execute("CREATE TABLE t(x)")
        watch = reader.watch("t")
        await watch.begin()
        await writer.execute("INSERT INTO t VALUES (1)")
        monkeypatch.setattr(watches, "RETENTION_MS", 1 << 40)  # Each request extends recording.
        await writer.execute("BEGIN IMMEDIATE")
        await writer.execute("INSERT INTO t VALUES (2)")
        changes = await asyncio.wait_for(anext(watch), 4)
        assert [change.new for change in changes] == [{"x": 1}]
        await writer.execute("COMMIT")
        assert [change.new for change in await anext(watch)] == [{"x": 2}]


async def test_leader_confirms_leadership_before_rejecting_future_position(
    tmp_path: Path,
) -> None:
    """A position beyond the node's log may be valid if the node has been deposed.

    The node must therefore commit an entry, which proves its leadership, before rejecting the
    position.
    """
    async with two_connections(tmp_path) as (writer, reader):
        await writer.execute("CREATE TABLE t(x)")
        await reader.watch("t").begin()
        ((position,),) = await (await reader.execute("SELECT raftsql_position()")).fetchall()
        ahead = f"{position.rpartition('-')[0]}-1000000"
        await writer.execute("BEGIN IMMEDIATE")  # No other entry can commit meanwhile.
        await writer.execute("INSERT INTO t VALUES (1)")
        changes = asyncio.ensure_future(anext(reader.watch("t", since=ahead)))
        done, _ = await asyncio.wait([changes], timeout=0.3)
        assert not done
        await writer.execute("COMMIT")
        with pytest.raises(raftsql.ChangesLost):
            await changes


async def test_watch_reports_chunked_transaction_as_one_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 100)
    values = [letter * 300 for letter in "ab"]
    async with two_connections(tmp_path) as (writer, reader):
        await writer.execute("CREATE TABLE t(x)")
        watch = reader.watch("t")
        await watch.begin()
        async with writer.transaction():
            for value in values:
                await writer.execute("INSERT INTO t VALUES (?)", [value])
        assert [change.new for change in await anext(watch)] == [{"x": x} for x in values]
