"""Fixtures that provide a fake cluster and connections to it."""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, connect
from raftsql_driver.network import race
from tests.driver.fake import FakeServer
from tests.support.ports import free_port


@pytest.fixture
def unused_tcp_port() -> int:
    return free_port()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeServer]:
    monkeypatch.setattr(race, "ATTEMPT_DELAY_S", 600.0)  # Tests count the server's connections.
    server = FakeServer(1).start()
    yield server
    server.stop()


@pytest.fixture
def three() -> Iterator[FakeServer]:
    server = FakeServer(3).start()
    yield server
    server.stop()


@pytest.fixture
def connection(server: FakeServer) -> Iterator[Connection]:
    connection = connect(server.url, timeout=10)
    yield connection
    connection.close()


@pytest.fixture
async def aconnection(server: FakeServer) -> AsyncIterator[AsyncConnection]:
    connection = await AsyncConnection.connect(server.url, timeout=10)
    yield connection
    await connection.close()


@pytest.fixture
def table(connection: Connection) -> Any:
    connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT)")
    connection.commit()
    return connection
