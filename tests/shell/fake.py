"""Extends the driver's fake cluster with an Admin service, for tests without real nodes."""

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
from blake3 import blake3

from raftsql.net.messages import to_message
from raftsql_common import frames
from raftsql_proto import admin_pb2, databases_pb2
from raftsql_proto.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from raftsql_proto.databases_pb2_grpc import CatalogServicer, add_CatalogServicer_to_server
from tests.driver import fake

VALIDATION_RESULTS = {
    "random()": frames.ValidationResult(0, "write", "pinned", "random", 0, 6),
    "ATTACH": frames.ValidationResult(
        0, "rejected", "rejected", "ATTACH is not allowed: one database per query", 0, 6
    ),
}


COPY = b"SQLite format 3\0\2\0".ljust(512, b"\0")
"""The fake cluster's backup: one page, with a valid header and no label."""

METRICS = """\
# HELP raftsql_build_info Version information
# TYPE raftsql_build_info gauge
raftsql_build_info{version="1"} 1.0
# HELP raftsql_raft_term Current Raft term
# TYPE raftsql_raft_term gauge
raftsql_raft_term 3.0
# HELP raftsql_statement_duration_seconds Statement latency
# TYPE raftsql_statement_duration_seconds histogram
raftsql_statement_duration_seconds_bucket{kind="read",le="0.001"} 90.0
raftsql_statement_duration_seconds_bucket{kind="read",le="0.002"} 100.0
raftsql_statement_duration_seconds_bucket{kind="read",le="+Inf"} 100.0
raftsql_statement_duration_seconds_count{kind="read"} 100.0
raftsql_statement_duration_seconds_sum{kind="read"} 0.06
raftsql_statement_duration_seconds_bucket{kind="write",le="0.001"} 0.0
raftsql_statement_duration_seconds_bucket{kind="write",le="+Inf"} 0.0
raftsql_statement_duration_seconds_count{kind="write"} 0.0
raftsql_statement_duration_seconds_sum{kind="write"} 0.0
# HELP process_cpu_seconds_total Total user and system CPU time spent in seconds.
# TYPE process_cpu_seconds_total counter
process_cpu_seconds_total 1.25
# HELP python_gc_collections_total Number of times this generation was collected
# TYPE python_gc_collections_total counter
python_gc_collections_total{generation="0"} 42.0
"""


class Admin(AdminServicer):
    """The Admin service of one fake node. Changes are applied to the shared `ShellServer`."""

    def __init__(self, server: ShellServer, number: int) -> None:
        self._server = server
        self._number = number

    def members(self) -> list[dict[str, Any]]:
        return [
            {
                "node_id": node.number,
                "address": f"node{node.number}" if self._server.hide_ports else node.address,
                "voter": node.number not in self._server.learners,
                "leader": node.number == self._server.leader,
                "match_index": 40 + node.number,
                "last_contact_ms": 0 if node.number == self._server.leader else 7,
                "round_trip_ms": 0 if node.number == self._server.leader else 2,
            }
            for node in self._server.nodes
            if node.number not in self._server.removed
        ]

    async def _serving_node(self, request: Any, context: Any) -> fake.Node:
        """Return the node that the request names as its `member`, or else this node."""
        for node in self._server.nodes:
            if request.member in (node.address, f"node{node.number}"):
                if node.listener is None or not node.listener.is_serving():
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "the member did not respond")
                return node
        return self._server.nodes[self._number - 1]

    async def Status(self, request: Any, context: Any) -> Any:
        server, node = self._server, await self._serving_node(request, context)
        is_leader = node.number == server.leader
        role = "leader" if is_leader else "follower"
        status = {
            "node_id": node.number,
            "address": node.address,
            "cluster": "c1",
            "recovery": f"{server.recoveries.get(node.number, '')}" or None,
            "role": "removed" if node.number in server.removed else role,
            "term": server.term,
            "leader": server.leader or None,
            "leader_address": server.leader_address or None,
            "applied_index": 40 + server.extra_entries + node.number,
            "commit_index": 43 + server.extra_entries,
            "write_lock_holder": server.lock_holder if is_leader else None,
            "members": self.members(),
            "removed": sorted(server.removed),
        }
        return to_message(admin_pb2.StatusResponse, status)

    async def SetMemberRole(self, request: Any, context: Any) -> Any:
        if request.node > len(self._server.nodes):
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the node is not a member")
        self._server.learners.discard(request.node)
        if request.learner:
            self._server.learners.add(request.node)
        return admin_pb2.MembersResponse(members=self.members())

    async def RemoveMember(self, request: Any, context: Any) -> Any:
        self._server.removed.add(request.node)
        return admin_pb2.MembersResponse(members=self.members())

    async def Transfer(self, request: Any, context: Any) -> Any:
        self._server.leader = request.node or 2
        self._server.term += 1
        return admin_pb2.TransferResponse(leader=self._server.leader)

    async def Statements(self, _: Any, context: Any) -> Any:
        scan = {"sql": "SELECT * FROM t WHERE b = ?", "calls": 2, "total_ms": 90, "scans": ["t"]}
        lookup = {"sql": "SELECT * FROM t WHERE a = ?", "calls": 500, "total_ms": 50}
        missing = {"node_id": 3, "address": "n3:4001", "problem": "did not respond"}
        report = {"since": "2026-05-01T09:30:00Z", "missing": [missing]}
        return to_message(admin_pb2.StatementsResponse, report | {"statements": [scan, lookup]})

    async def Activity(self, _: Any, context: Any) -> Any:
        waiting = {
            "id": 4307868943,
            "kind": "statement",
            "state": "waiting",
            "sql": "DELETE FROM t",
        }
        return to_message(admin_pb2.ActivityResponse, {"activities": [waiting]})

    async def Unlock(self, _: Any, context: Any) -> Any:
        holder, self._server.lock_holder = self._server.lock_holder, None
        return admin_pb2.UnlockResponse(rolled_back=holder)

    async def Verify(self, _: Any, context: Any) -> Any:
        equal = not self._server.learners
        report = {
            "index": 43,
            "equal": equal,
            "complete": True,
            "nodes": [
                {
                    "node_id": member["node_id"],
                    "address": member["address"],
                    "checksum": "c0ffee",
                    "problem": None,
                }
                for member in self.members()
            ],
            "differences": [] if equal else [{"table": "t", "nodes": [1]}],
        }
        return admin_pb2.VerifyResponse(**report)

    async def Backup(self, _: Any, context: Any) -> Any:
        digest = blake3(COPY).digest()
        if self._server.corrupt_backup:
            digest = b"another"
        yield admin_pb2.BackupPart(copied_percent=50)
        yield admin_pb2.BackupPart(data=COPY[:3], size_bytes=len(COPY))
        yield admin_pb2.BackupPart(data=COPY[3:], size_bytes=len(COPY), digest=digest, index=43)

    async def RestoreTarget(self, _: Any, context: Any) -> Any:
        return admin_pb2.RestoreTargetResponse(cluster="c1", database_id="c1", has_tables=True)

    async def Restore(self, parts: Any, context: Any) -> Any:
        data, is_complete = b"", False
        async for part in parts:
            data += part.data
            if part.last and blake3(data).digest() != part.digest:
                yield admin_pb2.RestoreProgress(problems=["the upload was corrupted"])
                return
            is_complete = part.last
        if not is_complete:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the file is incomplete")
        yield admin_pb2.RestoreProgress(stage="validating")
        if self._server.dies_restoring:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "Socket closed")
        self._server.restored = data
        yield admin_pb2.RestoreProgress(index=44)

    async def Metrics(self, _: Any, context: Any) -> Any:
        return admin_pb2.MetricsResponse(text=METRICS)

    async def Compact(self, request: Any, context: Any) -> Any:
        node = await self._serving_node(request, context)
        return admin_pb2.CompactResponse(compacted_index=17, durable_index=40 + node.number)


class ShellConnection(fake.Connection):
    """A connection that records incoming frames and returns canned validation results."""

    def note(self, frame: Any) -> None:
        server = self.server
        assert isinstance(server, ShellServer)
        server.arrived.append(frame)
        server.arrival.set()

    async def handle(self, frame: Any) -> None:
        self.note(frame)
        await super().handle(frame)

    def end(self) -> None:
        """Record a disconnect as a cancellation of the running requests.

        A client that is interrupted in the middle of a frame cannot send a Cancel frame.
        """
        if self.tasks:
            self.note(frames.Cancel(0))
        super().end()

    async def dispatch(self, frame: Any) -> Any:
        if isinstance(frame, frames.Validate):
            for text, canned in VALIDATION_RESULTS.items():
                position = frame.sql.find(text)
                if position >= 0:
                    return frames.ValidationResult(
                        frame.id, canned.kind, canned.status, canned.detail, position, canned.length
                    )
        return await super().dispatch(frame)


class Catalog(CatalogServicer):
    async def ListDatabases(self, _: Any, context: Any) -> Any:
        main = {"name": "main", "leader": 1, "size_bytes": 4096}
        orders = {"name": "orders", "problem": "the process is starting"}
        return to_message(databases_pb2.ListDatabasesResponse, {"databases": [main, orders]})


class ShellServer(fake.FakeServer):
    """A fake cluster that also supports admin commands."""

    def __init__(self, nodes: int = 1) -> None:
        super().__init__(nodes)
        self.term = 3
        self.extra_entries = 0
        """The number of entries to add to each node's applied and commit index."""
        self.hide_ports = False
        """Whether to report addresses as `nodeN`.

        Real addresses contain ports that vary between runs.
        """
        self.learners: set[int] = set()
        self.lock_holder: dict[str, Any] | None = {
            "transaction": 12,
            "user": "ann",
            "client": "billing at 10.0.0.7",
            "held_seconds": 7.5,
            "blocked_writers": 3,
            "blocked_seconds": 6.1,
            "statement": "DELETE FROM t",
        }
        """The transaction that holds the write lock."""
        self.corrupt_backup = False
        self.restored = b""
        """The file of the last restore."""
        self.dies_restoring = False
        self.removed: set[int] = set()
        self.arrived: list[Any] = []
        """The frames received from clients, recorded before they are processed."""
        self.arrival = asyncio.Event()

    async def _serve(self, node: fake.Node, port: int) -> None:
        node.grpc = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        add_AdminServicer_to_server(Admin(self, node.number), node.grpc)
        add_CatalogServicer_to_server(Catalog(), node.grpc)
        node.grpc_port = node.grpc.add_insecure_port("127.0.0.1:0")
        await node.grpc.start()
        await super()._serve(node, port)

    def wait_for_sql(self, text: str) -> None:
        """Wait until a client has sent a statement that contains `text`."""
        self._wait(lambda frame: isinstance(frame, frames.Run) and text.encode() in frame.body)

    def wait_for_cancel(self) -> None:
        """Wait until a client has canceled a request."""
        self._wait(lambda frame: isinstance(frame, frames.Cancel))

    def _wait(self, predicate: Callable[[Any], bool]) -> None:
        async def wait() -> None:
            async with asyncio.timeout(15):
                while not any(map(predicate, self.arrived)):
                    self.arrival.clear()
                    await self.arrival.wait()

        self.call(wait())
