"""Concurrent read-modify-write transactions on three real nodes."""

import asyncio
from typing import Any

import pytest

import raftsql
from tests.support.admin_cluster import AdminCluster

pytestmark = pytest.mark.e2e

SAVERS = 8
SAVES_EACH = 30
COUNTERS = 8
COUNTS_EACH = 10


async def connect(nodes: AdminCluster, first_node: int) -> Any:
    rotated = nodes.addresses[first_node % 3 :] + nodes.addresses[: first_node % 3]
    url = f"raftsql://{','.join(rotated)}/"
    return await raftsql.AsyncConnection.connect(url, autocommit=True, timeout=60)


async def increment(connection: Any, row: int) -> None:
    """Increment a row with a SELECT and an UPDATE, as an ORM does."""
    await connection.execute("BEGIN")
    cursor = await connection.execute("SELECT n FROM t WHERE id = ?", (row,))
    ((n,),) = await cursor.fetchall()
    await connection.execute("UPDATE t SET n = ? WHERE id = ?", (n + 1, row))
    await connection.commit()


async def increment_separate_rows(nodes: AdminCluster) -> tuple[int, list[int]]:
    """Increment rows while other rows are updated. Return the update count and the final values."""
    writer = await connect(nodes, 0)
    await writer.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, n)")
    await writer.executemany("INSERT INTO t VALUES(?, 0)", [(row,) for row in range(1000)])

    stop = asyncio.Event()

    async def write(row: int) -> int:
        written = 0
        while not stop.is_set():
            await writer.execute("UPDATE t SET n = n + 1 WHERE id = ?", (row + written % 100,))
            written += 1
        return written

    async def save(row: int) -> None:
        connection = await connect(nodes, row)
        for _ in range(SAVES_EACH):
            await increment(connection, row)
        await connection.close()

    others = [asyncio.create_task(write(100 * number)) for number in range(1, 9)]
    await asyncio.gather(*(save(row) for row in range(SAVERS)))
    stop.set()
    written = sum(await asyncio.gather(*others))
    cursor = await writer.execute("SELECT n FROM t WHERE id < ? ORDER BY id", (SAVERS,))
    rows = [n for (n,) in await cursor.fetchall()]
    await writer.close()
    return written, rows


def test_writes_to_other_rows_cause_no_serialization_failure(nodes: AdminCluster) -> None:
    written, rows = asyncio.run(increment_separate_rows(nodes))
    assert rows == [SAVES_EACH] * SAVERS
    assert written > 0, "there were no concurrent writes"


async def increment_same_row(nodes: AdminCluster) -> tuple[int, int]:
    """Increment one row from concurrent clients.

    Return the row's final value and the number of serialization failures.
    """
    first = await connect(nodes, 0)
    await first.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, n)")
    await first.execute("INSERT INTO t VALUES(1, 0)")

    async def count(first_node: int) -> int:
        connection, failures, counted = await connect(nodes, first_node), 0, 0
        while counted < COUNTS_EACH:
            try:
                await increment(connection, 1)
                counted += 1
            except raftsql.SerializationFailure:
                failures += 1
                await connection.rollback()
        await connection.close()
        return failures

    failures = sum(await asyncio.gather(*(count(first_node) for first_node in range(COUNTERS))))
    cursor = await first.execute("SELECT n FROM t")
    ((total,),) = await cursor.fetchall()
    await first.close()
    return total, failures


def test_concurrent_increments_lose_no_update(nodes: AdminCluster) -> None:
    total, failures = asyncio.run(increment_same_row(nodes))
    assert total == COUNTERS * COUNTS_EACH
    assert failures, "the transactions never conflicted"
