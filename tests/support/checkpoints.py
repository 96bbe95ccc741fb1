"""Runs the checkpoints' real state machine and jobs on a real database, in simulated time.

The caller decides how long the threads take. The read views are those of a real `WorkerPool`.
"""

from collections.abc import Callable
from pathlib import Path

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.files.snapshot import Disk
from raftsql.replica.checkpoints.jobs import CheckpointJobs
from raftsql.replica.checkpoints.rules import CheckpointPhase, Checkpoints, Result, Sample
from raftsql.replica.files.background_jobs import BackgroundJobs
from raftsql.replica.files.disk_space import wal_file_bytes
from tests.simulator.timeline import MS, Timeline
from tests.support.engine import store_position
from tests.support.readers import Readers

PAGE_BYTES = 4096

TICK_MS = 100


class Machine(StateMachine):
    """A state machine that takes SQL directly, without a log."""

    @property
    def in_transaction(self) -> bool:
        return self.connection.in_transaction

    def run(self, sql: str) -> None:
        with self.authorizer.disabled():
            self.connection.execute(sql).fetchall()

    def commit_at(self, index: int) -> None:
        with self.authorizer.disabled():
            store_position(self.connection, index, 1, 0)
            self.connection.execute("COMMIT")


class Thread:
    """Runs jobs in order. A job takes effect halfway between its start and its result."""

    def __init__(self, timeline: Timeline, duration_ms: Callable[[], int]) -> None:
        self._timeline = timeline
        self._duration_ms = duration_ms
        self._free_at = 0
        self.pending: set[object] = set()
        """The jobs that have no result yet. Removing one drops it."""
        self.errors: list[StateMachineStopped] = []

    def submit(self, job: Callable[[], Result], done: Callable[[Result], None]) -> None:
        timeline = self._timeline
        half = self._duration_ms() * MS // 2

        def work() -> None:
            try:
                if work in self.pending:
                    timeline.after(half, deliver, job())
            except StateMachineStopped as error:
                self.errors.append(error)

        def deliver(result: Result) -> None:
            if work in self.pending:
                self.pending.remove(work)
                done(result)

        self.pending.add(work)
        self._free_at = max(self._free_at, timeline.now) + 2 * half
        timeline.after(self._free_at - half - timeline.now, work)


class CheckpointedNode:
    """A database whose table `t` has one row, in which `n` is the applied index."""

    def __init__(
        self, path: Path, disk: Disk, *, vfs: str = "", job_ms: Callable[[], int] = lambda: 0
    ) -> None:
        self.path = path
        self.timeline = Timeline()
        self.machine = Machine(path, vfs)
        self.machine.run("CREATE TABLE t (n, pad); INSERT INTO t VALUES (0, NULL)")
        self.applied = 0
        self.space_bytes = 1 << 40
        self.readers = Readers(path)
        self.jobs = CheckpointJobs(path, lambda: self.machine, disk)
        self.background_jobs = BackgroundJobs()
        self.checkpoints = Checkpoints(self, self.readers.pool, self.background_jobs)
        self.checkpoint_thread = Thread(self.timeline, job_ms)
        self.writer_thread = Thread(self.timeline, job_ms)

    @property
    def now_ms(self) -> int:
        return self.timeline.now // MS

    def start(self, phase: CheckpointPhase) -> None:
        if phase is CheckpointPhase.RESTARTING:
            self.writer_thread.submit(self.jobs.restart, self.finished)
        else:
            job = self.jobs.copy if phase is CheckpointPhase.COPYING else self.jobs.sync
            self.checkpoint_thread.submit(job, self.finished)

    def finished(self, result: Result) -> None:
        self.checkpoints.finished(result, self.now_ms)

    def begin_write(self, pages: int = 0) -> None:
        pad = f"printf('%.*c', {pages * PAGE_BYTES}, n % 10)"
        self.machine.run(f"BEGIN; UPDATE t SET n = n + 1, pad = {pad}")

    def commit(self) -> None:
        self.applied += 1
        self.machine.commit_at(self.applied)
        self.checkpoints.apply_submitted()

    def tick(self) -> None:
        """Give the state machine a sample, and let the time until the next one pass."""
        sample = Sample(
            wal_bytes=self.machine.wal_bytes,
            file_bytes=wal_file_bytes(self.path),
            is_writing=bool(self.writer_thread.pending),
            in_transaction=self.machine.in_transaction,
            wal_space_bytes=self.space_bytes,
            share_bytes=self.space_bytes,
        )
        self.checkpoints.tick(sample, self.now_ms)
        self.timeline.run(self.timeline.now + TICK_MS * MS, max_steps=100_000)

    def close(self) -> None:
        self.readers.close()
        self.jobs.close_database()
        self.machine.close()
        self.jobs.release_file()
