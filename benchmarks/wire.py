"""Minimal connections that send pre-encoded requests and detect the end of each response.

HTTP/1.1, PostgreSQL's protocol and unary gRPC calls are supported. A response is parsed only enough
to find its end and detect an error.
"""

from __future__ import annotations

import socket
import struct

RECEIVE_BYTES = 1 << 18
SOCKET_TIMEOUT_S = 30.0
"""Timeout in seconds for connecting and for an unresponsive server."""


class Failed(Exception):
    """The server returned an error or did not respond."""


class Wire:
    """The base class for a connection that speaks one protocol."""

    __slots__ = ("socket",)

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=SOCKET_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.open()
        # epoll reports readiness from here on, and removing the timeout saves a system call.
        self.socket.settimeout(None)

    def open(self) -> None:
        """Perform the protocol's handshake."""

    def send(self, request: bytes) -> None:
        """Send a request."""
        self.socket.sendall(request)

    def feed(self, received: bytes) -> bool:
        """Process received bytes and return whether the response is complete."""
        raise NotImplementedError

    def wait(self) -> None:
        """Block until the response is complete."""
        while True:
            received = self.socket.recv(RECEIVE_BYTES)
            if not received:
                raise Failed("the server closed the connection")
            if self.feed(received):
                return


class Http(Wire):
    """A keep-alive HTTP/1.1 connection that supports Content-Length and chunked responses."""

    __slots__ = ("_missing", "_seen")

    def open(self) -> None:
        """Reset the parser. HTTP has no handshake."""
        self._missing = 0
        self._seen = b""

    def feed(self, received: bytes) -> bool:
        """Process received bytes and return whether the body is complete."""
        if self._missing > 0:
            self._missing -= len(received)
            return self._missing <= 0
        if self._missing < 0:
            self._seen = (self._seen + received)[-7:]
            self._missing = 0 if self._seen.endswith(b"\r\n0\r\n\r\n") else -1
            done = self._missing == 0
            self._seen = b"" if done else self._seen
            return done
        whole = self._seen + received
        end = whole.find(b"\r\n\r\n")
        if end < 0:
            self._seen = whole
            return False
        self._seen = b""
        return self._parse_head(whole, end)

    def _parse_head(self, whole: bytes, end: int) -> bool:
        if not whole.startswith(b"HTTP/1.1 200") or b'"error"' in whole:
            raise Failed(whole[:400].decode(errors="replace"))
        at = whole.find(b"Content-Length: ", 0, end)
        if at < 0:
            if whole.endswith(b"\r\n0\r\n\r\n"):
                return True
            self._missing, self._seen = -1, whole[-7:]
            return False
        length = int(whole[at + 16 : whole.index(b"\r", at)])
        self._missing = end + 4 + length - len(whole)
        return self._missing == 0


def post(path: str, body: bytes) -> bytes:
    """Encode a POST request with a JSON body."""
    head = f"POST {path} HTTP/1.1\r\nHost: local\r\nContent-Type: application/json\r\n"
    return head.encode() + b"Content-Length: %d\r\n\r\n" % len(body) + body


class Postgres(Wire):
    """A connection that speaks PostgreSQL protocol 3 and logs in without a password.

    Each response ends with a ReadyForQuery message.
    """

    __slots__ = ("_tail",)

    def open(self) -> None:
        """Log in."""
        self._tail = b""
        parameters = b"user\0bench\0database\0postgres\0\0"
        self.socket.sendall(struct.pack("!II", 8 + len(parameters), 196608) + parameters)
        self.wait()

    def feed(self, received: bytes) -> bool:
        """Return whether the received data ends with ReadyForQuery (`Z`, a length and a status)."""
        if b"SERROR\0" in received or b"SFATAL\0" in received:
            raise Failed(received[:400].decode(errors="replace"))
        if len(received) < 6:
            received = self._tail + received
        self._tail = received[-6:]
        return self._tail[:5] == b"Z\0\0\0\5"


def message(kind: bytes, body: bytes) -> bytes:
    """Encode a PostgreSQL protocol message."""
    return kind + struct.pack("!I", 4 + len(body)) + body


def prepared(name: str, sql: str) -> bytes:
    """Encode a Parse message."""
    return message(b"P", f"{name}\0{sql}\0".encode() + b"\0\0")


def executed(name: str, *values: bytes) -> bytes:
    """Encode the Bind and Execute messages for a prepared statement."""
    bound = b"".join(struct.pack("!I", len(value)) + value for value in values)
    body = b"\0" + name.encode() + b"\0\0\0" + struct.pack("!H", len(values)) + bound + b"\0\0"
    return message(b"B", body) + message(b"E", b"\0\0\0\0\0")


SYNC = message(b"S", b"")

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _GOAWAY, _WINDOW = 0, 1, 3, 4, 6, 7, 8
_END_STREAM, _END_HEADERS, _ACK = 1, 4, 1


def _frame(kind: int, flags: int, stream: int, body: bytes) -> bytes:
    return struct.pack("!IBI", (len(body) << 8) | kind, flags, stream) + body


class Grpc(Wire):
    """An HTTP/2 connection that makes one unary gRPC call at a time, with fixed headers.

    A request consists of the path, a zero byte and the message. A response that contains no gRPC
    message is treated as an error.
    """

    __slots__ = ("_buffer", "_has_message", "_stream")

    def open(self) -> None:
        """Send the connection preface, with flow-control windows large enough for a whole run."""
        self._stream, self._buffer, self._has_message = 1, b"", False
        wide = struct.pack("!HI", 4, 2**31 - 1)
        self.socket.sendall(
            _PREFACE + _frame(_SETTINGS, 0, 0, wide)
            + _frame(_WINDOW, 0, 0, struct.pack("!I", 2**31 - 1 - 65535))
        )  # fmt: skip

    def send(self, request: bytes) -> None:
        """Send a call on a new stream, with literal headers that bypass HPACK's dynamic table."""
        path, _, body = request.partition(b"\0")
        headers = (
            b"\x83\x86\x04" + bytes([len(path)]) + path + b"\x01\x05local"
            b"\x0f\x10\x10application/grpc\x00\x02te\x08trailers"
        )
        self.socket.sendall(
            _frame(_HEADERS, _END_HEADERS, self._stream, headers)
            + _frame(_DATA, _END_STREAM, self._stream, struct.pack("!BI", 0, len(body)) + body)
        )
        self._stream += 2

    def feed(self, received: bytes) -> bool:
        """Process received frames and return whether the trailers have arrived."""
        buffer, at, done = self._buffer + received, 0, False
        while len(buffer) >= at + 9:
            length = int.from_bytes(buffer[at : at + 3], "big")
            if len(buffer) < at + 9 + length:
                break
            kind, flags = buffer[at + 3], buffer[at + 4]
            body = buffer[at + 9 : at + 9 + length]
            at += 9 + length
            if kind == _DATA:
                self._has_message = True
            elif kind == _HEADERS and flags & _END_STREAM:
                done = True
            else:
                self._handle_control_frame(kind, flags, body)
        self._buffer = buffer[at:]
        if done:
            if not self._has_message:
                raise Failed("the gRPC call failed")
            self._has_message = False
        return done

    def _handle_control_frame(self, kind: int, flags: int, body: bytes) -> None:
        if kind == _SETTINGS and not flags & _ACK:
            self.socket.sendall(_frame(_SETTINGS, _ACK, 0, b""))
        elif kind == _PING and not flags & _ACK:
            self.socket.sendall(_frame(_PING, _ACK, 0, body))
        elif kind in (_RESET, _GOAWAY):
            raise Failed(f"the server aborted the call: {body!r}")
