"""Disk and clock fault settings that the harness shares with a node in a memory-mapped file.

The harness writes the settings, and the node's patched disk and clock functions read them on every
call. Shared memory needs no messages and no listener thread, so the harness can change the settings
even while the node is paused.
"""

import mmap
import struct
from enum import IntEnum
from pathlib import Path
from typing import Final

LAYOUT: Final = struct.Struct("<BBHqqB")
"""The binary layout of the settings.

The fields are: whether syncs fail, whether the disk is full, the added sync latency in
milliseconds, the wall-clock offset in milliseconds, the monotonic clock drift in ppm, and the
state of a hang.
"""


class Hang(IntEnum):
    """Whether the disk responds."""

    NO = 0
    NOW = 1
    """Every write and sync blocks."""
    AT_WAL_RESTART = 2
    """The state changes to NOW when the writer thread next restarts the WAL."""


class Knobs:
    """The fault settings of one node."""

    def __init__(self, path: Path) -> None:
        if not path.exists():
            path.write_bytes(bytes(LAYOUT.size))
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), LAYOUT.size)

    def close(self) -> None:
        self._map.close()

    def _field(self, index: int) -> int:
        return int(LAYOUT.unpack(self._map[:])[index])

    def _set(self, index: int, value: int) -> None:
        fields = list(LAYOUT.unpack(self._map[:]))
        fields[index] = value
        self._map[:] = LAYOUT.pack(*fields)

    @property
    def sync_fails(self) -> bool:
        return bool(self._map[0])

    @sync_fails.setter
    def sync_fails(self, fails: bool) -> None:
        self._set(0, fails)

    @property
    def full(self) -> bool:
        return bool(self._map[1])

    @full.setter
    def full(self, full: bool) -> None:
        self._set(1, full)

    @property
    def slow_ms(self) -> int:
        return self._field(2)

    @slow_ms.setter
    def slow_ms(self, milliseconds: int) -> None:
        self._set(2, milliseconds)

    @property
    def wall_ms(self) -> int:
        return self._field(3)

    @wall_ms.setter
    def wall_ms(self, milliseconds: int) -> None:
        self._set(3, milliseconds)

    @property
    def monotonic_ppm(self) -> int:
        return self._field(4)

    @monotonic_ppm.setter
    def monotonic_ppm(self, ppm: int) -> None:
        self._set(4, ppm)

    @property
    def hang(self) -> Hang:
        return Hang(self._field(5))

    @hang.setter
    def hang(self, hang: Hang) -> None:
        self._set(5, hang)
