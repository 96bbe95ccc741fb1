"""Disk and clock fault settings that the harness shares with a node in a memory-mapped file.

The harness writes the settings, and the node's patched disk and clock functions read them on every
call. Shared memory needs no messages and no listener thread, so the harness can change the settings
even while the node is paused.
"""

from __future__ import annotations

import mmap
import struct
import zlib
from enum import IntEnum
from pathlib import Path
from typing import Final, NamedTuple

from raftsql.util import clock

LAYOUT: Final = struct.Struct("<BBHqB")
"""The binary layout of the settings.

The fields are: whether syncs fail, whether the disk is full, the added sync latency in
milliseconds, the wall-clock offset in milliseconds, and the state of a hang. The `Drift` and its
checksum follow them.
"""

DRIFT_LAYOUT: Final = struct.Struct("<qqq")


class Drift(NamedTuple):
    """A node's monotonic clock as a function of the true one, on which all its processes agree."""

    ppm: int = 0
    since_ns: int = 0
    """The true time at which the rate last changed."""
    reading_ns: int = 0
    """The clock's reading at that time."""

    def reading_at(self, true_ns: int) -> int:
        return self.reading_ns + (true_ns - self.since_ns) * (1_000_000 + self.ppm) // 1_000_000

    def pack(self) -> bytes:
        fields = DRIFT_LAYOUT.pack(*self)
        return fields + zlib.crc32(fields).to_bytes(4)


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
            path.write_bytes(bytes(LAYOUT.size) + Drift().pack())
        with path.open("r+b") as file:
            self._map = mmap.mmap(file.fileno(), 0)

    def close(self) -> None:
        self._map.close()

    def _field(self, index: int) -> int:
        return int(LAYOUT.unpack_from(self._map)[index])

    def _set(self, index: int, value: int) -> None:
        fields = list(LAYOUT.unpack_from(self._map))
        fields[index] = value
        self._map[: LAYOUT.size] = LAYOUT.pack(*fields)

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
    def drift(self) -> Drift:
        while True:  # Repeat a read that has seen half of an update.
            content = self._map[LAYOUT.size :]
            if zlib.crc32(content[:-4]) == int.from_bytes(content[-4:]):
                return Drift._make(DRIFT_LAYOUT.unpack_from(content))

    @property
    def monotonic_ppm(self) -> int:
        return self.drift.ppm

    @monotonic_ppm.setter
    def monotonic_ppm(self, ppm: int) -> None:
        true_ns = clock.boot_ns()
        self._map[LAYOUT.size :] = Drift(ppm, true_ns, self.drift.reading_at(true_ns)).pack()

    @property
    def hang(self) -> Hang:
        return Hang(self._field(4))

    @hang.setter
    def hang(self, hang: Hang) -> None:
        self._set(4, hang)
