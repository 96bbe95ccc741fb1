"""Ways to observe read streams and readers, and to open a read stream frame by frame."""

from __future__ import annotations

import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

from raftsql_common import frames
from tests.reads.clients import trusting
from tests.support.nodes import Node
from tests.support.raw_client import RawClient, greeting
from tests.support.secure_cluster import Secured
from tests.support.usage import family
from tests.support.waiting import wait_until


@contextmanager
def streams_used(connection: Any) -> Iterator[set[str]]:
    """Collect the kinds of the streams on which a connection's process sends requests."""
    kinds = set()
    choose = connection._cluster.stream_for

    def record(request: Any) -> Any:
        stream = choose(request)
        kinds.add("read" if stream and stream.welcome.handover else "main")
        return stream

    with patch.object(connection._cluster, "stream_for", record):
        yield kinds


def wait_for_read_stream(connection: Any) -> None:
    """Run queries until they bypass the main stream."""

    def bypasses_main_stream() -> bool:
        for _ in range(4):
            with streams_used(connection) as kinds:
                assert connection.execute("SELECT 1").fetchall() == [(1,)]
        return kinds == {"read"}

    wait_until(bypasses_main_stream, "a read stream")


def is_running(pid: int) -> bool:
    with suppress(OSError):
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())
    return False


def readers_of(node: Node) -> list[int]:
    """Return the children of the fork servers of a node."""
    assert node.process is not None
    readers = set()
    for pid in family([node.process.pid]):
        with suppress(OSError):
            if b"raftsql.reader" in Path(f"/proc/{pid}/cmdline").read_bytes():
                readers.update(family([pid])[1:])
    return sorted(filter(is_running, readers))


class RawStream(RawClient):
    """A user's main stream or read stream, as far as the node's `Welcome`."""

    def __init__(self, secured: Secured, node: Node, token: str, *, for_reads: bool) -> None:
        super().__init__(node.address, trusting(secured) if secured.has_tls else None)
        reads_from = secured.nodes.index(node) + 1 if for_reads else 0
        hello = frames.Hello(frames.PROTOCOL, token=token, reads_from=reads_from)
        self.socket.sendall(greeting(hello))
        self.handover = self.receive().handover

    def __enter__(self) -> RawStream:
        return self

    def end_tls(self) -> None:
        self.socket = socket.socket(fileno=self.socket.detach())
        self.socket.settimeout(60)

    def restart_tls(self) -> None:
        if self.handover.certificate:
            context = ssl.create_default_context(cadata=self.handover.certificate)
            context.check_hostname = False
            context.verify_flags = ssl.VERIFY_DEFAULT
            self.end_tls()
            self.socket = context.wrap_socket(self.socket)

    def reach_reader(self) -> RawStream:
        self.restart_tls()
        self.socket.sendall(self.handover.ticket)
        leader = self.socket.recv(1 << 16)
        assert leader, "the reader has closed the connection"
        self._reader.feed(leader)
        return self

    def start(self, sql: str, **fields: Any) -> None:
        body = frames.encode(frames.Statement(sql))
        self.send(frames.Run(1, frames.Work.EXECUTE, body, **fields))

    def run(self, sql: str, **fields: Any) -> Any:
        self.start(sql, **fields)
        return self.response(1)

    def rows(self, sql: str, **fields: Any) -> list[Any]:
        page = self.run(sql, **fields)
        assert isinstance(page, frames.Page), page
        return frames.decode_rows(page.rows)

    def is_closed_without_response(self) -> bool:
        try:
            return self.receive() is None
        except (ConnectionError, ssl.SSLError):
            return True
