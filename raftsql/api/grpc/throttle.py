"""Limits that are shared by all gRPC connections of one user.

grpcio parses HTTP/2 on its own threads as fast as it arrives, and those threads also carry Raft. A
few megabytes of tiny frames keep the threads busy for long enough to cause an election. A limit on
bytes can't tell such frames from a large request. So `FrameMeter` reads the length and type of each
frame and estimates the CPU time that it costs, and a `Throttle` delays frames that exceed its rate.

These limits apply in addition to the user's quota in `raftsql.limits.quota`, which counts memory.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from time import monotonic
from typing import Final

import grpc

from raftsql.auth.authenticator import CallRejected

MAX_CONNECTIONS_PER_USER: Final = 500

MAX_CALLS_PER_USER: Final = 1_000

MAX_READS_PER_USER: Final = 8
"""Maximum number of a user's requests that are received concurrently. Further requests wait."""

BURST_SECONDS: Final = 0.1
"""Maximum estimated CPU time that a previously idle client can use without a delay."""

FRAME_SECONDS: Final = 50e-6
CALL_SECONDS: Final = 300e-6
DATA_BYTE_SECONDS: Final = 4e-9
OTHER_BYTE_SECONDS: Final = 200e-9
"""The estimated CPU cost of each byte in a frame other than DATA. Together, these four cost
estimates allow 20,000 frames, about 2,500 calls or 250 MB of data per second."""

STEP_SECONDS: Final = 0.001
"""Estimated CPU time that one connection may use before the other connections of the same throttle
take their turn."""

_PREFACE_BYTES: Final = 24
_FRAME_HEADER_BYTES: Final = 9
_DATA, _HEADERS = 0, 1
"""Frame types (RFC 9113, section 6)."""


class FrameMeter:
    """Finds the HTTP/2 frame boundaries in a client's bytes, and estimates the CPU cost of each
    frame."""

    def __init__(self) -> None:
        self._remaining = _PREFACE_BYTES
        """The number of bytes until the next frame begins."""
        self._byte_seconds = OTHER_BYTE_SECONDS

    def measure(self, data: bytearray) -> tuple[int, float]:
        """Return the size in bytes and the estimated CPU time of the next part of `data` to
        forward.

        The caller must remove that many bytes from `data`. The size is 0 if `data` contains only
        part of a frame header.
        """
        size, seconds = 0, 0.0
        while size < len(data) and seconds < STEP_SECONDS:
            if not self._remaining:
                if len(data) - size < _FRAME_HEADER_BYTES:
                    break
                length, kind = int.from_bytes(data[size : size + 3]), data[size + 3]
                self._remaining = _FRAME_HEADER_BYTES + length
                self._byte_seconds = DATA_BYTE_SECONDS if kind == _DATA else OTHER_BYTE_SECONDS
                seconds += CALL_SECONDS if kind == _HEADERS else FRAME_SECONDS
            taken = min(self._remaining, len(data) - size, int(STEP_SECONDS / self._byte_seconds))
            self._remaining -= taken
            size += taken
            seconds += taken * self._byte_seconds
        return size, seconds


class Throttle:
    """Limits the number of connections, calls and requests in memory, and the rate of frames.

    A `Throttle` that is created without arguments is unlimited.
    """

    def __init__(
        self,
        max_connections: int = sys.maxsize,
        max_calls: int = sys.maxsize,
        max_reads: int = sys.maxsize,
        slowdown: int = 0,
    ) -> None:
        self.reads = asyncio.Semaphore(max_reads)
        self.stream_reads = asyncio.Semaphore(max_reads)
        """A separate limit on concurrent reads for methods with a request stream.

        Such a stream can stay idle while its client waits for another call, so sharing `reads`
        could block that call. grpcurl's reflection stream is an example.
        """
        self._connections: set[object] = set()
        self._calls = 0
        self._paid_until = 0.0
        self._max_connections = max_connections
        self._max_calls = max_calls
        self._slowdown = slowdown

    @classmethod
    def of_user(cls) -> Throttle:
        return cls(MAX_CONNECTIONS_PER_USER, MAX_CALLS_PER_USER, MAX_READS_PER_USER, slowdown=1)

    def charge(self, seconds: float) -> float:
        """Charge `seconds` of estimated CPU time to the throttle.

        Return the number of seconds by which the charged frames must be delayed.
        """
        now = monotonic()
        self._paid_until = max(self._paid_until, now - BURST_SECONDS) + seconds * self._slowdown
        return max(0.0, self._paid_until - now)

    def add_connection(self, connection: object) -> None:
        """Count a new connection.

        Raises CallRejected if the throttle's connection limit has been reached.
        """
        if len(self._connections) >= self._max_connections:
            raise _exhausted("connections", self._max_connections)
        self._connections.add(connection)

    def remove_connection(self, connection: object) -> None:
        self._connections.discard(connection)

    @contextmanager
    def call(self) -> Iterator[None]:
        """Count a call while it runs.

        Raises CallRejected if the throttle's call limit has been reached.
        """
        if self._calls >= self._max_calls:
            raise _exhausted("concurrent calls", self._max_calls)
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1


def _exhausted(resource: str, maximum: int) -> CallRejected:
    message = f"too many {resource} for this client (maximum {maximum})"
    return CallRejected(message, grpc.StatusCode.RESOURCE_EXHAUSTED)
