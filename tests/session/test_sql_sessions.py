"""SQL sessions: chunks of rows, charges to the quota, and the store of kept sessions."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftsql.limits.quota import CONNECTION_BYTES
from raftsql.session.sql.errors import Category, SqlSessionError
from raftsql.session.sql.limits import CHUNK_CELLS, IDLE_SECONDS, STATELESS_IDLE_SECONDS
from raftsql.session.sql.session import SqlSession
from raftsql.session.sql.store import SqlSessionStore
from tests.support.console import Served, served

NUMBERS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 5000) "


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Served]:
    async with served(tmp_path) as node:
        yield node


@pytest.fixture
async def session(node: Served) -> AsyncIterator[SqlSession]:
    async with node.host.sql_sessions.open(None, "test") as session:
        yield session


async def test_streams_all_rows_in_small_chunks(session: SqlSession) -> None:
    chunks = []
    statement = await session.prepare(NUMBERS + "SELECT i, -i FROM n")
    async with await session.stream(statement) as rows:
        while chunk := await rows.fetch(list):
            chunks.append(chunk)
    assert [row for chunk in chunks for row in chunk] == [(i, -i) for i in range(1, 5001)]
    assert max(map(len, chunks)) <= CHUNK_CELLS // 2


async def test_size_limit_applies_only_to_reads(node: Served, session: SqlSession) -> None:
    memory = node.host.sql_sessions.memory_charge(None)
    await session.run("CREATE TABLE t(x)")
    write = await session.stream(await session.prepare("INSERT INTO t VALUES (1) RETURNING x"))
    assert (await write.collect(lambda _: b"large", memory, max_bytes=1)).chunks == [b"large"]
    read = await session.stream(await session.prepare("SELECT x FROM t"))
    with pytest.raises(SqlSessionError) as caught:
        await read.collect(lambda _: b"large", memory, max_bytes=1)
    assert caught.value.category is Category.RESULT_TOO_LARGE


async def test_charges_stored_sql_until_session_closes(node: Served, session: SqlSession) -> None:
    for length in (5_000, 1_000):
        assert session.stored_sql.add(1, "x" * length)
        assert node.charged == CONNECTION_BYTES + length
    for _ in range(2):
        await session.close()
        assert node.charged == 0


async def test_store_expires_only_idle_sessions(session: SqlSession) -> None:
    now = 0.0
    store = SqlSessionStore(lambda: now)
    await session.run("BEGIN")
    token = store.keep(session, "ann")
    now += STATELESS_IDLE_SECONDS + 1
    await store.expire()
    assert store.borrow(token, "ann") is session
    assert store.take(token, "ann") is None
    now += IDLE_SECONDS + 1
    await store.expire()
    assert session.in_transaction
    store.give_back(token)
    now += IDLE_SECONDS + 1
    await store.expire()
    assert not session.in_transaction
    with pytest.raises(SqlSessionError) as caught:
        store.take(token, "ann")
    assert caught.value.category is Category.SESSION_EXPIRED
