"""Tests for the SQLAlchemy dialect with `isolation_level="CONCURRENT"`."""

from typing import Any

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import Connection, Engine, create_engine, text
from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker
from sqlalchemy.orm import sessionmaker

from raftsql.sqlalchemy import run_async_transaction, run_transaction

pytestmark = pytest.mark.e2e

READ = text("SELECT n FROM counter")


class Increment:
    """An increment whose first attempt conflicts at COMMIT."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.levels: list[str] = []
        with engine.begin() as connection:
            connection.execute(text("CREATE TABLE counter AS SELECT 0 AS n"))

    def __call__(self, connection: Connection) -> None:
        self.levels.append(connection.get_isolation_level())
        n = connection.scalar(READ)
        with connection.begin_nested():
            connection.execute(text("UPDATE counter SET n = :n + 1"), {"n": n})
        if self.levels == ["CONCURRENT"]:
            with self.engine.begin() as other:
                other.execute(text("UPDATE counter SET n = n + 10"))

    def in_session(self, session: Any) -> None:
        self(session.connection())

    def assert_retried_with_write_lock(self) -> None:
        assert self.levels == ["CONCURRENT", "SERIALIZABLE IMMEDIATE"]
        with self.engine.connect() as connection:
            assert connection.scalar(READ) == 11


@pytest.mark.parametrize("uses_session", [False, True])
def test_conflict_at_commit_is_retried(engine: Engine, uses_session: bool) -> None:
    work = Increment(engine)
    concurrent = create_engine(engine.url, isolation_level="CONCURRENT")
    if uses_session:
        run_transaction(sessionmaker(concurrent), work.in_session)
    else:
        run_transaction(concurrent, work)
    work.assert_retried_with_write_lock()
    with concurrent.connect() as connection:
        assert connection.get_isolation_level() == "CONCURRENT"
    concurrent.dispose()


@pytest.mark.parametrize("uses_session", [False, True])
async def test_async_conflict_at_commit_is_retried(
    engine: Engine, aengine: AsyncEngine, uses_session: bool
) -> None:
    work = Increment(engine)
    concurrent = aengine.execution_options(isolation_level="CONCURRENT")
    if uses_session:
        maker = async_sessionmaker(concurrent)
        await run_async_transaction(maker, lambda session: session.run_sync(work.in_session))
    else:
        await run_async_transaction(concurrent, lambda connection: connection.run_sync(work))
    work.assert_retried_with_write_lock()
