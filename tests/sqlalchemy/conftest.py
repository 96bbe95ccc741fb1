"""Fixtures that provide engines on real nodes. Each test file gets its own cluster."""

from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

import pytest

from tests.support.admin_cluster import AdminCluster

if TYPE_CHECKING:
    from sqlalchemy import Engine
    from sqlalchemy.ext.asyncio import AsyncEngine


collect_ignore = ["suite"]  # SQLAlchemy's own suite is run by tests/sqlalchemy/suite.


@pytest.fixture
def engine(nodes: AdminCluster) -> Iterator[Engine]:
    """Yield an engine for an empty database."""
    from sqlalchemy import create_engine

    engine = create_engine(f"raftsql://{nodes.addresses[0]}/")
    yield engine
    engine.dispose()


@pytest.fixture
async def aengine(engine: Engine) -> AsyncIterator[AsyncEngine]:
    """Yield an asyncio engine for an empty database."""
    from sqlalchemy.ext.asyncio import create_async_engine

    aengine = create_async_engine(engine.url.set(drivername="raftsql+aio"))
    yield aengine
    await aengine.dispose()
