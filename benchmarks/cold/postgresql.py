"""The PostgreSQL cluster of the other steps, with a host for each server."""

from pathlib import Path

import psycopg

from benchmarks.availability import hosts
from benchmarks.systems import postgresql
from benchmarks.systems.base import wait_for

SHARED_BUFFERS_KIB = hosts.MEMORY_BYTES // 4 // 1024
"""A quarter of the memory, as PostgreSQL's manual recommends."""


class Cluster(hosts.OwnHosts, postgresql.Cluster):
    launcher = "unshare", "--map-user=65534", "--map-group=65534"

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, flags=(f"--shared_buffers={SHARED_BUFFERS_KIB}kB",))

    def settle(self) -> None:
        """Also do the work of autovacuum, which would otherwise begin during a turn."""
        primary, *standbys = self.ports
        self._execute(primary, "VACUUM ANALYZE")
        self._execute(primary, "CHECKPOINT")
        behind = "SELECT 1 FROM pg_stat_replication WHERE replay_lsn < pg_current_wal_lsn()"
        wait_for(lambda: not self._execute(primary, behind), "the standbys", interval=0.2)
        for port in standbys:
            self._execute(port, "CHECKPOINT")

    def _execute(self, port: int, sql: str) -> int:
        with psycopg.connect(postgresql.conninfo(port), autocommit=True) as connection:
            return connection.execute(sql).rowcount
