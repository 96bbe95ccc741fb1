from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import pytest

import raftsql
from tests.reads.clients import Connect, unique_name
from tests.support.nodes import STABLE_LEADER
from tests.support.secure_cluster import Secured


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
def connect() -> Iterator[Connect]:
    """Connects like a new process, which shares no stream with other connections."""
    with ExitStack() as stack:

        def open_connection(url: str, **options: Any) -> Any:
            defaults = {"autocommit": True, "timeout": 30, "application_name": unique_name()}
            return stack.enter_context(closing(raftsql.connect(url, **defaults | options)))

        yield open_connection
