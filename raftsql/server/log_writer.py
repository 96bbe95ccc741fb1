"""Writes the log in a thread, so that a blocked log collector or a slow disk can't stop a node.

Logging only appends a line to a bounded queue. Every line is either written or counted as dropped,
and the log reports the counts as soon as it can be written again. Audit records have a larger
limit, so that ordinary lines can't displace them.
"""

import logging
import os
import threading
from collections import Counter
from contextlib import suppress
from enum import StrEnum
from queue import SimpleQueue
from typing import Final

from raftsql.auth.authenticator import AUDIT_LOGGER
from raftsql_common import platform


class LineKind(StrEnum):
    ORDINARY = "ordinary"
    AUDIT = "audit"


MAX_QUEUED_BYTES: Final = {LineKind.ORDINARY: 1 << 20, LineKind.AUDIT: 8 << 20}
"""The size of the queue from which further lines of each kind are dropped."""

FLUSH_SECONDS: Final = 2.0
"""Maximum time that an exiting node waits while none of its last lines can be written."""


class LogWriter(logging.Handler):
    """A handler that never blocks.

    It needs no lock of its own, so a signal handler may use it: `logging` serializes the calls of
    `emit`, and each counter is changed either there or by the thread.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._queue: SimpleQueue[tuple[LineKind, bytes] | threading.Event] = SimpleQueue()
        self._queued_bytes = self._finished_bytes = 0
        self._overflowed = Counter(dict.fromkeys(LineKind, 0))
        self._failed = Counter(dict.fromkeys(LineKind, 0))
        self._reported: Counter[LineKind] = Counter()
        threading.Thread(target=self._run, name="raftsql log", daemon=True).start()

    @property
    def dropped(self) -> dict[LineKind, int]:
        """The number of lines that didn't fit into the queue, or whose write failed."""
        return {kind: self._overflowed[kind] + self._failed[kind] for kind in LineKind}

    def emit(self, record: logging.LogRecord) -> None:
        kind = LineKind.AUDIT if record.name == AUDIT_LOGGER else LineKind.ORDINARY
        if self._queued_bytes - self._finished_bytes >= MAX_QUEUED_BYTES[kind]:
            self._overflowed[kind] += 1
            return
        try:
            self._put(kind, self.format(record))
        except Exception:
            self.handleError(record)

    def write_last(self, text: str) -> None:
        """Queue an exit message, which is neither formatted nor limited."""
        self.acquire()
        try:
            self._put(LineKind.ORDINARY, text)
        finally:
            self.release()

    def _put(self, kind: LineKind, text: str) -> None:
        line = _encode(text)
        self._queued_bytes += len(line)
        self._queue.put((kind, line))

    def flush(self) -> None:
        """Wait until the queued lines are written, or until writing makes no progress."""
        is_flushed, finished_bytes = threading.Event(), -1
        self._queue.put(is_flushed)
        while finished_bytes != self._finished_bytes:
            finished_bytes = self._finished_bytes
            if is_flushed.wait(FLUSH_SECONDS):
                return

    def _run(self) -> None:
        while True:
            item = self._queue.get()
            if isinstance(item, threading.Event):
                item.set()
                continue
            kind, line = item
            try:
                self._write(line)
            except OSError:
                self._failed[kind] += 1
            else:
                with suppress(OSError):  # The next line tries again.
                    self._report_dropped()
            self._finished_bytes += len(line)

    def _report_dropped(self) -> None:
        if new := Counter(self.dropped) - self._reported:
            message = "the log was not writable: dropped %d lines and %d audit records"
            counts = new[LineKind.ORDINARY], new[LineKind.AUDIT]
            record = logging.LogRecord("raftsql.log", logging.ERROR, "", 0, message, counts, None)
            self._write(_encode(self.format(record)))
            self._reported += new

    def _write(self, line: bytes) -> None:
        while line:
            try:
                line = line[os.write(self._descriptor, line) :]
            except BlockingIOError:  # Another process has made the shared pipe non-blocking.
                poller = platform.poll()
                poller.register(self._descriptor, platform.POLLOUT)
                poller.poll(1000)


def _encode(text: str) -> bytes:
    return f"{text}\n".encode(errors="backslashreplace")
