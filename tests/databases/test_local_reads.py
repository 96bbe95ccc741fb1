"""Local reads on a cluster with several databases.

Local reads make idle nodes much busier, so the other tests of clients don't enable them.
"""

from pathlib import Path

import pytest

from tests.databases.tls_cluster import WHERE, Databases
from tests.support.local_reads import LOCAL_READS, read_locally
from tests.support.nodes import NO_ELECTIONS

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def test_local_reads_use_the_directory_of_the_database(tmp_path: Path) -> None:
    with Databases(tmp_path, *NO_ELECTIONS, *LOCAL_READS) as cluster:
        cluster.query("main", "CREATE TABLE here AS SELECT 'main' AS name")
        cluster.create("shop")
        replica = cluster.nodes[1].directory
        for name in ("shop", "main"):
            with cluster.open(name, replica=replica, consistency="session") as local:
                local.read_barrier()
                assert read_locally(local, WHERE) == [(name,)]
