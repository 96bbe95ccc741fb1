"""Runs the checkpoints' real state machine and jobs on a real database, in simulated time.

The caller decides how long the threads take. The read views are in real readers, below a real
`Supervisor`. They respond at once, but the supervisor knows only their latest reports.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.files.snapshot import Disk
from raftsql.raft.membership import Membership
from raftsql.replica.checkpoints.jobs import CheckpointJobs
from raftsql.replica.checkpoints.rules import Checkpoints, Phase, Result, Sample
from raftsql.replica.files.background_jobs import BackgroundJobs
from raftsql.replica.files.disk_space import wal_file_bytes
from raftsql.replica.reads.supervisor import ReaderHandle, Supervisor
from raftsql.replica.requests import Read
from raftsql.sql.access import Access
from raftsql.sql.commands import ErrorCode
from raftsql_common.frames import Fetch
from tests.simulator.timeline import MS, Timeline
from tests.support.engine import store_position
from tests.support.reader_stream import ReaderStream, StreamCursor
from tests.support.readers import InProcessReader, Outcome, new_page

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


class Transaction:
    """What a `ReaderStream` needs of a `ClientTransaction` that only reads."""

    snapshot: ReaderStream
    successes = 0

    def use_snapshot(self, snapshot: ReaderStream) -> None:
        self.snapshot = snapshot

    def end(self, error_code: ErrorCode, message: str) -> None:
        pass


def _lone_leader(now_ms: Callable[[], int]) -> Any:
    """Return what a `Supervisor` needs of a `Replica`, apart from the values that change."""
    node = SimpleNamespace(id=1, leader=1, term=1, removed=False, membership=Membership({}))
    node.lease_until, node.expect_readers = 1 << 60, lambda: None
    return SimpleNamespace(
        node=node,
        io=SimpleNamespace(now_ms=now_ms),
        scheduler=SimpleNamespace(),
        reads=SimpleNamespace(caught_up_at_ms=None),
        stopped=False,
        suspended="",
        handovers=[],
        read_rejection=lambda: None,
    )


def _raise(error: BaseException) -> None:
    raise error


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
        self._replica = _lone_leader(lambda: self.now_ms)
        self._page = new_page()
        self._reader_steps: deque[Callable[[], None]] = deque()
        self._fetch_ids = count(1 << 40)
        access = Access()
        self.readers = Supervisor(
            self._replica, self._page, self._start_reader, access=lambda: access, fail=_raise
        )
        self.jobs = CheckpointJobs(path, lambda: self.machine, disk)
        self.background_jobs = BackgroundJobs()
        self.checkpoints = Checkpoints(self, self.readers, self.background_jobs)
        self.checkpoint_thread = Thread(self.timeline, job_ms)
        self.writer_thread = Thread(self.timeline, job_ms)

    @property
    def now_ms(self) -> int:
        return self.timeline.now // MS

    # Queries. An `Outcome` has no value while its query waits in a read pause.

    def _start_reader(self, handle: ReaderHandle) -> InProcessReader:
        def schedule(step: Callable[[], None]) -> None:
            self._reader_steps.append(step)
            self.timeline.after(0, self._run_readers)

        return InProcessReader(
            self.readers,
            handle,
            self.path,
            self._page,
            now_ms=lambda: self.now_ms,
            schedule=schedule,
        )

    def _publish(self) -> None:
        replica = self._replica
        replica.io.machine, replica.node.now = self.machine, self.now_ms
        replica.node.log = SimpleNamespace(committed=self.applied, applied=self.applied)
        self.readers.publish()

    def _run_readers(self) -> None:
        while self._reader_steps:
            self._reader_steps.popleft()()

    def open_stream(self, *, in_transaction: bool = False) -> ReaderStream:
        self._publish()
        transaction: Any = Transaction() if in_transaction else None
        return ReaderStream(self.readers, transaction)

    def query(self, stream: ReaderStream, sql: str, page_rows: int = 0) -> Outcome:
        outcome = Outcome()
        read = Read(sql, None, outcome, page_rows=page_rows)
        return self._request(stream, outcome, lambda: stream.run(read))

    def fetch(self, cursor: StreamCursor, page_rows: int = 0) -> Outcome:
        outcome, fetch = Outcome(), Fetch(next(self._fetch_ids), cursor.number, page_rows)
        return self._request(cursor.stream, outcome, lambda: cursor.stream.request(fetch, outcome))

    def _request(self, stream: ReaderStream, outcome: Outcome, send: Callable[[], None]) -> Outcome:
        if stream.is_open:
            send()
            self._run_readers()
        else:
            assert not self.readers.kills, "only `Supervisor.stop` may end a reader that is in use"
            outcome.rejected(ErrorCode.SHUTTING_DOWN, "the node is shutting down")
        return outcome

    def close_stream(self, stream: ReaderStream) -> None:
        stream.reader.close_stream(stream._number)
        self._run_readers()

    # Writes and checkpoints.

    def start(self, phase: Phase) -> None:
        if phase is Phase.RESTARTING:
            self.writer_thread.submit(self.jobs.restart, self.finished)
        else:
            job = self.jobs.copy if phase is Phase.COPYING else self.jobs.sync
            self.checkpoint_thread.submit(job, self.finished)

    def finished(self, result: Result) -> None:
        self.checkpoints.finished(result, self.now_ms)

    def begin_write(self, pages: int = 0) -> None:
        pad = f"printf('%.*c', {pages * PAGE_BYTES}, n % 10)"
        self.machine.run(f"BEGIN; UPDATE t SET n = n + 1, pad = {pad}")

    def commit(self) -> None:
        self.applied += 1
        self.machine.commit_at(self.applied)
        self._publish()
        self.checkpoints.apply_submitted()

    def tick(self) -> None:
        """Give the state machine a sample, and let the time until the next one pass."""
        self._publish()
        self.readers.sweep()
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
        self.readers.stop()
        self.jobs.close_database()
        self.machine.close()
        self.jobs.release_file()
