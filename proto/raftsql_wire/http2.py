"""HTTP/2 frames and gRPC headers as bytes, as far as gRPC needs them.

Frames follow RFC 9113, chapters 4 and 6; headers are packed by HPACK (RFC 7541). Sent headers don't
use HPACK's dynamic table, so they can be packed in advance. Received headers may use it, and are
bounded, since a few bytes can stand for many.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from enum import IntEnum
from struct import Struct
from typing import Final
from urllib.parse import unquote

# Frames.

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
"""The first bytes of a client."""

# Kinds of frames. Plain numbers, since DATA is compared for every message.
DATA: Final = 0
HEADERS: Final = 1
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Flags.
END_STREAM: Final = 0x1
ACK: Final = 0x1
END_HEADERS: Final = 0x4
PADDED: Final = 0x8
PRIORITY: Final = 0x20

LENGTHS: Final = {RST_STREAM: 4, PING: 8, WINDOW_UPDATE: 4}
"""Frames of a fixed length."""

HEAD_BYTES: Final = 9
FRAME_BYTES_MAX: Final = (1 << 24) - 1
FRAME_BYTES_DEFAULT: Final = 16_384
"""The longest frame that a side takes until it has announced more."""
WINDOW_DEFAULT: Final = 65_535
WINDOW_MAX: Final = (1 << 31) - 1
STREAM_MAX: Final = (1 << 31) - 1
"""The highest number of a stream."""


class Setting(IntEnum):
    ENABLE_PUSH = 2
    MAX_CONCURRENT_STREAMS = 3
    INITIAL_WINDOW_SIZE = 4
    MAX_FRAME_SIZE = 5
    MAX_HEADER_LIST_SIZE = 6


class ErrorCode(IntEnum):
    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11


class Status(IntEnum):
    """gRPC's status codes. grpcio has them too, and takes long to import."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class ProtocolError(Exception):
    """The other side breaks HTTP/2's rules or a limit: the connection is closed."""

    def __init__(self, reason: ErrorCode, text: str) -> None:
        super().__init__(text)
        self.reason = reason


_HEAD: Final = Struct(">HBBBI")
_SETTING: Final = Struct(">HI")
_NUMBER: Final = Struct(">I")
MESSAGE_HEAD: Final = Struct(">HBBBIBI")
"""The bytes before a message in a single frame: the frame's head and gRPC's prefix."""
PREFIX_BYTES: Final = 5
"""The prefix of each gRPC message: a flag for compression, and its length."""


def frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    length = len(payload)
    return _HEAD.pack(length >> 8, length & 0xFF, kind, flags, stream) + payload


def headers(flags: int, stream: int, block: bytes) -> bytes:
    """Return a header block, in several frames where one would be too long."""
    if len(block) <= FRAME_BYTES_DEFAULT:
        return frame(HEADERS, flags | END_HEADERS, stream, block)
    first, rest = block[:FRAME_BYTES_DEFAULT], block[FRAME_BYTES_DEFAULT:]
    frames = [frame(HEADERS, flags, stream, first)]
    while len(rest) > FRAME_BYTES_DEFAULT:
        frames.append(frame(CONTINUATION, 0, stream, rest[:FRAME_BYTES_DEFAULT]))
        rest = rest[FRAME_BYTES_DEFAULT:]
    return b"".join(frames) + frame(CONTINUATION, END_HEADERS, stream, rest)


def settings(values: dict[Setting, int]) -> bytes:
    return frame(SETTINGS, 0, 0, b"".join(_SETTING.pack(*item) for item in values.items()))


def settings_in(payload: bytes) -> dict[int, int]:
    """Return the settings in a frame; of a repeated one, the last value."""
    if len(payload) % _SETTING.size:
        raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "settings of an odd length")
    found: dict[int, int] = dict(_SETTING.iter_unpack(payload))
    if found.get(Setting.INITIAL_WINDOW_SIZE, 0) > WINDOW_MAX:
        raise ProtocolError(ErrorCode.FLOW_CONTROL_ERROR, "the window is too large")
    longest = found.get(Setting.MAX_FRAME_SIZE, FRAME_BYTES_DEFAULT)
    if not FRAME_BYTES_DEFAULT <= longest <= FRAME_BYTES_MAX:
        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, f"frames of {longest} bytes")
    return found


def window_update(stream: int, more: int) -> bytes:
    """Return the frame that lets the other side send so many bytes more."""
    return frame(WINDOW_UPDATE, 0, stream, _NUMBER.pack(more))


def reset(stream: int, reason: ErrorCode) -> bytes:
    return frame(RST_STREAM, 0, stream, _NUMBER.pack(reason))


def goaway(last: int, reason: ErrorCode, text: str = "") -> bytes:
    """Return the frame that refuses new streams; those up to `last` go on."""
    return frame(GOAWAY, 0, 0, _NUMBER.pack(last) + _NUMBER.pack(reason) + text.encode())


def number_in(payload: bytes) -> int:
    if len(payload) < 4:
        raise ProtocolError(ErrorCode.FRAME_SIZE_ERROR, "a frame is too short")
    return int(_NUMBER.unpack_from(payload)[0])


def unpadded(flags: int, payload: bytes) -> bytes:
    """Return the content of a frame without padding and priority."""
    begin, end = 0, len(payload)
    if flags & PADDED:
        begin, end = 1, end - (payload[0] if payload else 0)
    if flags & PRIORITY:
        begin += 5
    if begin > end:
        raise ProtocolError(ErrorCode.PROTOCOL_ERROR, "more padding than frame")
    return payload[begin:end]


def move_messages(
    received: bytearray, messages: list[bytes] | deque[bytes], bytes_max: int
) -> tuple[Status, str] | None:
    """Move the complete gRPC messages from the front of `received` to `messages`. Return the status
    that ends the call if the next message is compressed or too large, even before it is
    complete."""
    while len(received) >= PREFIX_BYTES:
        if received[0]:
            return Status.UNIMPLEMENTED, "compressed messages are not understood here"
        size = int.from_bytes(received[1:PREFIX_BYTES], "big")
        if size > bytes_max:
            details = f"a message of {size} bytes is too large: at most {bytes_max} are taken"
            return Status.RESOURCE_EXHAUSTED, details
        end = PREFIX_BYTES + size
        if end > len(received):
            break
        with memoryview(received) as view:  # A slice of the array itself would be a second copy.
            messages.append(bytes(view[PREFIX_BYTES:end]))
        del received[:end]
    return None


# Headers.

Fields = list[tuple[str, str]]
Metadata = Iterable[tuple[str, str]]
"""Names in lower case, and values of text: raftsql has no binary metadata."""

LIST_BYTES_MAX: Final = 64 << 10
"""The largest header list, unpacked."""
DETAILS_BYTES_MAX: Final = 2 << 10
"""The longest details of a status in UTF-8, where a byte may become three: grpcio refuses longer
trailers."""
_SIZE_UPDATES: Final = re.compile(rb"(?:[\x20-\x3e]|\x3f[\x80-\xff]*[\x00-\x7f]){3}")
"""More size updates of HPACK's table than a block may begin with (RFC 7541, 4.2): each costs
time."""
_EMPTY_TABLE: Final = b"\x20"
"""HPACK: the sender's table is empty from here on, whatever size the reader allows."""
_UNITS: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_TIMEOUT: Final = re.compile(r"(\d{1,8})([HMSmun])")
_TIMEOUT_MS_MAX: Final = 99_999_999


def packed(fields: Iterable[tuple[str, str]]) -> bytes:
    """Pack fields as a block that does not use HPACK's dynamic table."""
    return _EMPTY_TABLE + b"".join(
        b"\x00" + _text(name.encode("ascii")) + _text(value.encode("latin-1"))
        for name, value in fields
    )


def _text(text: bytes) -> bytes:
    """Pack a text after its length, without Huffman coding (RFC 7541, 5.1 and 5.2)."""
    length = len(text)
    if length < 127:
        return bytes((length,)) + text
    head, length = bytearray((127,)), length - 127
    while length >= 128:
        head.append(length & 127 | 128)
        length >>= 7
    head.append(length)
    return bytes(head) + text


class Unpacker:
    """Reads the blocks of one connection, in their order."""

    def __init__(self) -> None:
        import hpack  # Not needed by a client whose call never ends.

        self._decode = hpack.Decoder(max_header_list_size=LIST_BYTES_MAX).decode
        self._error = hpack.HPACKError

    def fields(self, block: bytes) -> Fields:
        if _SIZE_UPDATES.match(block):
            raise ProtocolError(ErrorCode.COMPRESSION_ERROR, "unreadable headers: too many sizes")
        try:
            found = self._decode(block, raw=True)
        except self._error as error:
            raise ProtocolError(
                ErrorCode.COMPRESSION_ERROR, f"unreadable headers: {error}"
            ) from error
        return [(name.decode("latin-1"), value.decode("latin-1")) for name, value in found]


def to_metadata(fields: Fields) -> Fields:
    """Return the metadata among fields: all but those of HTTP/2 and gRPC."""
    return [
        (name, value)
        for name, value in fields
        if not name.startswith((":", "grpc-")) and name not in ("te", "content-type")
    ]


def timeout_field(seconds: float) -> str:
    return f"{min(max(1, round(seconds * 1000)), _TIMEOUT_MS_MAX)}m"


def seconds_in(timeout: str) -> float | None:
    """Return the seconds of a timeout field, or None without one."""
    found = _TIMEOUT.fullmatch(timeout)
    return None if found is None else int(found[1]) * _UNITS[found[2]]


def trailers(code: int, details: str = "") -> Fields:
    fields = [("grpc-status", str(code))]
    if details:
        fields.append(("grpc-message", _escaped(details)))
    return fields


def _escaped(text: str) -> str:
    data = text.encode(errors="replace")
    if len(data) > DETAILS_BYTES_MAX:
        data = data[:DETAILS_BYTES_MAX].decode(errors="ignore").encode() + b" ..."
    return "".join(
        chr(byte) if 0x20 <= byte <= 0x7E and byte != 0x25 else f"%{byte:02X}" for byte in data
    )


def ending(fields: Fields) -> tuple[Status, str]:
    """Return the status code and the details that the last fields of a call hold."""
    found = dict(fields)
    status = found.get("grpc-status", "")
    if not status.isdecimal():
        http = found.get(":status", "none")
        if http == "200" and found.get("content-type", "").startswith("application/grpc"):
            return _RESET[ErrorCode.NO_ERROR]
        return _HTTP.get(http, Status.UNKNOWN), f"no gRPC there: HTTP status {http}"
    code = Status(int(status)) if int(status) < len(Status) else Status.UNKNOWN
    return code, unquote(found.get("grpc-message", ""))


_HTTP: Final = {
    "400": Status.INTERNAL,
    "401": Status.UNAUTHENTICATED,
    "403": Status.PERMISSION_DENIED,
    "404": Status.UNAVAILABLE,  # A proxy without this route: another node may answer.
    "429": Status.UNAVAILABLE,
    "502": Status.UNAVAILABLE,
    "503": Status.UNAVAILABLE,
    "504": Status.UNAVAILABLE,
}

_CANCELLED: Final = (Status.CANCELLED, "the other side cancelled the call")
_RESET: Final[dict[int, tuple[Status, str]]] = {
    ErrorCode.NO_ERROR: (Status.INTERNAL, "the call was ended without a status"),
    ErrorCode.REFUSED_STREAM: (Status.UNAVAILABLE, "the call was not taken: try again"),
    ErrorCode.ENHANCE_YOUR_CALM: (Status.RESOURCE_EXHAUSTED, "too much was asked"),
    ErrorCode.INTERNAL_ERROR: (Status.INTERNAL, "the other side failed"),
    ErrorCode.PROTOCOL_ERROR: (Status.INTERNAL, "the other side did not understand"),
}


def reset_status(reason: int) -> tuple[Status, str]:
    """Return the status code and the details of a call that ended with a reset."""
    return _RESET.get(reason, _CANCELLED)
