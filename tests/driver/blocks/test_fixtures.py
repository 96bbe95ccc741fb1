"""The usual pytest fixtures, whose blocks contain a test's writes. Some fail only at teardown."""

from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from typing import Any, Final

import pytest
import pytest_asyncio

import raftsql
from raftsql_driver.redirect import connection as redirected
from tests.driver.fake import FakeServer
from tests.support.interrupts import Failure

INSERT: Final = "INSERT INTO t VALUES(1)"
COUNT: Final = "SELECT count(*) FROM t"

TWICE = pytest.mark.parametrize("turn", range(2))


@pytest.fixture(scope="class")
def url() -> Iterator[str]:
    """Yield the URL of an empty table, and check that the fixtures leave nothing in it."""
    server = FakeServer(1).start()
    server.query("CREATE TABLE t(a)")
    yield server.url
    left = server.query(COUNT)
    server.stop()
    assert left == [(0,)]


@pytest.fixture
def rolled_back(url: str) -> Iterator[Any]:
    with closing(raftsql.connect(url, autocommit=True)) as c, suppress(Failure), c.transaction():
        yield c
        raise Failure


@pytest.fixture(scope="class")
def seeded(url: str) -> Iterator[Any]:
    with closing(raftsql.connect(url, autocommit=True)) as c, suppress(Failure), c.transaction():
        c.execute(INSERT)
        yield c
        raise Failure


@pytest.fixture
def savepoint(seeded: Any) -> Iterator[Any]:
    with suppress(Failure), seeded.transaction():
        yield seeded
        raise Failure


@pytest_asyncio.fixture(loop_scope="class")
async def async_rolled_back(url: str) -> AsyncIterator[Any]:
    async with await raftsql.AsyncConnection.connect(url, autocommit=True) as c:
        with suppress(Failure):
            async with c.transaction():
                yield c
                raise Failure


@pytest_asyncio.fixture(scope="class", loop_scope="class")
async def async_seeded(url: str) -> AsyncIterator[Any]:
    async with await raftsql.AsyncConnection.connect(url, autocommit=True) as c:
        with suppress(Failure):
            async with c.transaction():
                await c.execute(INSERT)
                yield c
                raise Failure


@pytest_asyncio.fixture(loop_scope="class")
async def async_savepoint(async_seeded: Any) -> AsyncIterator[Any]:
    with suppress(Failure):
        async with async_seeded.transaction():
            yield async_seeded
            raise Failure


class TestTransactionPerTest:
    @TWICE
    def test_is_isolated(self, rolled_back: Any, turn: int) -> None:
        with rolled_back.transaction():
            rolled_back.execute(INSERT)
        assert rolled_back.execute(COUNT).fetchone() == (1,)


class TestSavepointPerTest:
    @TWICE
    def test_is_isolated(self, savepoint: Any, turn: int) -> None:
        savepoint.execute(INSERT)
        assert savepoint.execute(COUNT).fetchone() == (2,)


@pytest.mark.asyncio(loop_scope="class")
class TestAsyncTransactionPerTest:
    @TWICE
    async def test_is_isolated(self, async_rolled_back: Any, turn: int) -> None:
        await async_rolled_back.execute(INSERT)
        assert await (await async_rolled_back.execute(COUNT)).fetchone() == (1,)


@pytest.mark.asyncio(loop_scope="class")
class TestAsyncSavepointPerTest:
    @TWICE
    async def test_is_isolated(self, async_savepoint: Any, turn: int) -> None:
        await async_savepoint.execute(INSERT)
        assert await (await async_savepoint.execute(COUNT)).fetchone() == (2,)


class TestWithConnection:
    """The usual fixture for sqlite3, which must still clean up after a test's rollback."""

    @pytest.fixture(params=["driver", "redirect"])
    def c(self, request: pytest.FixtureRequest, url: str) -> Iterator[Any]:
        if request.param == "driver":
            c = raftsql.connect(url)
        else:
            c = redirected.connect(redirected.RedirectTarget(url), "app.db")
        with closing(c), c:
            c.execute(INSERT)
            yield c
            c.execute("DELETE FROM t")

    def test_block_commits(self, c: Any) -> None:
        with c:
            c.execute(INSERT)
        assert not c.in_transaction

    def test_calls_rollback(self, c: Any) -> None:
        c.execute(INSERT)
        c.rollback()
        assert c.execute(COUNT).fetchone() == (0,)

    def test_block_fails(self, c: Any) -> None:
        with suppress(Failure), c:
            c.execute(INSERT)
            raise Failure
        assert c.execute(COUNT).fetchone() == (0,)
