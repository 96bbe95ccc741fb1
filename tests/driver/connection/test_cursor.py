"""Cursor paging and buffering, tested with scripted responses."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

import pytest

from raftsql_common import frames as f
from raftsql_common.stored_types import Done, ErrorCode, decode_result
from raftsql_driver import errors
from raftsql_driver.execution.cursor_base import BaseCursor
from raftsql_driver.failover.retries import StatementResult
from raftsql_driver.rows import Row
from raftsql_driver.sql.statements import statement_traits
from tests.driver.scripted import LATE, LOST, Script, done, error_response, page


def reading(script: Script, *rows: Any, cursor: int) -> BaseCursor:
    state = SimpleNamespace(
        detect_types=0,
        call_timeout=5.0,
        check_open=lambda: None,
        cluster=script,
        open_results=WeakSet(),
    )
    connection = SimpleNamespace(
        row_factory=None,
        text_factory=str,
        _state=state,
        _transactions=SimpleNamespace(current=None),
    )
    base = BaseCursor(connection)
    base._set_result(
        statement_traits("SELECT x"),
        StatementResult(None, page(*rows, cursor=cursor), 1, "a:1", 5),
        0,
    )
    return base


def test_prefetches_from_second_page() -> None:
    script = Script()
    cursor = reading(script, [1], cursor=10)
    assert script.sent == []
    script.play(cursor._next_page(), page([2], cursor=11))
    assert [send.frame.cursor for send in script.sent] == [11]
    script.play(cursor._next_page(), page([3], cursor=12))
    assert [send.frame.cursor for send in script.sent] == [11, 12]
    script.play(cursor._next_page(), page([4]))
    assert (list(cursor._page), cursor._has_more_pages) == ([(4,)], False)
    assert cursor.rownumber == 4
    assert len(script.requests) == 1, "later pages must be prefetched"


@pytest.mark.parametrize(
    "failure", [KeyboardInterrupt(), LATE, LOST, error_response(ErrorCode.CURSOR_CLOSED)]
)
def test_interrupted_result_does_not_appear_complete(failure: Any) -> None:
    script = Script()
    cursor = reading(script, [1], cursor=10)
    script.play(cursor._next_page(), page([2], cursor=11))
    for _ in range(2):
        with pytest.raises((KeyboardInterrupt, errors.OperationalError)):
            script.play(cursor._next_page(), failure)
        assert cursor._remaining.number == 11
    assert script.frames[-1].cursor == 11, "the prefetched page must be requested again"


def test_holds_only_current_page() -> None:
    script = Script()
    cursor = reading(script, [1], [2], cursor=10)
    script.play(cursor._next_page(), page([3]))
    assert list(cursor._page) == [(3,)]


def test_dropping_rows_releases_server_result() -> None:
    script = Script()
    cursor = reading(script, [1], cursor=10)
    cursor._release_rows()
    assert script.sent[0].frame == f.Release(10)
    assert cursor._take_rows(1) == []
    assert not cursor._has_more_pages
    cursor._release_rows()
    assert len(script.sent) == 1


def test_dropping_rows_accounts_for_prefetched_page() -> None:
    for prefetched, expected in ((None, f.Cancel), (page([3], cursor=12), f.Release)):
        script = Script()
        cursor = reading(script, [1], cursor=10)
        script.play(cursor._next_page(), page([2], cursor=11))
        assert cursor._remaining is not None
        if prefetched is not None:
            cursor._remaining.prefetched.ticket.set_result(prefetched)
        cursor._release_rows()
        last = script.sent[-1].frame
        assert type(last) is expected
        assert prefetched is None or last == f.Release(12)


def test_page_that_another_thread_receives_just_before_the_cancel_is_released() -> None:
    script = Script()
    cursor = reading(script, [1], cursor=10)
    script.play(cursor._next_page(), page([2], cursor=11))
    ticket = cursor._remaining.prefetched.ticket

    def deliver(step: Any) -> None:
        if type(step.frame) is f.Cancel:
            ticket.set_result(page([3], cursor=12))

    with patch.object(script, "send", side_effect=deliver) as send:
        cursor._release_rows()
    assert send.call_args.args[0].frame == f.Release(12)


def test_result_does_not_appear_complete_if_another_thread_closes_the_connection() -> None:
    script = Script()
    cursor = reading(script, [1], cursor=10)
    (result,) = cursor.connection._state.open_results
    with patch.object(cursor, "_load", side_effect=lambda rows: result.release()):
        script.play(cursor._next_page(), page([2], cursor=11))
    assert cursor._has_more_pages


def test_row_factory_sees_description() -> None:
    connection = SimpleNamespace(
        row_factory=Row, _state=SimpleNamespace(detect_types=0), text_factory=str
    )
    base = BaseCursor(connection)
    base._set_result(statement_traits("SELECT x"), StatementResult(None, page([1]), 1, "a:1", 5), 0)
    assert [row["x"] for row in base._page] == [1]


def test_counts_apply_only_to_writes() -> None:
    connection = SimpleNamespace(
        row_factory=None, _state=SimpleNamespace(detect_types=0), text_factory=str
    )
    base = BaseCursor(connection)
    for sql, rowcount in [
        ("CREATE TABLE t(a)", -1),
        ("UPDATE t SET a=1", 1),
        ("INSERT INTO t VALUES(1)", 1),
        ("DELETE FROM t", 1),
    ]:
        base._reset_result()
        response = decode_result(done().payload)
        assert isinstance(response, Done)
        base._set_result(statement_traits(sql), StatementResult(response, None, 1, "a:1", 5), 0)
        assert base.rowcount == rowcount
