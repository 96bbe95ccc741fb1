"""`executemany()`, tested against the fake cluster."""

import tracemalloc
from collections.abc import Iterator
from itertools import repeat
from typing import Any

import pytest

from raftsql_common import frames as f
from raftsql_common import spool
from raftsql_common.stored_types import Work
from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, connect
from raftsql_driver.sql import conversion
from raftsql_driver.transactions import bulk
from tests.driver.fake import FakeServer

INSERT = "INSERT INTO t(a) VALUES(?)"
COUNT = "SELECT count(*) FROM t"
TWO_CHUNKS = 12_000


def test_executemany_counts_rows_in_chunks(server: FakeServer, table: Connection) -> None:
    before = server.seen["Run"]
    cursor = table.executemany("INSERT INTO t(b) VALUES(?)", ([str(n)] for n in range(25_000)))
    assert cursor.rowcount == 25_000
    assert server.seen["Run"] - before == 3
    table.commit()
    assert server.query("SELECT count(*) FROM t") == [(25_000,)]


def with_duplicate(count: int) -> Iterator[tuple[int]]:
    """Yield `count` distinct keys, followed by a duplicate."""
    yield from ((number,) for number in range(count))
    yield (0,)


def with_exception(count: int) -> Iterator[tuple[int]]:
    yield from ((number,) for number in range(count))
    raise KeyError("the input is truncated")


@pytest.mark.parametrize("container", [list, iter])
@pytest.mark.parametrize("count", [600, TWO_CHUNKS])
def test_autocommit_executemany_is_atomic(
    server: FakeServer, table: Connection, count: int, container: Any
) -> None:
    table.autocommit = True
    cursor = table.cursor()
    with pytest.raises(errors.IntegrityError):
        cursor.executemany(INSERT, container(with_duplicate(count)))
    assert server.query(COUNT) == [(0,)]
    assert (cursor.rowcount, table.total_changes) == (0, 0)
    assert not table.in_transaction


@pytest.mark.parametrize("container", [list, iter])
@pytest.mark.parametrize("count", [600, TWO_CHUNKS])
async def test_async_autocommit_executemany_is_atomic(
    server: FakeServer, aconnection: AsyncConnection, count: int, container: Any
) -> None:
    await aconnection.set_autocommit(True)
    await aconnection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY)")
    with pytest.raises(errors.IntegrityError):
        await aconnection.executemany(INSERT, container(with_duplicate(count)))
    assert server.query(COUNT) == [(0,)]


def test_autocommit_executemany_writes_nothing_if_input_is_invalid(
    server: FakeServer, table: Connection
) -> None:
    table.autocommit = True
    with pytest.raises(KeyError):
        table.executemany(INSERT, with_exception(TWO_CHUNKS))
    with pytest.raises(errors.ProgrammingError):
        table.executemany(INSERT, [(None,)] * TWO_CHUNKS + [(object(),)])
    assert server.query(COUNT) == [(0,)]


def test_autocommit_executemany_updates_counters(table: Connection) -> None:
    table.autocommit = True
    before = table.bookmark
    assert table.executemany(INSERT, [(None,)] * TWO_CHUNKS).rowcount == TWO_CHUNKS
    assert table.total_changes == TWO_CHUNKS
    assert table.bookmark != before


def test_autocommit_executemany_sends_one_chunk_as_one_request(
    server: FakeServer, table: Connection
) -> None:
    table.autocommit = True
    sent = len(server.frames)
    table.executemany(INSERT, [(None,)] * 10_000)
    assert [type(frame) for frame in server.frames[sent:]] == [f.Run]


def test_autocommit_executemany_reads_input_before_taking_write_lock(
    server: FakeServer, table: Connection
) -> None:
    def rows() -> Iterator[tuple[None]]:
        yield from [(None,)] * TWO_CHUNKS
        table.execute(INSERT, (None,))

    table.autocommit = True
    table.executemany(INSERT, rows())
    assert server.query(COUNT) == [(TWO_CHUNKS + 1,)]


class NthRequestFault:
    """A replacement for `Faults.should_inject` that injects a fault into only the nth request."""

    def __init__(self, fault: str, nth: int) -> None:
        self.fault, self.remaining = fault, nth

    def __call__(self, name: str) -> bool:
        if name != self.fault:
            return False
        self.remaining -= 1
        return self.remaining == 0


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["break_before", "break_after"])
@pytest.mark.parametrize("nth", [1, 2, 3], ids=["first chunk", "second chunk", "commit"])
def test_autocommit_executemany_is_applied_once_if_connection_breaks(
    three: FakeServer, fault: str, nth: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = connect(three.url, autocommit=True, timeout=10)
    connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY)")
    monkeypatch.setattr(spool, "MAX_MEMORY_BYTES", 1_000)
    injector = NthRequestFault(fault, nth)
    monkeypatch.setattr(three.faults, "should_inject", injector)
    cursor = connection.executemany(INSERT, ((None,) for _ in range(TWO_CHUNKS)))
    assert injector.remaining <= 0
    assert cursor.rowcount == connection.total_changes == TWO_CHUNKS
    assert three.query(COUNT) == [(TWO_CHUNKS,)]
    connection.close()


def test_autocommit_executemany_writes_nothing_if_rows_exceed_transaction_size(
    server: FakeServer, table: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "MAX_TRANSACTION_BYTES", 50_000)
    table.autocommit = True
    with pytest.raises(errors.DataError, match="50000"):
        table.executemany(INSERT, repeat((None,), 100_000))
    assert server.query(COUNT) == [(0,)]


def test_autocommit_executemany_keeps_large_input_out_of_memory(table: Connection) -> None:
    size = 100_000

    def rows() -> Iterator[tuple[bytes]]:
        yield from ((bytes(size),) for _ in range(300))
        raise KeyError("the input is truncated")

    table.autocommit = True
    tracemalloc.start()
    try:
        with pytest.raises(KeyError):
            table.executemany("INSERT INTO t(b) VALUES(?)", rows())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 2 * spool.MAX_MEMORY_BYTES + 4 * conversion.MAX_CHUNK_BYTES < 300 * size


def test_executemany_rejects_its_own_cursor_as_input(table: Connection) -> None:
    """If a cursor could be its own input, executemany() would silently write nothing, because it
    discards the cursor's rows before it reads the input.
    """
    cursor = table.execute("SELECT 1 UNION ALL SELECT 2")
    with pytest.raises(errors.ProgrammingError, match="Recursive use of cursors"):
        cursor.executemany("INSERT INTO t(a) VALUES(?)", (row for row in cursor))
    assert list(cursor) == []
    assert cursor.executemany("INSERT INTO t(a) VALUES(?)", [(1,)]).rowcount == 1


def test_executemany_accepts_mappings_and_large_rows(server: FakeServer, table: Connection) -> None:
    before = server.seen["Run"]
    rows_ = [{"b": "x" * 400_000} for _ in range(6)]
    assert table.executemany("INSERT INTO t(b) VALUES(:b)", rows_).rowcount == 6
    bodies = [len(x.body) for x in server.frames if isinstance(x, f.Run) and x.work == Work.MANY]
    assert server.seen["Run"] - before == 6 or max(bodies) <= 1 << 20


def test_executemany_with_no_rows_does_nothing(server: FakeServer, table: Connection) -> None:
    assert table.executemany("DELETE FROM t WHERE a=?", []).rowcount == 0


@pytest.mark.parametrize("sql", ["SELECT 1", "CREATE TABLE x(a)", "PRAGMA user_version"])
def test_executemany_rejects_statements_other_than_dml(table: Connection, sql: str) -> None:
    with pytest.raises(errors.ProgrammingError, match="INSERT, UPDATE"):
        table.executemany(sql, [(1,)])


def test_executemany_in_a_transaction_is_atomic(server: FakeServer, table: Connection) -> None:
    rows_ = [(n,) for n in range(20_000)] + [(5,)]
    with pytest.raises(errors.IntegrityError), table:
        table.executemany("INSERT INTO t(a) VALUES(?)", rows_)
    assert server.query("SELECT count(*) FROM t") == [(0,)]


def test_failed_row_in_transaction_is_reported_and_earlier_rows_remain(
    server: FakeServer, table: Connection
) -> None:
    rows_ = [(n,) for n in range(20_000)] + [(5,), (20_001,)]
    with pytest.raises(errors.IntegrityError) as caught:
        table.executemany("INSERT INTO t(a) VALUES(?)", rows_)
    assert caught.value.row == 20_000
    assert str(caught.value) == "UNIQUE constraint failed: t.a"
    assert "row 20000" in caught.value.__notes__[0]
    table.commit()
    assert server.query("SELECT count(*) FROM t") == [(20_000,)]


def test_partly_failed_first_chunk_begins_transaction(
    server: FakeServer, table: Connection
) -> None:
    with pytest.raises(errors.DatabaseError) as caught:
        table.executemany("INSERT INTO t(a) VALUES(?)", [(1,), (2,), ("x",), (4,)])
    assert caught.value.row == 2
    table.commit()
    assert server.query("SELECT a FROM t") == [(1,), (2,)]


@pytest.mark.parametrize("reused", ["list", "dict", "bytearray"])
def test_executemany_binds_each_row_before_iterator_reuses_it(
    server: FakeServer, table: Connection, reused: str
) -> None:
    values = [b"%d" % number for number in range(600)]

    def rows() -> Iterator[Any]:
        row: Any = {} if reused == "dict" else [None]
        buffer = bytearray()
        for value in values:
            buffer[:] = row["b" if reused == "dict" else 0] = value
            yield (buffer,) if reused == "bytearray" else row

    marker = ":b" if reused == "dict" else "?"
    table.executemany(f"INSERT INTO t(b) VALUES({marker})", rows())
    table.commit()
    assert server.query("SELECT b FROM t ORDER BY a") == [(value,) for value in values]
