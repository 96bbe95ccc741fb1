"""What one connection of a pool has seen, the others see too."""

from __future__ import annotations

import os
import signal
import threading
from dataclasses import dataclass

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError

from raftsql_driver.sqlalchemy.dialect import Bookmark
from tests.driver.fake import FakeServer


class Seen:
    """A connection's bookmark, which never goes back."""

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
    driver_connection: Seen


def test_a_connection_gets_what_others_brought_back() -> None:
    bookmark = Bookmark()
    first, second = Record(Seen(5)), Record(Seen(3))
    bookmark.on_checkout(object(), second, None)
    assert second.driver_connection.index == 3
    bookmark.on_checkin(object(), first)
    bookmark.on_checkout(object(), second, None)
    assert second.driver_connection.index == 5


def test_the_last_returned_connection_does_not_set_it_back() -> None:
    bookmark = Bookmark()
    for index in (5, 9, 7):
        bookmark.on_checkin(object(), Record(Seen(index)))
    fresh = Record(Seen(0))
    bookmark.on_checkout(object(), fresh, None)
    assert fresh.driver_connection.index == 9


def test_a_connection_that_was_lost_brings_nothing() -> None:
    bookmark = Bookmark()
    bookmark.on_checkin(None, Record(Seen(9)))
    fresh = Record(Seen(0))
    bookmark.on_checkout(object(), fresh, None)
    assert fresh.driver_connection.index == 0


class SlowlySeen(Seen):
    """A connection that takes its time to tell what it has seen."""

    def __init__(self) -> None:
        super().__init__(1)
        self.is_asked, self.may_answer = threading.Event(), threading.Event()

    @property
    def bookmark(self) -> str:
        self.is_asked.set()
        assert self.may_answer.wait(30)
        return super().bookmark


def test_a_child_forked_while_a_thread_returns_a_connection_can_return_its_own() -> None:
    bookmark, slow = Bookmark(), SlowlySeen()
    thread = threading.Thread(target=bookmark.on_checkin, args=(object(), Record(slow)))
    thread.start()
    assert slow.is_asked.wait(30)
    child = os.fork()
    if child == 0:
        signal.alarm(10)  # Ends a child that waits for the parent's thread.
        bookmark.on_checkin(object(), Record(Seen(2)))
        os._exit(0)
    slow.may_answer.set()
    thread.join()
    assert os.waitpid(child, 0)[1] == 0


def test_an_engine_goes_on_with_a_cluster_that_has_taken_anothers_place() -> None:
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
