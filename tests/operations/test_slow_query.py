"""One slow query doesn't hold up the other reads of its user."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support.nodes import Cluster
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.e2e

COUNT = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?) SELECT max(i) FROM n"
)


def test_user_reads_beside_own_slow_query_with_two_workers(cluster: Cluster) -> None:
    """Two workers are the default for a memory limit of 1 GiB."""
    node = cluster.node("--max-read-workers", "2").start().wait_until_ready()
    AdminClient(parse(node.url)).add_user("root", "root-password", "admin")
    url = f"raftsql://root:root-password@{node.address}/"
    with (
        closing(raftsql.connect(url, autocommit=True, timeout=10 * WAIT_TIMEOUT_SECONDS)) as slow,
        closing(raftsql.connect(url, autocommit=True, timeout=WAIT_TIMEOUT_SECONDS)) as other,
        ThreadPoolExecutor() as threads,
    ):
        cpu_before = node.cpu_seconds()
        endless = threads.submit(slow.execute, COUNT, [-1])
        try:
            wait_until(lambda: node.cpu_seconds() > cpu_before + 1, "the slow query to run")
            assert other.execute(COUNT, [200_000]).fetchall() == [(200_000,)]
            assert not endless.done()
        finally:
            slow.interrupt()
