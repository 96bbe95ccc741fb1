"""The server side of a TLS connection, as a layer between a transport and a protocol.

The event loop's own TLS support reads from the socket itself, and decrypts everything that has
arrived in one step. This layer only processes the bytes that it is given, so the budget of
unauthenticated connections also covers handshakes and decryption. The `ssl` module implements the
TLS protocol.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

RECORD_BYTES: Final = 16 << 10
"""Maximum size of the plain text in a TLS record (RFC 8446, section 5.1)."""

WRITE_BYTES: Final = 256 << 10
"""Maximum number of bytes that are encrypted at a time. OpenSSL never shrinks its output buffer."""


class TlsTransport(asyncio.Protocol, asyncio.Transport):
    """The protocol of a socket's transport, and the transport of the application's protocol.

    The application's `connection_made` is called after a successful handshake.
    """

    _transport: asyncio.Transport

    def __init__(self, context: ssl.SSLContext, rejected: Callable[[ssl.SSLError], None]) -> None:
        """Create the layer. `rejected` is called if the handshake fails. Call `set_protocol`
        next."""
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._rejected = rejected
        self._protocol = asyncio.Protocol()
        self._is_established = False
        self._has_sent_eof = False

    # Calls from the socket's transport.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        if self._has_sent_eof:
            return
        self._incoming.write(data)
        if not (self._is_established or self._handshake()):
            return
        records: list[bytes] = []
        is_open = True
        try:
            while is_open and self._incoming.pending:  # Each call consumes one whole record.
                if record := self._tls.read(RECORD_BYTES):
                    records.append(record)
                else:
                    is_open = False
        except ssl.SSLError as error:
            is_open = isinstance(error, ssl.SSLWantReadError)
        self._flush()
        if records:
            self._protocol.data_received(b"".join(records))
        if not is_open:
            self.close()

    def _handshake(self) -> bool:
        """Continue the handshake, and return whether it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._flush()
        except ssl.SSLError as error:
            self._rejected(error)
            self.close()
        else:
            self._is_established = True
            self._protocol.connection_made(self)
        return self._is_established

    def pause_writing(self) -> None:
        if self._is_established:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        if self._is_established:
            self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # Break the reference cycle.
        if self._is_established:
            protocol.connection_lost(error)

    # Calls from the application's protocol.

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._has_sent_eof:  # An error would discard the data that `close` is still sending.
            return
        view = memoryview(data)
        try:
            for start in range(0, len(view), WRITE_BYTES):
                self._tls.write(view[start : start + WRITE_BYTES])
                self._flush()
        except ssl.SSLError:
            self.abort()

    def _flush(self) -> None:
        data = self._outgoing.read()
        if data and not (self._has_sent_eof or self._transport.is_closing()):
            self._transport.write(data)

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        """Close the sending direction. Unlike with TCP, any further input is discarded."""
        self._send_close_notify()
        if not self._transport.is_closing():
            self._transport.write_eof()

    def close(self) -> None:
        self._send_close_notify()
        self._transport.close()

    def _send_close_notify(self) -> None:
        with suppress(ssl.SSLError):  # `unwrap` would wait for the client's close_notify.
            self._tls.unwrap()
        self._flush()
        self._has_sent_eof = True

    def abort(self) -> None:
        self._transport.abort()

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._transport.set_write_buffer_limits(high, low)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        if name == "sslcontext":
            return self._tls.context
        return self._transport.get_extra_info(name, default)
