"""pytest fixtures that give each test of an application an empty database.

    def test_saves_user(raftsql_url):
        engine = create_engine(raftsql_url)

pytest loads this plugin automatically. The fixtures start one node in a temporary directory, which
requires `raftsql[server]`. Each pytest-xdist worker gets its own node.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftsql_driver.testing import clean, single_node_cluster


@pytest.fixture(scope="session")
def raftsql_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Return the URL of a cluster that all tests share. Its data is not reset between tests."""
    with single_node_cluster(tmp_path_factory.mktemp("raftsql")) as url:
        yield url


@pytest.fixture
def raftsql_url(raftsql_cluster: str) -> str:
    """Return the URL of the shared cluster, after dropping all its tables and views."""
    from raftsql_driver.connection.blocking import connect

    connection = connect(raftsql_cluster, autocommit=True)
    try:
        clean(connection)
    finally:
        connection.close()
    return raftsql_cluster
