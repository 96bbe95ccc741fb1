"""`run_transaction` retries a transaction from the start if the cluster rolls it back."""

from typing import Any

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import Engine, create_engine, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker
from sqlalchemy.orm import sessionmaker

import raftsql
from raftsql.sqlalchemy import run_async_transaction, run_transaction
from tests.support import slow_transaction
from tests.support.nodes import Nodes

pytestmark = pytest.mark.e2e
READ = text("SELECT n FROM counter")
WRITE = text("UPDATE counter SET n = :n")


@pytest.fixture
def counter(engine: Engine) -> Engine:
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE counter(n INTEGER UNIQUE)"))
        connection.execute(text("INSERT INTO counter VALUES(0)"))
    return engine


def count(engine: Engine) -> int:
    with engine.connect() as connection:
        return int(connection.scalar(READ) or 0)


class ConflictingIncrement:
    """A read-modify-write increment.

    Another client writes between the read and the write, which causes a conflict.
    """

    def __init__(self, engine: Engine, times: int) -> None:
        self.engine = engine
        self.times = times
        self.levels: list[str | None] = []

    def inject_conflict(self, driver_connection: Any) -> None:
        self.levels.append(driver_connection.isolation_level)
        if len(self.levels) <= self.times:
            with self.engine.begin() as other:
                other.execute(text("UPDATE counter SET n = n + 10"))

    def __call__(self, connection: Any) -> str:
        number = connection.scalar(READ)
        self.inject_conflict(connection.connection.driver_connection)
        connection.execute(WRITE, {"n": number + 1})
        return "done"

    def in_session(self, session: Any) -> str:
        return self(session.connection())

    async def run_async(self, connection: Any) -> str:
        number = await connection.scalar(READ)
        self.inject_conflict((await connection.get_raw_connection()).driver_connection)
        await connection.execute(WRITE, {"n": number + 1})
        return "done"

    async def run_async_in_session(self, session: Any) -> str:
        return await self.run_async(await session.connection())


def test_conflicting_transaction_is_retried_with_write_lock(counter: Engine) -> None:
    work = ConflictingIncrement(counter, 1)
    assert run_transaction(counter, work) == "done"
    assert work.levels == ["SERIALIZABLE", "SERIALIZABLE IMMEDIATE"]
    assert count(counter) == 11


@pytest.mark.smoke
def test_orm_session_is_retried(counter: Engine) -> None:
    work = ConflictingIncrement(counter, 1)
    assert run_transaction(sessionmaker(counter), work.in_session) == "done"
    assert work.levels == ["SERIALIZABLE", "SERIALIZABLE IMMEDIATE"]
    assert count(counter) == 11


async def test_async_transaction_is_retried(counter: Engine, aengine: AsyncEngine) -> None:
    connection, session = ConflictingIncrement(counter, 1), ConflictingIncrement(counter, 1)
    assert await run_async_transaction(aengine, connection.run_async) == "done"
    maker = async_sessionmaker(aengine)
    assert await run_async_transaction(maker, session.run_async_in_session) == "done"
    assert connection.levels == session.levels == ["SERIALIZABLE", "SERIALIZABLE IMMEDIATE"]
    assert count(counter) == 22


def test_retries_are_limited(counter: Engine) -> None:
    work = ConflictingIncrement(counter, 1)
    with pytest.raises(DBAPIError) as caught:
        run_transaction(counter, work, max_retries=0)
    assert isinstance(caught.value.orig, raftsql.SerializationFailure)
    assert len(work.levels) == 1
    assert count(counter) == 10


def test_next_borrower_after_conflict_takes_no_lock(counter: Engine) -> None:
    with counter.connect() as rival:  # The pool then lends the same connection twice.
        for _ in range(2):
            with counter.connect() as connection:
                connection.execution_options(isolation_level="SERIALIZABLE").scalar(READ)
                rival.execute(text("UPDATE counter SET n = n + 1"))
                rival.commit()
                with pytest.raises(DBAPIError) as caught:
                    connection.execute(WRITE, {"n": 0})
                assert isinstance(caught.value.orig, raftsql.SerializationFailure)


def test_permanent_error_is_not_retried(counter: Engine) -> None:
    calls = []

    def work(connection: Any) -> None:
        calls.append(1)
        connection.execute(text("INSERT INTO counter VALUES(0)"))

    with pytest.raises(IntegrityError):
        run_transaction(counter, work)
    assert len(calls) == 1


async def test_unknown_outcome_is_not_retried(aengine: AsyncEngine) -> None:
    calls = []

    async def work(connection: Any) -> None:
        calls.append(1)
        raise DBAPIError("COMMIT", None, raftsql.OutcomeUnknown("the write may have been applied"))

    with pytest.raises(DBAPIError, match="OutcomeUnknown"):
        await run_async_transaction(aengine, work)
    assert len(calls) == 1


def test_timed_out_transaction_is_not_retried() -> None:
    with Nodes(1, *slow_transaction.FLAGS) as nodes:
        engine = create_engine(nodes.url)
        stall = slow_transaction.Stall(nodes.url)

        def work(connection: Any) -> None:
            connection.execute(text("CREATE TABLE t(a)"))
            stall()
            connection.execute(text("INSERT INTO t VALUES(1)"))

        with pytest.raises(DBAPIError) as caught:
            run_transaction(engine, work)
        assert isinstance(caught.value.orig, raftsql.TransactionTimeout)
        assert not caught.value.connection_invalidated
        assert stall.calls == 1
        engine.dispose()


@pytest.mark.parametrize("limit", ["timeout", "statement_timeout"])
@pytest.mark.parametrize("prefix", ["", "INSERT INTO slow "], ids=["read", "write"])
def test_timeout_in_nested_transaction_is_not_hidden(
    engine: Engine, limit: str, prefix: str
) -> None:
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    with engine.connect() as connection:
        driver = connection.connection.driver_connection
        connection.exec_driver_sql("CREATE TABLE slow(a)")
        connection.exec_driver_sql("INSERT INTO slow VALUES (1)")

        def time_out() -> None:
            with connection.begin_nested():
                if limit == "timeout":
                    driver.timeout = 0.5
                else:
                    driver.execute("PRAGMA statement_timeout = 200")
                try:
                    connection.exec_driver_sql(prefix + endless)
                finally:
                    driver.timeout = 60

        with pytest.raises(DBAPIError) as caught:
            time_out()
        assert type(caught.value.orig) is raftsql.TimedOut
        connection.rollback()
        assert connection.exec_driver_sql("SELECT * FROM slow").all() == []
