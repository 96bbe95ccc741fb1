"""A minimal blocking client of the driver protocol, for tests that send frames or raw bytes."""

import socket
import ssl
from collections import deque
from typing import Any

from msgspec import msgpack

from raftsql_common import frames


def message(payload: bytes) -> bytes:
    """Return a message with an arbitrary payload."""
    return len(payload).to_bytes(4, "big") + payload


def with_fields(frame: Any, **fields: Any) -> dict[str, Any]:
    """Return a frame with fields that its class would not allow, as a later release may send."""
    return {**msgpack.decode(frames.encode(frame)), **fields}


def greeting(hello: frames.Hello | None = None) -> bytes:
    """Return the bytes that open a connection: the protocol preamble and a Hello frame."""
    return frames.PREAMBLE + frames.encode_message([hello or frames.Hello(frames.PROTOCOL)])


class RawClient:
    """A connection to one node. The test sends everything explicitly, including the preamble."""

    def __init__(
        self, address: str, tls: ssl.SSLContext | None = None, timeout: float = 60
    ) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self._reader = frames.MessageReader(frames.MAX_RESPONSE_BYTES)
        self._frames: deque[Any] = deque()

    def __enter__(self) -> RawClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()

    def handshake(self) -> RawClient:
        """Complete the handshake with a cluster that has no users."""
        self.socket.sendall(greeting())
        welcome = self.receive()
        assert isinstance(welcome, frames.Welcome), welcome
        return self

    def send(self, *batch: Any) -> None:
        """Send frames in one message."""
        self.socket.sendall(frames.encode_message(batch))

    def receive(self) -> Any:
        """Return the next frame, skipping `Leader` notices.

        Return None if the connection has closed.
        """
        while not self._frames:
            payload = self._reader.next_message()
            if payload is not None:
                batch = frames.decode_server_frames(payload)
                self._frames += (frame for frame in batch if not isinstance(frame, frames.Leader))
            elif data := self.socket.recv(1 << 16):
                self._reader.feed(data)
            else:
                return None
        return self._frames.popleft()

    def response(self, request: int) -> Any:
        """Return the response to a request, skipping other responses and Executing notices."""
        while True:
            frame = self.receive()
            assert frame is not None, "the node closed the connection"
            assert not isinstance(frame, frames.Fatal), frame
            if getattr(frame, "id", None) == request and not isinstance(frame, frames.Executing):
                return frame

    def fatal(self) -> frames.Fatal:
        """Return the frame with which the node closes the connection."""
        while not isinstance(frame := self.receive(), frames.Fatal):
            assert frame is not None, "the node closed the connection without an explanation"
        return frame
