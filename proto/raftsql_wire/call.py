"""One gRPC call on an HTTP/2 connection of its own, without sockets, threads and event loops.

`CallState` turns messages into bytes, and bytes into messages. The driver's threads and event loops
drive it, and so do nodes that call each other (`client`).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from raftsql_wire import http2
from raftsql_wire.http2 import HEAD_BYTES, PREFIX_BYTES, ErrorCode, ProtocolError, Setting, Status

ANSWER_BYTES_MAX: Final = 256 << 20
"""A page is far shorter. The default of 4 MiB would refuse a single large value."""

WINDOW: Final = 8 << 20
"""The bytes that may be on their way from the node: enough to fill a link to another continent."""

CREDIT_BYTES: Final = 1 << 20
"""The received bytes after which the server gets a window update."""

FRAME_BYTES: Final = 64 << 10

STREAM_ID: Final = 1


class CallState:
    """A gRPC call, from the first byte of its connection."""

    def __init__(
        self,
        node: str,
        path: str,
        *,
        encrypted: bool,
        fields: Iterable[tuple[str, str]] = (),
        answer_bytes_max: int = ANSWER_BYTES_MAX,
    ) -> None:
        self.ended: tuple[Status, str] | None = None
        """The status code and the details, once the node has ended the call."""
        self.has_settings = False
        """The server has sent its settings, so it speaks HTTP/2."""
        self.holds_back = False
        """Unread messages wait, so the server gets no window update."""
        self._encrypted = encrypted
        self._answer_bytes_max = answer_bytes_max
        self._window = self._call_window = http2.WINDOW_DEFAULT
        """The send windows of the connection and of this call."""
        self._first_window = http2.WINDOW_DEFAULT
        self._frame_bytes_max = http2.FRAME_BYTES_DEFAULT
        self.is_blocked = False
        """The rest of a message waits for a window update."""
        self._unsent: list[memoryview] = []
        """Messages that wait for a window update, in order."""
        self._is_finished = False
        self._left = b""
        """The beginning of a frame."""
        self._message = bytearray()
        """The beginning of a message."""
        self._uncredited = 0
        self._block = b""
        self._blocks: list[bytes] = []
        """Headers. They are read when the call has ended: nothing depends on them before."""
        self._goaway_text = ""
        fields = [
            (":method", "POST"),
            (":scheme", "https" if encrypted else "http"),
            (":path", path),
            (":authority", node if node.isascii() else quote(node, safe=":[]")),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
            ("user-agent", "raftsql"),
            *fields,
        ]
        settings = {
            Setting.ENABLE_PUSH: 0,
            Setting.INITIAL_WINDOW_SIZE: WINDOW,
            Setting.MAX_FRAME_SIZE: FRAME_BYTES,
            Setting.MAX_HEADER_LIST_SIZE: http2.LIST_BYTES_MAX,
        }
        self.output = (
            http2.PREFACE
            + http2.settings(settings)
            + http2.window_update(0, WINDOW - http2.WINDOW_DEFAULT)
            + http2.headers(0, STREAM_ID, http2.packed(fields))
        )
        """Bytes that have to be sent, in addition to those that `send` returns."""

    @property
    def has_partial(self) -> bool:
        """Whether a message has arrived only in part."""
        return bool(self._left or self._message)

    def send(self, message: bytes) -> bytes:
        """Return the bytes that carry a message; of a long one, those that fit into the window.
        `receive` leaves the others in `output`."""
        size = len(message) + PREFIX_BYTES
        if size > min(self._window, self._call_window, self._frame_bytes_max) or self.is_blocked:
            prefix = b"\0" + len(message).to_bytes(PREFIX_BYTES - 1, "big")
            self._unsent.append(memoryview(prefix + message))
            return self._send_unsent()
        self._window -= size
        self._call_window -= size
        return (
            http2.MESSAGE_HEAD.pack(
                size >> 8, size & 0xFF, http2.DATA, 0, STREAM_ID, 0, len(message)
            )
            + message
        )

    def finish(self) -> bytes:
        """Return the bytes that end the request, once its last message has left."""
        self._is_finished = True
        return self._send_unsent()

    def _send_unsent(self) -> bytes:
        frames = []
        while self._unsent:
            size_max = min(self._window, self._call_window, self._frame_bytes_max)
            if size_max <= 0:
                break
            part, rest = self._unsent[0][:size_max], self._unsent[0][size_max:]
            self._window -= len(part)
            self._call_window -= len(part)
            frames.append(http2.frame(http2.DATA, 0, STREAM_ID, bytes(part)))
            self._unsent[:1] = [rest] if rest else []
        self.is_blocked = bool(self._unsent)
        if self._is_finished and not self.is_blocked:
            self._is_finished = False
            frames.append(http2.frame(http2.DATA, http2.END_STREAM, STREAM_ID))
        return b"".join(frames)

    def receive(self, data: bytes) -> list[bytes]:
        """Return the messages that are complete now. Raises ProtocolError."""
        if self._left:
            data = self._left + data
        messages: list[bytes] = []
        at, total = 0, len(data)
        while total - at >= HEAD_BYTES and self.ended is None:
            length = int.from_bytes(data[at : at + 3], "big")
            begin = at + HEAD_BYTES
            end = begin + length
            if length > FRAME_BYTES:
                raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, f"a frame of {length} bytes")
            if end > total:
                break
            kind, flags = data[at + 3], data[at + 4]
            at = end
            if kind != http2.DATA:
                self._control(kind, flags, data[begin - 4 : begin], data[begin:end])
                continue
            self._uncredited += length
            if flags:
                self._assemble(http2.unpadded(flags, data[begin:end]), messages)
                if flags & http2.END_STREAM and self.ended is None:
                    self._end()
            elif (
                not self._message
                and length >= PREFIX_BYTES
                and int.from_bytes(data[begin : begin + PREFIX_BYTES], "big")
                == length - PREFIX_BYTES
            ):
                messages.append(data[begin + PREFIX_BYTES : end])
            else:
                self._assemble(data[begin:end], messages)
        self._left = data[at:]
        if self._uncredited >= CREDIT_BYTES:
            self.credit_now()
        return messages

    def credit_now(self) -> None:
        """Queue a window update for the received bytes, if they are enough."""
        if self._uncredited >= CREDIT_BYTES and not self.holds_back:
            more, self._uncredited = self._uncredited, 0
            self.output += http2.window_update(0, more) + http2.window_update(STREAM_ID, more)

    def _assemble(self, content: bytes, messages: list[bytes]) -> None:
        self._message += content
        failure = http2.move_messages(self._message, messages, self._answer_bytes_max)
        if failure is not None and self._message[0] > 1:  # Perhaps a page of a web server.
            self._end()
        elif failure is not None:
            self.ended = failure

    def _control(self, kind: int, flags: int, number: bytes, content: bytes) -> None:
        if len(content) != http2.LENGTHS.get(kind, len(content)):
            raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "a frame is too short, or too long")
        if kind == http2.WINDOW_UPDATE:
            more = http2.number_in(content) & http2.WINDOW_MAX
            if http2.number_in(number) & http2.STREAM_MAX:
                self._call_window += more
            else:
                self._window += more
            self.output += self._send_unsent()
        elif kind == http2.PING and not flags & http2.ACK:
            self.output += http2.frame(http2.PING, http2.ACK, 0, content)
        elif kind == http2.SETTINGS and not flags & http2.ACK:
            self._apply_settings(http2.settings_in(content))
        elif kind in (http2.HEADERS, http2.CONTINUATION):
            self._headers(
                flags, http2.unpadded(flags, content) if kind == http2.HEADERS else content
            )
        elif kind == http2.RST_STREAM:
            self.ended = http2.reset_status(http2.number_in(content))
        elif kind == http2.GOAWAY:
            self._goaway_text = content[8:].decode(errors="replace")
            if http2.number_in(content) & http2.STREAM_MAX < STREAM_ID:
                self.ended = (Status.UNAVAILABLE, self._goaway_text or "the server takes no calls")

    def _apply_settings(self, settings: dict[int, int]) -> None:
        self.has_settings = True
        first = settings.get(Setting.INITIAL_WINDOW_SIZE, self._first_window)
        self._call_window += first - self._first_window
        self._first_window = first
        self._frame_bytes_max = min(
            settings.get(Setting.MAX_FRAME_SIZE, self._frame_bytes_max), FRAME_BYTES
        )
        self.output += http2.frame(http2.SETTINGS, http2.ACK, 0) + self._send_unsent()

    def _headers(self, flags: int, content: bytes) -> None:
        self._block += content
        if len(self._block) > http2.LIST_BYTES_MAX or len(self._blocks) > 2:
            raise ProtocolError(ErrorCode.ENHANCE_YOUR_CALM, "the headers are too long")
        if flags & http2.END_HEADERS:
            self._blocks.append(self._block)
            self._block = b""
            if flags & http2.END_STREAM:
                self._end()

    def _end(self) -> None:
        unpacker, fields = http2.Unpacker(), http2.Fields()
        for block in self._blocks:
            fields = unpacker.fields(block)
        self.ended = http2.ending(fields)
        if self._message and self.ended[0] is Status.OK:
            self.ended = (Status.INTERNAL, "the last message is not whole")

    def lost(self, error: Exception | None) -> str:
        """Return the reason for the loss of the connection, in few words. Without an error, the
        server has closed it."""
        if isinstance(error, ProtocolError):
            return str(error) if self.has_settings else "the server does not speak HTTP/2"
        if isinstance(error, ValueError):
            return f"the answer could not be read: {error}"
        if self._goaway_text:
            return self._goaway_text
        text = str(error or "the connection was closed by the other side")
        if self.has_settings:
            return text
        mistake = "does it need a client's certificate" if self._encrypted else "does it use TLS"
        return f"{text}, before the handshake: {mistake}?"
