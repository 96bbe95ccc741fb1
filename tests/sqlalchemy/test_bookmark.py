"""Sharing of bookmarks between the connections of a pool."""

import os
import signal
import threading
from dataclasses import dataclass
from typing import Any

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import greenlet_spawn

from raftsql_driver.sqlalchemy.dialect import Bookmark
from tests.driver.fake import FakeServer


class FakeConnection:
    """A fake connection whose bookmark only advances."""

    def __init__(self, index: int) -> None:
        self.index = index

    @property
    def bookmark(self) -> str:
        return f"seen {self.index}"

    @bookmark.setter
    def bookmark(self, bookmark: str) -> None:
        self.index = max(self.index, int(bookmark.removeprefix("seen ")))


@dataclass
class Record:
    driver_connection: FakeConnection


def test_connection_inherits_bookmark_of_returned_connections() -> None:
    bookmark = Bookmark()
    first, second = Record(FakeConnection(5)), Record(FakeConnection(3))
    bookmark.on_checkout(object(), second, None)
    assert second.driver_connection.index == 3
    bookmark.on_checkin(object(), first)
    bookmark.on_checkout(object(), second, None)
    assert second.driver_connection.index == 5


def test_older_bookmark_does_not_replace_newer() -> None:
    bookmark = Bookmark()
    for index in (5, 9, 7):
        bookmark.on_checkin(object(), Record(FakeConnection(index)))
    fresh = Record(FakeConnection(0))
    bookmark.on_checkout(object(), fresh, None)
    assert fresh.driver_connection.index == 9


def test_invalidated_connection_does_not_update_bookmark() -> None:
    bookmark = Bookmark()
    bookmark.on_checkin(None, Record(FakeConnection(9)))
    fresh = Record(FakeConnection(0))
    bookmark.on_checkout(object(), fresh, None)
    assert fresh.driver_connection.index == 0


class SlowConnection(FakeConnection):
    """A fake connection that blocks while its bookmark is read."""

    def __init__(self) -> None:
        super().__init__(1)
        self.is_reading, self.may_return = threading.Event(), threading.Event()

    @property
    def bookmark(self) -> str:
        self.is_reading.set()
        assert self.may_return.wait(30)
        return super().bookmark


@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_child_forked_during_checkin_can_return_connection() -> None:
    bookmark, slow = Bookmark(), SlowConnection()
    thread = threading.Thread(target=bookmark.on_checkin, args=(object(), Record(slow)))
    thread.start()
    assert slow.is_reading.wait(30)
    child = os.fork()
    if child == 0:
        signal.alarm(10)  # Kill the child if it deadlocks.
        bookmark.on_checkin(object(), Record(FakeConnection(2)))
        os._exit(0)
    slow.may_return.set()
    thread.join()
    assert os.waitpid(child, 0)[1] == 0


def test_engine_works_after_cluster_is_replaced() -> None:
    server = FakeServer().start()
    engine = create_engine(server.url, connect_args={"timeout": 0.5})
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE t(a)"))
    server.cluster = "c2"
    server.break_streams()
    with engine.connect() as connection, pytest.raises(DBAPIError, match="another cluster"):
        connection.execute(text("SELECT 1"))
    with engine.connect() as connection:
        assert connection.execute(text("SELECT 1")).scalar() == 1
        seen = connection.connection.driver_connection
    assert seen is not None
    assert seen.bookmark.endswith(":c2")
    engine.dispose()
    server.stop()


@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
@pytest.mark.parametrize("is_in_url", [False, True])
@pytest.mark.parametrize("create", [create_engine, create_async_engine])
async def test_session_read_waits_for_commit_of_open_connection(
    create: Any, is_in_url: bool, level: str
) -> None:
    def check(engine: Any) -> None:
        reading = engine if is_in_url else engine.execution_options(consistency="session")
        with reading.connect() as reader, engine.connect() as writer:
            writer.execute(text("CREATE TABLE t(a)"))
            writer.execute(text("INSERT INTO t VALUES (1)"))
            if level != "AUTOCOMMIT":
                writer.commit()
            driver, sent = reader.connection.driver_connection, []
            driver.set_trace_callback(lambda _: sent.append(driver.bookmark))
            reader.execute(text("SELECT a FROM t"))
            assert sent == [writer.connection.driver_connection.bookmark]
        engine.dispose()

    server = FakeServer().start()
    try:
        engine = create(server.url + "?consistency=session" * is_in_url, isolation_level=level)
        await greenlet_spawn(check, getattr(engine, "sync_engine", engine))
    finally:
        server.stop()
