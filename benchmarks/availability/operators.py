"""Routine operations on a raftsql cluster."""

from contextlib import closing
from pathlib import Path
from typing import Any

from benchmarks import plan
from benchmarks.systems import raftsql
from benchmarks.systems.base import Client, System, free_port, output_of, wait_for

LONG_SECONDS = 600.0
"""The timeout for an operation on the whole database."""

_ROWS_PER_STATEMENT = 20_000


class Operator:
    """Administers one cluster."""

    def __init__(self, system: System, cluster: Any) -> None:
        self.system, self.cluster = system, cluster

    def connect(self) -> Client:
        """Return a client of the leader, with a long timeout."""
        return raftsql.Client(
            self.cluster.endpoint(), timeout=LONG_SECONDS, statement_timeout=LONG_SECONDS
        )

    def execute(self, sql: str) -> None:
        with closing(self.connect()) as client:
            client.execute(sql)

    def load(self, keys: range) -> None:
        """Add to the large table. The order of its values differs from the order of its keys."""
        table, padding = plan.BIG_TABLE, plan.BIG_RECORD_BYTES - 10
        with closing(self.connect()) as client:
            for first in keys[::_ROWS_PER_STATEMENT]:
                client.execute(
                    f"INSERT INTO {table.name} WITH RECURSIVE n (i) AS (SELECT {first} UNION ALL"
                    f" SELECT i + 1 FROM n LIMIT {min(keys.stop - first, _ROWS_PER_STATEMENT)})"
                    f" SELECT i, printf('%d%.{padding}c', i * 7919 % {keys.stop}, 'x') FROM n"
                )

    def add_node(self) -> None:
        """Start a fourth node, and wait until it serves."""
        self.cluster.ports.append(free_port())
        self.cluster.peer_ports.append(free_port())
        self.cluster.start_node(len(self.cluster.ports) - 1)
        wait_for(self.cluster.find_leader, "the new node", LONG_SECONDS, interval=0.5)

    def vacuum(self) -> None:
        with closing(raftsql.Client(self.cluster.endpoint())) as client:
            if skipped := client.execute("VACUUM"):
                raise RuntimeError(f"VACUUM has skipped nodes: {skipped}")

    def back_up(self, path: Path) -> None:
        output_of(*raftsql.PROGRAM, "backup", path, "--url", raftsql.url_of(*self.cluster.ports))

    def term(self) -> int:
        return int(self.cluster.status(self.cluster.endpoint().ports[0])["term"])
