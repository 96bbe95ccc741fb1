"""Estimates the CPU time that grpcio spends on a client's HTTP/2 frames.

grpcio parses HTTP/2 on its own threads as fast as it arrives, and those threads also carry Raft. A
few megabytes of tiny frames keep the threads busy for long enough to cause an election. A limit on
bytes can't tell such frames from a large request, and the node can't measure grpcio's threads. So
`FrameMeter` reads the length and type of each frame, and its estimate is charged to the budget or
to the user's quota.
"""

from typing import Final

FRAME_SECONDS: Final = 50e-6
CALL_SECONDS: Final = 300e-6
DATA_BYTE_SECONDS: Final = 4e-9
OTHER_BYTE_SECONDS: Final = 200e-9
"""The estimated CPU cost of each byte in a frame other than DATA. Together, these four cost
estimates allow 20,000 frames, about 2,500 calls or 250 MB of data per second."""

STEP_SECONDS: Final = 0.001
"""Estimated CPU time that one connection may use before the other connections of the same user
are served."""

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
