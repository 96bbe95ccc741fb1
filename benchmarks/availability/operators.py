"""Routine operations, as each system's documentation describes them."""

import json
import shutil
import urllib.request
from abc import ABC, abstractmethod
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks import plan
from benchmarks.results import ETCD, RAFTSQL, RQLITE
from benchmarks.systems import raftsql
from benchmarks.systems.base import HOST, Client, System, free_port, output_of, wait_for

LONG_SECONDS = 600.0
"""The timeout for an operation on the whole database."""

_ROWS_PER_STATEMENT = 20_000


class Operator(ABC):
    """Administers one cluster."""

    def __init__(self, system: System, cluster: Any) -> None:
        self.system, self.cluster = system, cluster

    def connect(self) -> Client:
        """Return a client of the leader, with a long timeout."""
        return self.system.connect(replace(self.cluster.endpoint(), timeout=LONG_SECONDS))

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

    def vacuum(self) -> None:
        self.execute("VACUUM")

    def add_node(self) -> None:
        """Start a fourth node, and wait until it serves."""
        self.cluster.ports.append(free_port())
        self.cluster.peer_ports.append(free_port())
        self._start_new_node(len(self.cluster.ports) - 1)
        wait_for(self.cluster.find_leader, "the new node", LONG_SECONDS, interval=0.5)

    def _start_new_node(self, node: int) -> None:
        self.cluster.start_node(node)

    @abstractmethod
    def back_up(self, path: Path) -> None: ...

    @abstractmethod
    def term(self) -> int:
        """Return the leader's Raft term."""

    def _get(self, path: str, data: bytes | None = None) -> Any:
        url = f"http://{HOST}:{self.cluster.endpoint().ports[0]}{path}"
        request = urllib.request.Request(url, data, {"Content-Type": "application/json"})
        return urllib.request.urlopen(request, timeout=LONG_SECONDS)


class Raftsql(Operator):
    def connect(self) -> Client:
        return raftsql.Client(
            self.cluster.endpoint(), timeout=LONG_SECONDS, statement_timeout=LONG_SECONDS
        )

    def vacuum(self) -> None:
        with closing(raftsql.Client(self.cluster.endpoint())) as client:
            if skipped := client.execute("VACUUM"):
                raise RuntimeError(f"VACUUM has skipped nodes: {skipped}")

    def back_up(self, path: Path) -> None:
        output_of(*raftsql.PROGRAM, "backup", path, "--url", raftsql.url_of(*self.cluster.ports))

    def term(self) -> int:
        return int(self.cluster.status(self.cluster.endpoint().ports[0])["term"])


class Rqlite(Operator):
    def vacuum(self) -> None:
        """The client library would run the statement in a transaction."""
        with self._get("/db/execute", b'["VACUUM"]') as response:
            (result,) = json.load(response)["results"]
        if "error" in result:
            raise RuntimeError(result["error"])

    def back_up(self, path: Path) -> None:
        with self._get("/db/backup") as response, path.open("wb") as file:
            shutil.copyfileobj(response, file)

    def term(self) -> int:
        with self._get("/status") as response:
            return int(json.load(response)["store"]["raft"]["term"])

    def _start_new_node(self, node: int) -> None:
        program, *options = self.cluster.command(node)
        kept = [each for each in options if not each.startswith(("-bootstrap-expect", "-join"))]
        join = f"-join={HOST}:{self.cluster.peer_ports[0]}"
        self.cluster.start_node(node, [program, join, *kept])


class Etcd(Operator):
    def _control(self, port: int, *arguments: str | Path) -> None:
        timeout = f"--command-timeout={LONG_SECONDS:.0f}s"
        output_of("etcdctl", f"--endpoints={HOST}:{port}", timeout, *arguments)

    def load(self, keys: range) -> None:
        value = "x" * plan.BIG_RECORD_BYTES
        with closing(self.connect()) as client:
            for first in keys[::1000]:
                part = range(first, min(first + 1000, keys.stop))
                client.load(plan.BIG_TABLE.name, [(key, value) for key in part])

    def vacuum(self) -> None:
        for port in reversed(self.cluster.endpoint().ports):
            self._control(port, "defrag")

    def back_up(self, path: Path) -> None:
        self._control(self.cluster.endpoint().ports[0], "snapshot", "save", path)

    def term(self) -> int:
        with self._get("/v3/maintenance/status", b"{}") as response:
            return int(json.load(response)["raftTerm"])

    def _start_new_node(self, node: int) -> None:
        peer = f"--peer-urls=http://{HOST}:{self.cluster.peer_ports[node]}"

        def add() -> bool:  # etcd refuses until all members have been connected for 5 s.
            self._control(self.cluster.ports[0], "member", "add", f"node{node}", peer)
            return True

        wait_for(add, "the new member", interval=1)
        command = [*self.cluster.command(node), "--initial-cluster-state=existing"]
        self.cluster.start_node(node, command)


OPERATORS: dict[str, type[Operator]] = {RAFTSQL: Raftsql, RQLITE: Rqlite, ETCD: Etcd}
