"""HTTP/2 frames (RFC 9113), for tests that send traffic that a gRPC library would never produce."""

import ssl
from contextlib import suppress
from typing import Final

DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 6, 8, 9
END_STREAM = ACK = 1
END_HEADERS: Final = 4
MAX_FRAME_BYTES: Final = 16_384


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS)


def header(name: str, value: str, *, indexed: bool = False) -> bytes:
    """Return a literal header field. An indexed field is added to HPACK's dynamic table."""
    return (b"\x40" if indexed else b"\0") + _string(name) + _string(value)


def _string(text: str) -> bytes:
    if len(text) < 127:
        return bytes([len(text)]) + text.encode()
    rest, length = len(text) - 127, bytearray(b"\x7f")
    while rest >= 128:
        length.append(rest % 128 + 128)
        rest //= 128
    return bytes([*length, rest]) + text.encode()


def call_headers(method: str, authorization: str = "", **more: str) -> tuple[bytes, bytes]:
    """Return two HTTP/2 header blocks for a call.

    The first block is for a connection's first call, and adds the headers to HPACK's dynamic table.
    The second block repeats the same headers by index.
    """
    fields = {
        ":method": "POST", ":scheme": "http", ":path": method, ":authority": "node",
        "te": "trailers", "content-type": "application/grpc",
    }  # fmt: skip
    fields |= {"authorization": authorization} if authorization else {}
    fields |= {name.replace("_", "-"): value for name, value in more.items()}
    first = b"".join(header(name, value, indexed=True) for name, value in fields.items())
    return first, bytes(0x80 | 62 + index for index in reversed(range(len(fields))))


def message(payload: bytes, *, compressed: bool = False) -> bytes:
    """Return a gRPC message with its length prefix."""
    return bytes([compressed]) + len(payload).to_bytes(4) + payload


def client_hello() -> bytes:
    """Return the first message of a TLS handshake, which makes the server sign its response."""
    outgoing = ssl.MemoryBIO()
    context = ssl.create_default_context()
    tls = context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="node.raftsql.invalid")
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    return outgoing.read()
