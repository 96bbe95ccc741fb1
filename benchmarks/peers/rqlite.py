"""Benchmark clients for rqlite, using raw HTTP and pyrqlite.

The user supplies the `rqlited` binary.
"""

from __future__ import annotations

import importlib.util
import json
import urllib.error
import urllib.request
from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path
from typing import Any

from benchmarks.loads import run_single_client
from benchmarks.peer_load import run_clients
from benchmarks.peers.processes import NotInstalled, ServerProcesses
from benchmarks.results import Measured
from benchmarks.wire import Http, post
from benchmarks.work import (
    BIG,
    FILLED_ROWS,
    INSERT,
    MIXED_READS,
    NAME,
    RANGE,
    RANGE_FROM,
    READ_ID,
    SELECT,
    Client,
    Work,
)
from tests.support.ports import free_ports

LEVELS = {"linearizable": "weak", "quorum": "linearizable", "stale": "none"}
"""Maps each raftsql consistency level to the most similar rqlite level. At rqlite's default
level, `weak`, the leader reads locally."""


class Rqlite:
    """An rqlite client that uses keep-alive HTTP. The first address is the leader."""

    by = "rqlite"

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a workload with pre-encoded requests."""
        requests = self._requests(work)
        if requests is None or (work.at == "follower" and len(self.addresses) < 2):
            return None
        address = self.addresses[-1 if work.at == "follower" else 0]
        return run_clients(lambda: Http(address), requests, clients=clients, seconds=seconds)

    def _requests(self, work: Work) -> Callable[[], Sequence[bytes]] | None:
        insert = post("/db/execute", json.dumps([[INSERT, work.name]]).encode())
        match work.kind:
            case "insert":
                return lambda: (insert,)
            case "batch":
                path = "/db/execute?transaction" if work.inside else "/db/execute"
                many = post(path, json.dumps([[INSERT, work.name]] * work.rows).encode())
                return lambda: (many,)
        if work.level not in LEVELS:
            return None
        if work.kind == "mixed":
            mixed = cycle([insert] + [self._query(work, SELECT, READ_ID)] * MIXED_READS)
            return lambda: (next(mixed),)
        query = {
            "read": lambda: self._query(work, SELECT, READ_ID),
            "range": lambda: self._query(work, RANGE, RANGE_FROM, RANGE_FROM + work.rows),
            "big": lambda: self._query(work, BIG, work.rows),
        }[work.kind]()
        return lambda: (query,)

    def _query(self, work: Work, sql: str, *values: int) -> bytes:
        body = json.dumps([[sql, *values]]).encode()
        return post(f"/db/query?level={LEVELS[work.level]}", body)

    def fill(self) -> None:
        """Create and populate the table `foo`."""
        self.send_request("/db/execute", ["CREATE TABLE foo (id INTEGER PRIMARY KEY, name TEXT)"])
        self.send_request("/db/execute?transaction", [[INSERT, NAME]] * FILLED_ROWS)

    def send_request(self, path: str, body: Any) -> Any:
        """Send one request and wait for the response."""
        wire = Http(self.addresses[0])
        wire.send(post(path, json.dumps(body).encode()))
        wire.wait()
        wire.socket.close()


class Pyrqlite:
    """A single blocking client that uses rqlite's Python driver."""

    by = "pyrqlite"

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a single-row or `executemany` workload."""
        if clients > 1 or work.kind not in ("insert", "read", "batch") or work.inside:
            return None
        if work.kind == "read" and (work.level != "linearizable" or work.at != "leader"):
            return None  # pyrqlite always reads at the weak level.
        import pyrqlite.dbapi2  # type: ignore[import-not-found]

        host, _, port = self.addresses[0].rpartition(":")
        connection = pyrqlite.dbapi2.connect(host=host, port=int(port))
        cursor = connection.cursor()
        rows = [(NAME,)] * work.rows
        send_request = {
            "insert": lambda: cursor.execute(INSERT, (NAME,)),
            "batch": lambda: cursor.executemany(INSERT, rows),
            "read": lambda: cursor.execute(SELECT, (READ_ID,)),
        }[work.kind]
        measured = run_single_client(send_request, seconds=seconds)
        connection.close()
        return measured

    def fill(self) -> None:
        """Do nothing, because the HTTP client has already populated the same cluster."""


class RqliteServers(ServerProcesses):
    """An rqlite cluster on loopback, with default settings."""

    def __init__(self, program: Path | None, nodes: int) -> None:
        if program is None or not program.exists():
            raise NotInstalled("rqlite (specify its binary with --rqlited)")
        super().__init__()
        self._program, self._nodes = program, nodes

    def begin(self) -> None:
        """Start the nodes and wait until they are all reachable and have a leader."""
        ports = free_ports(2 * self._nodes)
        http = [f"127.0.0.1:{port}" for port in ports[: self._nodes]]
        raft = [f"127.0.0.1:{port}" for port in ports[self._nodes :]]
        for k in range(self._nodes):
            join_flags = ["-bootstrap-expect", str(self._nodes), "-join", ",".join(raft)]
            self.spawn(
                str(self._program), "-node-id", str(k + 1), "-http-addr", http[k],
                "-raft-addr", raft[k], *(join_flags if self._nodes > 1 else []),
                str(self.directory / f"node{k + 1}"),
            )  # fmt: skip
        self.until(lambda: self._leader(http), "rqlite")
        leader = self._leader(http)
        found: list[Client] = [Rqlite([leader, *(node for node in http if node != leader)])]
        if importlib.util.find_spec("pyrqlite"):
            found.append(Pyrqlite(found[0].addresses))
        self.clients = found

    def _leader(self, http: list[str]) -> str:
        try:
            with urllib.request.urlopen(f"http://{http[0]}/nodes", timeout=2) as response:
                nodes = json.load(response)
        except (urllib.error.URLError, OSError, ValueError):
            return ""
        if sum(1 for node in nodes.values() if node.get("reachable")) < self._nodes:
            return ""
        found = [node["api_addr"] for node in nodes.values() if node.get("leader")]
        return found[0].removeprefix("http://") if found else ""
