"""A model of a cloud volume: a real file system on a block device with latency and rate limits.

    ext4 -> a loop device -> a FUSE file that delays each request -> an image in memory

The limits are below the page cache and the block queue, so they also cover the kernel's writeback
and the file system's journal. Requests wait out their latency concurrently, so one reader gets a
third of the IOPS. The device can lose power. Only the power cut tests give it a write cache.
Creating one needs root, and a private mount namespace (see `hosts.isolate`).
"""

import ctypes
import errno
import fcntl
import multiprocessing
import os
import random
import select
import signal
import struct
import tempfile
import time
from collections import deque
from contextlib import ExitStack, suppress
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from benchmarks.systems.base import output_of, wait_for

BYTES_PER_SECOND = 125_000_000
IOPS = 3_000
LATENCY_SECONDS = 0.001
IMAGE_BYTES = 16 << 30
CREDIT_SECONDS = 0.02
"""The time that a disk may make up for after its process was delayed."""
OVERHEAD_SECONDS = 0.0001
"""The part of the latency that a request spends in the loop device and in FUSE."""

_LOOP_CTL_ADD, _LOOP_CTL_REMOVE = 0x4C80, 0x4C81
_PR_SET_PDEATHSIG, _PR_SET_TIMERSLACK = 1, 29
_PUNCH_HOLE = 3
_BLOCK_BYTES = 4096

libc = ctypes.CDLL(None, use_errno=True)
libc.fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


class Queue(NamedTuple):
    """How much the kernel lets pile up in front of a disk, whose queue holds 128 requests."""

    request_kib: int
    is_throttled: bool
    """Whether the kernel keeps its writeback from filling the queue."""
    dirty_bytes: int
    """The limit for unwritten data, or 0 for the system's limit."""


ORDINARY = Queue(256, is_throttled=True, dirty_bytes=0)
DEEP = Queue(1280, is_throttled=False, dirty_bytes=400_000_000)
"""A queue that holds 1.3 s of data, on a host with about 2 GB of memory."""


class _State(ctypes.Structure):
    """The memory that a `Disk` shares with its server process."""

    _fields_ = [
        ("speed", ctypes.c_double),  # A factor for both rates, or 0 for no limit.
        ("has_power", ctypes.c_bool),
        ("written_bytes", ctypes.c_int64),
    ]


class Disk:
    """An empty file system at `path`, without limits until `limit` is called."""

    def __init__(self, path: Path, *, has_write_cache: bool = False) -> None:
        self.path = path
        self._server_class = _CachingServer if has_write_cache else _Server
        self._state = multiprocessing.RawValue(_State, 0, True, 0)
        path.mkdir()
        with ExitStack() as undo:
            self._device = self._attach(undo, self._serve_file(undo))
            eager = "lazy_itable_init=0,lazy_journal_init=0"
            output_of("mkfs.ext4", "-q", "-E", eager, "-N", "4096", self._device)
            self._set("queue/scheduler", "none")
            self._set("queue/write_cache", "write back" if has_write_cache else "write through")
            self._set("queue/rotational", 0)
            self._set("queue/nr_requests", 128)
            self.set_queue(ORDINARY)
            output_of("mount", self._device, path)
            undo.callback(self._unmount)
            (path / "lost+found").rmdir()
            self.close = undo.pop_all().close

    def _serve_file(self, undo: ExitStack) -> str:
        path = undo.enter_context(tempfile.NamedTemporaryFile()).name  # noqa: SIM115
        with open("/dev/fuse", "r+b", buffering=0) as fuse:
            options = f"fd={fuse.fileno()},rootmode=100000,user_id=0,group_id=0"
            if libc.mount(b"disk", path.encode(), b"fuse", 0, options.encode()):
                raise OSError(ctypes.get_errno(), "cannot mount a FUSE file")
            server = self._server_class(fuse.fileno(), self._state)
            process = multiprocessing.get_context("fork").Process(target=server.run, daemon=True)
            process.start()
        undo.callback(process.join)
        undo.callback(process.kill)
        undo.callback(output_of, "umount", "--lazy", path)
        return path

    def _attach(self, undo: ExitStack, file: str) -> Path:
        """Create a new loop device, so that its settings disappear with it."""
        control = undo.enter_context(open("/dev/loop-control", "rb"))  # noqa: SIM115
        number = fcntl.ioctl(control, _LOOP_CTL_ADD, -1)

        def remove() -> bool:
            return fcntl.ioctl(control, _LOOP_CTL_REMOVE, number) >= 0

        undo.callback(wait_for, remove, "the loop device to be released")
        device = Path(f"/dev/loop{number}")
        # Without direct I/O, a loop device passes on one request at a time.
        output_of("losetup", "--direct-io=on", device, file)
        undo.callback(output_of, "losetup", "--detach", device)
        return device

    def _set(self, name: str, value: object) -> None:
        Path("/sys/block", self._device.name, name).write_text(str(value))

    def set_queue(self, queue: Queue) -> None:
        self._set("queue/max_sectors_kb", queue.request_kib)
        self._set("queue/wbt_lat_usec", 2000 if queue.is_throttled else 0)
        self._set("bdi/strict_limit", int(bool(queue.dirty_bytes)))
        if queue.dirty_bytes:
            self._set("bdi/max_bytes", queue.dirty_bytes)
        else:
            self._set("bdi/max_ratio", 100)

    def limit(self, speed: float) -> None:
        """Limit the disk to a multiple of `BYTES_PER_SECOND` and `IOPS`, or not at all for 0.

        The latency is the same at every speed except 0.
        """
        self._state.speed = speed

    @property
    def written_bytes(self) -> int:
        return self._state.written_bytes

    def trim(self) -> None:
        """Write all dirty pages, and release the memory of deleted files."""
        output_of("sync", "--file-system", self.path)
        output_of("fstrim", self.path)

    def cut_power(self) -> None:
        """Lose all further writes. Kill the disk's users first, because their syncs succeed."""
        self._state.has_power = False

    def restore_power(self) -> None:
        """Mount what had reached the disk before `cut_power`."""
        self._unmount()
        output_of("blockdev", "--flushbufs", self._device)
        self._state.has_power = True
        output_of("mount", self._device, self.path)

    def _unmount(self) -> None:
        self.cut_power()
        wait_for(lambda: not output_of("umount", self.path), f"the users of {self.path} to exit")


class _Opcode(IntEnum):
    """The requests in <linux/fuse.h> that a file behind a loop device receives."""

    FORGET = 2
    GETATTR = 3
    OPEN = 14
    READ = 15
    WRITE = 16
    STATFS = 17
    RELEASE = 18
    FSYNC = 20
    FLUSH = 25
    INIT = 26
    INTERRUPT = 36
    BATCH_FORGET = 42
    FALLOCATE = 43


_MAX_WRITE_BYTES = 1 << 20
_MAX_IN_FLIGHT = 1024
"""More than the block queue holds."""
_BIG_WRITES, _ASYNC_DIO, _MAX_PAGES = 1 << 5, 1 << 15, 1 << 22
_FEATURES = _BIG_WRITES | _ASYNC_DIO | _MAX_PAGES
_DIRECT_IO = 1

_FIXED_REPLIES = {
    _Opcode.INIT: struct.pack(
        "IIIIHHIIH34x",
        7,
        31,
        0,
        _FEATURES,
        _MAX_IN_FLIGHT,
        _MAX_IN_FLIGHT,
        _MAX_WRITE_BYTES,
        1,
        256,
    ),
    _Opcode.GETATTR: struct.pack(
        "Q8xQQQ36xII12xI4x", 3600, 1, IMAGE_BYTES, IMAGE_BYTES // 512, 0o100600, 1, 4096
    ),
    _Opcode.OPEN: struct.pack("QI4x", 0, _DIRECT_IO),
    _Opcode.STATFS: struct.pack("40xIII28x", 4096, 255, 4096),
    **dict.fromkeys((_Opcode.RELEASE, _Opcode.FSYNC, _Opcode.FLUSH), b""),
}
"""The structures `fuse_init_out`, `fuse_attr_out`, `fuse_open_out` and `fuse_statfs_out`."""

_TRANSFERS = _Opcode.READ, _Opcode.WRITE
_UNANSWERED = _Opcode.FORGET, _Opcode.INTERRUPT, _Opcode.BATCH_FORGET
_REQUEST, _REPLY = struct.Struct("4xIQ"), struct.Struct("IiQ")
_OFFSET_AT, _DATA_AT = 48, 80


class _Server:
    """Serves one file. A request takes effect at once, and its reply is held until it is due."""

    def __init__(self, fuse: int, state: _State) -> None:
        self._fuse = fuse
        self._state = state
        self._free_at = 0.0
        self._held: deque[tuple[float, list[bytes]]] = deque()
        """The replies with their due times, in ascending order."""

    def run(self) -> None:
        os.setsid()  # The disk must outlast a Ctrl-C, so that it can be unmounted.
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)  # It must not outlast its parent.
        libc.prctl(_PR_SET_TIMERSLACK, 1)
        with suppress(PermissionError):  # A real disk doesn't wait for a core.
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        self._image = libc.memfd_create(b"disk", 0)  # Some builds of Python lack this function.
        os.ftruncate(self._image, IMAGE_BYTES)
        request = memoryview(bytearray(2 * _MAX_WRITE_BYTES))
        with suppress(OSError):  # The file was unmounted.
            while True:
                while self._held and self._held[0][0] <= time.monotonic():
                    os.writev(self._fuse, self._held.popleft()[1])
                if self._has_request_before_next_reply():
                    os.readv(self._fuse, [request])
                    self._accept(request)

    def _has_request_before_next_reply(self) -> bool:
        if not self._held:
            return True
        # select() has a resolution of microseconds. poll() and epoll round up to milliseconds.
        timeout = max(0.0, self._held[0][0] - time.monotonic())
        return bool(select.select([self._fuse], [], [], timeout)[0])

    def _accept(self, request: memoryview) -> None:
        opcode, unique = _REQUEST.unpack_from(request)
        if opcode in _UNANSWERED:
            return
        due = self._due_time(opcode, request)
        result = self._handle(opcode, request)
        error, body = (-errno.ENOSYS, b"") if result is None else (0, result)
        reply = [_REPLY.pack(_REPLY.size + len(body), error, unique), body]
        if due is None:
            os.writev(self._fuse, reply)
        else:
            self._held.append((due, reply))

    def _due_time(self, opcode: int, request: memoryview) -> float | None:
        """Charge a request the time for its bytes or for one operation. None means no delay."""
        speed = self._state.speed
        if opcode not in _TRANSFERS or not speed or not self._state.has_power:
            return None
        _, size = struct.unpack_from("QI", request, _OFFSET_AT)
        now = time.monotonic()
        seconds = max(size / BYTES_PER_SECOND, 1 / IOPS) / speed
        self._free_at = max(self._free_at, now - CREDIT_SECONDS) + seconds
        return max(self._free_at, now + LATENCY_SECONDS - OVERHEAD_SECONDS)

    def _handle(self, opcode: int, request: memoryview) -> bytes | None:
        if opcode == _Opcode.FALLOCATE:  # A discard.
            if self._state.has_power:
                offset, size = struct.unpack_from("QQ", request, _OFFSET_AT)
                libc.fallocate(self._image, _PUNCH_HOLE, offset, size)
            return b""
        if opcode not in _TRANSFERS:
            return _FIXED_REPLIES.get(opcode)
        offset, size = struct.unpack_from("QI", request, _OFFSET_AT)
        if opcode == _Opcode.READ:
            return os.pread(self._image, size, offset)
        if self._state.has_power:
            os.pwrite(self._image, request[_DATA_AT : _DATA_AT + size], offset)
            self._state.written_bytes += size
        return struct.pack("I4x", size)


class _CachingServer(_Server):
    """Adds a write cache: a power cut loses a random half of the blocks since the last flush.

    Without a cache, the writeback of a file is as good as a sync, which hides a missing sync.
    """

    def __init__(self, fuse: int, state: _State) -> None:
        super().__init__(fuse, state)
        self._flushed: dict[int, bytes] = {}
        """What each cached block contained at the last flush, by offset."""

    def _handle(self, opcode: int, request: memoryview) -> bytes | None:
        if not self._state.has_power:  # At the latest, the unmount sends a request.
            for block in random.sample(list(self._flushed), len(self._flushed) // 2):
                os.pwrite(self._image, self._flushed[block], block)
            self._flushed.clear()
        elif opcode == _Opcode.FSYNC:
            self._flushed.clear()
        elif opcode == _Opcode.WRITE:
            offset, size = struct.unpack_from("QI", request, _OFFSET_AT)
            for block in range(offset - offset % _BLOCK_BYTES, offset + size, _BLOCK_BYTES):
                self._flushed.setdefault(block, os.pread(self._image, _BLOCK_BYTES, block))
        return super()._handle(opcode, request)
