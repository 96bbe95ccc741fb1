"""Decodes the headers and requests of commands. An unknown version or kind stops the node."""

import time
from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Raw

from raftsql.engine.errors import StateMachineStopped
from raftsql.raft.messages import EntryKind
from raftsql.sql.commands import HEADER, VERSION, CommandKind

# These are plain integers because they are compared for every entry, and enums are much slower.
COMMAND: Final = int(EntryKind.COMMAND)

MEMBERSHIP: Final = int(EntryKind.MEMBERSHIP)

WRITE: Final = int(CommandKind.WRITE)

_KINDS: Final = {int(kind): kind for kind in CommandKind}

HEADER_BYTES: Final = HEADER.size

LARGE_BODY_BYTES: Final = 8 << 20

PAUSE_SECONDS: Final = 0.1
"""The time for which the writer thread pauses after decoding a body larger than
`LARGE_BODY_BYTES`."""


class Header(msgspec.Struct):
    """The decoded header of a command. See `raftsql.sql.commands.HEADER`."""

    kind: int
    settings: int
    """The connection's settings and the user ID."""
    clock_ms: int
    seed: int
    session: int
    sequence: int
    acknowledged: int


def header_of(payload: bytes) -> Header:
    """Decode a command's header. Raise StateMachineStopped if its version is unknown."""
    version, *fields = HEADER.unpack_from(payload)
    if version != VERSION:
        raise _unknown(f"version {version}")
    return Header(*fields)


def kind_of(payload: bytes) -> CommandKind:
    """Return a command's kind. Raise StateMachineStopped if its kind or version is unknown."""
    version, kind = payload[:2]
    if version != VERSION:
        raise _unknown(f"version {version}")
    if kind not in _KINDS:
        raise _unknown(f"kind {kind}")
    return _KINDS[kind]


def _unknown(detail: str) -> StateMachineStopped:
    return StateMachineStopped(
        f"the log contains a command of unknown {detail}; run the same release of raftsql as the"
        " other nodes"
    )


def decode_large[T](decode: Callable[[bytes | Raw], T], body: bytes | Raw) -> T:
    """Decode a request that may be large.

    Decoding a large value holds the GIL for a long time, and so does binding the value afterward.
    This function pauses after decoding a large body, so that the event loop can send heartbeats.
    """
    decoded = decode(body)
    if len(body) > LARGE_BODY_BYTES:
        time.sleep(PAUSE_SECONDS)
    return decoded
