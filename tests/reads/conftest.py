from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

import raftsql
from raftsql_driver.network import protocol
from tests.reads.clients import Connect, unique_name
from tests.reads.read_streams import wait_for_read_stream
from tests.support.nodes import STABLE_LEADER
from tests.support.secure_cluster import Secured


@pytest.fixture(autouse=True)
def patient_handovers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from making handovers time out."""
    monkeypatch.setattr("raftsql_driver.network.cluster.HANDOVER_S", 5.0)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """Three nodes with TLS and users. Any node may be the leader."""
    cluster = Secured(tmp_path_factory.mktemp("reads"), 3, *STABLE_LEADER)
    try:
        yield cluster.start().with_users()
    finally:
        cluster.stop()


@pytest.fixture
def root(secured: Secured) -> Iterator[Any]:
    """An admin's connection. The tables `counter` and `other` have one row, with n = 0."""
    with closing(secured.connect("root")) as connection:
        for table in ("counter", "other"):
            connection.executescript(
                f"DROP TABLE IF EXISTS {table}; CREATE TABLE {table}(n);"
                f"INSERT INTO {table} VALUES (0)"
            )
        yield connection


@pytest.fixture
def connect_new() -> Iterator[Connect]:
    """Connects like a new process, which shares no stream with other connections."""
    with ExitStack() as stack:

        def connect(url: str, **options: Any) -> Any:
            defaults = {"autocommit": True, "timeout": 30, "application_name": unique_name()}
            return stack.enter_context(closing(raftsql.connect(url, **defaults | options)))

        yield connect


@pytest.fixture
def connect_warm(connect_new: Connect) -> Connect:
    """Connects like a process that has already run many queries, and has a read stream."""

    def connect(url: str, **options: Any) -> Any:
        options.setdefault("application_name", unique_name())
        wait_for_read_stream(connect_new(url, **options | {"autocommit": True}))
        return connect_new(url, **options)

    return connect


@pytest.fixture(params=["warm", "new"])
def connect(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Connect:
    """Runs a test with read streams, and with main streams only."""
    if request.param == "new":
        monkeypatch.setattr(protocol, "QUERIES_BEFORE_HANDOVER", sys.maxsize)
    connect: Connect = request.getfixturevalue(f"connect_{request.param}")
    return connect
