"""Tracks the background jobs that read the database file: backups, checksums and snapshots.

The database file must not be replaced while such a job has it open. Jobs therefore work in short
steps and check for cancellation between steps. `BackgroundJobs.close` cancels the running jobs,
waits for them, and rejects new ones.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import apsw

from raftsql.engine.errors import DatabaseCorrupted, StateMachineStopped
from raftsql.engine.files.checksum import Checksum, checksum_file
from raftsql.raft.messages import Position
from raftsql.util.threads import JobThread

CLOSE_SECONDS: Final = 10.0
"""Maximum time to wait for cancelled jobs to stop. A step normally takes milliseconds."""


class JobCancelled(Exception):
    """A background job was cancelled because the database is being replaced."""


class BackgroundJobs:
    """A thread-safe count of the jobs that have the database file open."""

    def __init__(self) -> None:
        self._running = 0
        self._changed = threading.Condition()
        self._closed = False

    @property
    def is_idle(self) -> bool:
        return not self._running

    @contextmanager
    def run(self) -> Iterator[None]:
        """Register a job for the `with` block.

        The job must close the database file before leaving.
        """
        with self._changed:
            self.check()
            self._running += 1
        try:
            yield
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify_all()

    def check(self) -> None:
        """Raise `JobCancelled` if the jobs were cancelled.

        Each job calls this method between steps.
        """
        if self._closed:
            raise JobCancelled("the database is being replaced; try again")

    def cancel(self) -> None:
        """Cancel the running jobs at their next step. Reject new jobs until `open` is called."""
        self._closed = True

    def close(self) -> None:
        """Cancel all jobs, and wait until they have closed the file."""
        with self._changed:
            self._closed = True
            if not self._changed.wait_for(lambda: not self._running, CLOSE_SECONDS):
                raise TimeoutError(
                    "cannot replace the database: a background job still has it open"
                )

    def open(self) -> None:
        """Accept new jobs again after `close`."""
        self._closed = False


MAX_CACHED_CHECKSUMS: Final = 8
"""Maximum number of checksums to keep. The oldest finished checksum is discarded first."""

MAX_CONCURRENT_CHECKSUMS: Final = 2
"""Maximum number of concurrent checksums. Each checksum's read view keeps the WAL growing."""


THROTTLE_RATIO: Final = 9.0
"""Ratio of sleep time to CPU time for a throttled checksum. A ratio of 9 uses 10% of a core."""


class NoChecksum(Exception):
    """This node has no checksum for the requested entry. The message gives the reason."""


class Checksums:
    """Computes database checksums in background threads, and caches them by log index."""

    def __init__(self, jobs: BackgroundJobs) -> None:
        self._jobs = jobs
        self._thread = JobThread("checksum", MAX_CONCURRENT_CHECKSUMS)
        self._checksums: OrderedDict[int, Future[Checksum]] = OrderedDict()
        self.newest = 0
        """The index of the most recently requested checksum."""
        self.newest_at = time.monotonic()
        """The monotonic time of the latest checksum request (initially the node's start time)."""
        self._stopped = False
        self._lock = threading.Lock()
        """The lock that prevents a checksum from starting after `stop` was called."""
        self.corruption: DatabaseCorrupted | None = None
        """The corruption found while computing a checksum, if any."""

    def begin(self, path: Path, index: int, *, throttled: bool = False) -> None:
        """Start computing the checksum of the database, whose last applied entry is `index`.

        An earlier checksum at the same index is reused, unless it has failed.
        """
        self.newest_at = time.monotonic()
        earlier = self._checksums.get(index)
        if earlier is not None and not (earlier.done() and earlier.exception()):
            return
        opened = threading.Event()
        with self._lock:
            in_progress = sum(not checksum.done() for checksum in self._checksums.values())
            if self._stopped or in_progress >= MAX_CONCURRENT_CHECKSUMS:
                rejected: Future[Checksum] = Future()
                reason = (
                    "the node is shutting down"
                    if self._stopped
                    else "too many checksums were in progress"
                )
                rejected.set_exception(NoChecksum(reason))
                self._keep(index, rejected)
                return
            self._keep(index, self._thread.submit(self._compute, path, index, opened, throttled))
        # No further entry may be applied until the thread has opened its read view.
        opened.wait()

    def _keep(self, index: int, checksum: Future[Checksum]) -> None:
        self._checksums[index] = checksum
        self.newest = index
        while len(self._checksums) > MAX_CACHED_CHECKSUMS:
            # Keep unfinished checksums, because they count toward the concurrency limit.
            oldest = next(old for old, future in self._checksums.items() if future.done())
            del self._checksums[oldest]

    def _compute(
        self, path: Path, index: int, opened: threading.Event, throttled: bool
    ) -> Checksum:
        began = time.thread_time()

        def begun(position: Position) -> None:
            assert position.index == index, (
                f"expected the database at entry {index}, but it is at entry {position.index}"
            )
            opened.set()

        def between() -> None:
            nonlocal began
            self._jobs.check()
            if self._stopped:
                raise NoChecksum("the node is shutting down")
            if throttled:
                time.sleep(THROTTLE_RATIO * (time.thread_time() - began))
            began = time.thread_time()

        try:
            with self._jobs.run():
                return checksum_file(path, begun, between, cluster=True)
        except DatabaseCorrupted as error:
            self.corruption = error
            raise NoChecksum(str(error)) from error
        except (JobCancelled, StateMachineStopped, apsw.Error, OSError) as error:
            raise NoChecksum(str(error)) from error
        finally:
            opened.set()

    def clear(self) -> None:
        """Discard all checksums, because the database that they describe is being replaced."""
        self._checksums.clear()
        self.corruption = None

    def has(self, index: int) -> bool:
        """Return whether the checksum at entry `index` has been computed or is being computed."""
        return index in self._checksums

    async def of(self, index: int) -> Checksum:
        """Return the checksum at entry `index`, or raise `NoChecksum`."""
        checksum = self._checksums.get(index)
        if checksum is None:
            raise NoChecksum(
                "this node has no checksum for that entry, because it has restarted or installed a"
                " snapshot since then"
            )
        return await asyncio.shield(asyncio.wrap_future(checksum))

    def stop(self) -> None:
        """Reject new checksum requests, and wait for the running computations to stop."""
        with self._lock:
            self._stopped = True
        self._thread.shutdown(wait=True)
