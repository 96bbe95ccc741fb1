"""The messages between a host and one of its children.

A child reads `StartChild` from its standard input. All other messages use a socket pair. If that
socket closes, the other process has exited.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec import Struct, msgpack

from raftsql.api.status import DatabaseSummary, NodeStatus
from raftsql.auth.authenticator import CallRejected
from raftsql.backup.backups import Backups
from raftsql.databases.catalog import CatalogEntry
from raftsql.databases.plan import Plan
from raftsql.raft.messages import NodeId
from raftsql.server.settings import ServeSettings

LENGTH_BYTES: Final = 4


class HostState(Struct, tag=True, frozen=True):
    """What a host knows about `main`, which may be outdated. It is sent whenever it changes."""

    cluster_id: str
    plan: Plan
    addresses: dict[NodeId, str]
    preferred_host: NodeId
    requires_login: bool
    database_count: int = 1
    """The number of databases that share the disk, including `main`."""


class Founding(Struct, frozen=True):
    """The instruction to start a new Raft group, which only one process ever receives."""

    source: Path | None = None
    """A copy of another database's file, which the new database starts from."""


class StartChild(Struct, frozen=True):
    entry: CatalogEntry
    host: NodeId
    settings: ServeSettings
    state: HostState
    founding: Founding | None
    control_descriptor: int
    tunnels_descriptor: int
    ledger_descriptor: int
    """The memory through which all children share the time for unauthenticated connections."""


class Reload(Struct, tag=True, frozen=True):
    settings: ServeSettings


class Stop(Struct, tag=True, frozen=True):
    hand_over_seconds: float


class Copy(Struct, tag=True, frozen=True):
    """Copy the database, with all acknowledged writes, to `target`."""

    target: Path


class Metrics(Struct, tag=True, frozen=True):
    """Return the metrics in Prometheus's text format, with the `database` label."""


class ControlRequest(Struct, tag="Request", frozen=True):
    number: int
    work: Copy | Metrics


class ControlResponse(Struct, tag="Response", frozen=True):
    number: int
    result: str = ""
    error: str = ""


class ChildReport(Struct, tag="Report", frozen=True):
    """A child's state. Regular reports also show that the child's event loop is running."""

    summary: DatabaseSummary
    hosts: dict[NodeId, bool] = {}
    """Whether each host votes in the committed membership, as in `Plan`."""
    admins: dict[str, int] = {}
    """The result of `inherited_admins` for the database's users."""
    passwords_to_reencrypt: int = 0
    is_copying: bool = False
    """Whether the child is fetching a snapshot, or is catching up with a leader to get its vote."""
    is_behind: bool = False
    """Whether the child knows a leader, and is still applying earlier writes."""
    progress: str = "starting"
    """The latest step of preparing a clone, or of sending the database to other nodes."""


async def copy_database(backups: Backups | None, target: Path) -> None:
    """Copy this process's database to `target`. Raises CallRejected."""
    if backups is None:
        raise CallRejected("this node has no copy yet; try again later")
    async with backups.temporary_copy() as (path, _):
        path.rename(target)


def summarize(name: str, status: NodeStatus) -> DatabaseSummary:
    """Return the summary of a database's status, with the node IDs of its own group."""
    problems = list(status.problems)
    if status.last_verify and not status.last_verify["equal"]:
        problems.append("the last verification found different or corrupted data")
    return DatabaseSummary(
        name=name,
        id=status.cluster or "",
        problem=status.unready_reason or "; ".join(problems) or None,
        ready=status.ready,
        leader=status.leader,
        voters=[member.node_id for member in status.members if member.voter],
        term=status.term,
        size_bytes=status.database_bytes + status.wal_bytes,
        pid=status.pid,
        memory_bytes=status.memory_bytes,
        blocked_writes=status.blocked_writes,
        write_lock_holder=status.write_lock_holder if status.blocked_writes else None,
        writes_delayed_for=status.writes_delayed_for,
        writes_delayed_reason=status.writes_delayed_reason,
    )


encode: Final = msgpack.Encoder(enc_hook=str).encode


def decoder(kind: Any) -> msgpack.Decoder[Any]:
    return msgpack.Decoder(kind, dec_hook=lambda _, path: Path(path))


class Channel:
    """One end of a socket pair."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    @classmethod
    async def open(cls, sock: socket.socket) -> Channel:
        return cls(*await asyncio.open_unix_connection(sock=sock))

    def send(self, message: Struct | Mapping[str, Any]) -> None:
        data = encode(message)
        if not self._writer.is_closing():
            self._writer.write(len(data).to_bytes(LENGTH_BYTES) + data)

    async def drain(self) -> None:
        """Wait until there is room for more messages, or the socket has closed."""
        with suppress(OSError):
            await self._writer.drain()

    def finish(self) -> None:
        """Tell the other process that no more messages follow."""
        if not self._writer.is_closing():
            with suppress(OSError):
                self._writer.write_eof()

    async def receive(self, kinds: Any) -> AsyncIterator[Any]:
        """Yield messages of the union type `kinds` until the other process exits."""
        decode = decoder(kinds).decode
        with suppress(EOFError, OSError):
            while True:
                size = int.from_bytes(await self._reader.readexactly(LENGTH_BYTES))
                yield decode(await self._reader.readexactly(size))

    def close(self) -> None:
        """Close the socket, and discard unsent messages, which a frozen process never reads."""
        self._writer.transport.abort()
