"""Simulates checkpoints on a real database, with small limits and a disk that can lose power.

A seed chooses the writes, the threads' speed, the read views and the faults. The checks are:

- The WAL stays bounded, except while something that the node can't end is in the way.
- A scan, such as a backup, gives up only at the hard bound, and only after it was told to hurry.
- Every read pause ends, and checkpoints resume after every fault but a failed sync.
- A position that is reported as durable survives a power loss, also after a failed sync.
- A partly fetched result has exactly the rows of its snapshot. Only the WAL's hard bound or the
  replacement of the database may end it.
"""

import argparse
import errno
import logging
import random
import shutil
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import apsw

from raftsql.engine.files.restore import install
from raftsql.engine.files.snapshot import Disk, copy
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica.checkpoints import rules
from raftsql.replica.checkpoints.compactor import Compactor
from raftsql.replica.checkpoints.rules import Copied, Result
from raftsql.replica.files.background_jobs import ScanPurpose
from raftsql.replica.files.file_store import NoSpace
from raftsql.replica.requests import Read
from raftsql_common.frames import decode_rows
from tests.engine.power_loss import PowerDisk, PowerVFS
from tests.support.checkpoints import TICK_MS, CheckpointedNode, Machine
from tests.support.readers import Outcome, Rejected

TICKS = 500

LIMITS = {
    "SYNC_BYTES": 16 << 10,
    "MAX_WAL_BYTES": 64 << 10,
    "MAX_WAL_FILE_BYTES": 256 << 10,
    "LARGE_WAL_BYTES": 256 << 10,
    "MAX_WASTED_BYTES": 384 << 10,
    "MIN_BOUND_BYTES": 0,
}

BOUND_BYTES = 1 << 20
"""The hard bound on a small disk. Short read views must stay below it on a large disk too."""

SLACK_BYTES = 1 << 20
"""What the writes add while the node reacts."""

LONGEST_WAIT_TICKS = rules.MAX_READ_PAUSE_MS // TICK_MS + 2

Activity = Iterator[None]
"""A client or a fault. It yields to wait for the next tick."""


class Simulation(CheckpointedNode):
    def __init__(self, directory: Path, seed: int) -> None:
        rng = self.rng = random.Random(seed)
        self.vfs = PowerVFS()
        slowest_ms = rng.choice([2, 40, 200])
        super().__init__(
            directory / "database",
            PowerDisk(self.vfs),
            vfs=self.vfs.vfs_name,
            job_ms=lambda: rng.randint(0, slowest_ms),
        )
        self.events: Counter[str] = Counter()
        self.durable = 0
        self.excused_bytes = 0
        """The size of the current WAL when something that may hold it was last in the way."""
        self.activities: list[Activity] = []
        self.rates = {
            self.short_transaction: rng.choice([0, 0.05, 0.5, 0.5]),
            self.result: rng.choice([0, 0.05]),
            self.compaction: 0.02,
        }
        if rng.random() < 0.5:
            self.space_bytes = 2 * BOUND_BYTES
            self.rates[self.long_transaction] = 0.01

    def run(self) -> None:
        self.activities = [self.writes()]
        if self.chance(0.6):  # Faults excuse or undo much of the WAL's growth.
            self.activities.append(self.faults())
        elif self.space_bytes == 2 * BOUND_BYTES:
            self.activities.append(self.scan())
        for _ in range(TICKS):
            self.activities += [new() for new, rate in self.rates.items() if self.chance(rate)]
            self.activities = [each for each in self.activities if next(each, True) is None]
            self.tick()
            self.check_bound()
        self.check_durable()
        self.end_activities()
        self.check_resumed()
        self.check_failed_sync()
        self.events["restarts"] = self.checkpoints.restarts

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def wait(self, most_ticks: int) -> Activity:
        yield from [None] * self.rng.randint(1, most_ticks)

    def obstruct(self, most_ticks: int) -> Activity:
        for _ in self.wait(most_ticks):
            self.excused_bytes = self.machine.wal_bytes
            yield

    def end_activities(self) -> None:
        while self.activities:
            self.activities.pop().close()

    def finished(self, result: Result) -> None:
        self.note(result)
        super().finished(result)

    def record(self, result: Result) -> None:
        self.note(result)
        self.checkpoints.record(result, self.now_ms)

    def note(self, result: Result) -> None:
        if isinstance(result, Copied):
            self.durable = result.durable.index
            if self.chance(0.05):
                self.check_durable()

    # Clients.

    def writes(self) -> Activity:
        while True:
            if not self.writer_thread.pending:
                self.begin_write(20 if self.chance(0.01) else self.rng.randint(0, 1))
                if self.chance(0.005):
                    yield from self.obstruct(30)
                elif self.chance(0.1):
                    yield
                self.commit()
            yield

    def start_read(self, read: Read) -> Activity:
        self.readers.pool.submit(read)
        self.events["reads that waited in a read pause"] += read.reply.value is None
        for _ in range(LONGEST_WAIT_TICKS):
            if read.reply.value is not None:
                return
            yield
        raise AssertionError("a read pause has not ended")

    def transaction(self, most_ticks: int) -> Activity:
        read = Read("SELECT n FROM t", None, Outcome(), keep_view=lambda view: view)
        yield from self.start_read(read)
        yield from self.wait(most_ticks)
        try:
            assert self.readers.read(read.sql, view=read.view).rows == read.reply.get().rows
        except Rejected:
            self.events["lost transactions"] += 1
        read.view.finish()

    def short_transaction(self) -> Activity:
        return self.transaction(12)

    def long_transaction(self) -> Activity:
        return self.transaction(TICKS)

    def result(self) -> Activity:
        sql = "SELECT value, (SELECT n FROM t WHERE value) FROM json_each('[1, 2, 3, 4]')"
        read = Read(sql, None, Outcome(), page_rows=1)
        yield from self.start_read(read)
        try:
            page = read.reply.get()
            rows = decode_rows(page.rows)
            while page.more is not None:
                yield from self.wait(150)
                page = self.readers.next_page(page.more, 1)
                rows += decode_rows(page.rows)
        except Rejected as error:
            if not ("no room" in str(error) or "shutting down" in str(error)):
                raise AssertionError("a result was lost") from error
        else:
            assert rows == [[value, rows[0][1]] for value in (1, 2, 3, 4)]
            self.events["complete results"] += 1

    def compaction(self) -> Activity:
        self.checkpoint_thread.submit(self.jobs.copy, self.record)
        yield

    # Faults.

    def faults(self) -> Activity:
        while True:
            yield from self.wait(200)
            fault = self.rng.choice(
                [self.scan, self.other_program, self.busy_database, self.replacement]
            )
            self.events[fault.__name__] += 1
            yield from fault()

    def scan(self) -> Activity:
        """Hold a read view as a verification, a backup or a snapshot does."""
        jobs = self.background_jobs
        bound = rules.Sample(wal_space_bytes=self.space_bytes).bound_bytes
        steps = self.rng.randint(1, TICKS)
        try:
            with (
                jobs.scan(ScanPurpose.COPY) as scan,
                closing(open_connection(self.path, ConnectionKind.SERVICE)) as connection,
            ):
                connection.execute("BEGIN; SELECT n FROM t").fetchall()
                for step in range(steps):
                    yield from self.obstruct(1) if bound > BOUND_BYTES else self.wait(3)
                    assert jobs.must_hurry.is_set() or jobs.wal_bytes < bound / 2, "no hurry"
                    scan.step(step / steps)
        except NoSpace:
            assert scan.evicted_at_bytes > bound, "a scan gave up below the hard bound"
            self.events["evicted scans"] += 1

    def other_program(self) -> Activity:
        with closing(open_connection(self.path, ConnectionKind.SERVICE)) as connection:
            connection.execute("BEGIN; SELECT n FROM t").fetchall()
            yield from self.obstruct(120)

    def busy_database(self) -> Activity:
        with patch.object(Compactor, "_checkpoint", side_effect=apsw.BusyError):
            yield from self.obstruct(20)

    def replacement(self) -> Activity:
        """Install a snapshot. A repair first drops the jobs of the writer thread."""
        while self.machine.in_transaction:
            yield
        if self.chance(0.5):
            self.writer_thread.pending.clear()
        incoming = self.path.with_name("incoming")
        copy(self.path, incoming, Disk())
        self.readers.pool.stop()
        self.jobs.close_database()
        self.machine.close()
        self.jobs.release_file()
        install(incoming, self.path, Disk())
        self.vfs.durable = {self.path.name: bytearray(self.path.read_bytes())}
        self.vfs.unsynced.clear()
        self.machine = Machine(self.path, self.vfs.vfs_name)
        self.jobs.database_opened()

    # Checks.

    def check_bound(self) -> None:
        size = self.machine.wal_bytes
        if size < self.excused_bytes:
            self.excused_bytes = 0
        limit = max(BOUND_BYTES, self.excused_bytes) * rules.GROWTH_BETWEEN_PAUSES**2 + SLACK_BYTES
        assert size <= limit, f"the WAL is not bounded: {size} bytes at {self.now_ms} ms"

    def check_durable(self) -> None:
        directory = self.path.with_name("after-power-loss")
        self.vfs.cut(directory, random.Random(self.rng.random()))
        with closing(open_connection(directory / self.path.name, ConnectionKind.SERVICE)) as found:
            index = found.execute("SELECT n FROM t").get if found.table_exists("main", "t") else 0
        assert index >= self.durable, f"entry {self.durable} was not durable, but only {index}"
        shutil.rmtree(directory)
        self.events["power losses"] += 1

    def settle(self) -> None:
        for _ in range(40):
            self.tick()

    def check_resumed(self) -> None:
        self.readers.pool.stop()
        if self.machine.in_transaction:
            self.commit()
        self.begin_write(30)
        self.commit()
        self.settle()
        assert not self.checkpoint_thread.errors + self.writer_thread.errors
        assert self.machine.wal_bytes == 0, "checkpoints have not resumed"
        assert self.checkpoints.due_since_ms is None

    def check_failed_sync(self) -> None:
        """Fail one sync as Linux does: the pages are dropped, and the next sync succeeds."""

        def fail_once() -> None:
            self.vfs.unsynced.clear()
            raise OSError(errno.EIO, "injected")

        self.begin_write(self.rng.choice([0, 5, 30]))
        self.commit()
        self.vfs.during_sync = fail_once
        self.tick()
        for _ in range(2):
            self.checkpoint_thread.submit(self.jobs.copy, self.record)
        reported = self.durable
        self.settle()
        assert len(self.checkpoint_thread.errors) == 1
        assert self.durable == reported, "a position was reported as durable after a failed sync"
        self.check_durable()

    def close(self) -> None:
        self.end_activities()
        super().close()
        self.vfs.unregister()


def simulate(seed: int) -> Counter[str]:
    """Run one simulation, and return how often each event occurred."""
    with (
        tempfile.TemporaryDirectory() as directory,
        patch.multiple(rules, **LIMITS),
        closing(Simulation(Path(directory), seed)) as simulation,
    ):
        try:
            simulation.run()
        except Exception as error:
            error.add_note(f"To repeat: python -m tests.simulator.checkpoints --seed {seed}")
            raise
        return simulation.events


def main() -> None:
    parser = argparse.ArgumentParser(description="Simulate checkpoints.")
    parser.add_argument("--seed", type=int, default=0, help="The first seed")
    parser.add_argument("--seeds", type=int, default=1, help="The number of simulations")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    events = sum(map(simulate, range(options.seed, options.seed + options.seeds)), Counter())
    print(f"{options.seeds} simulations passed: {dict(events)}")


if __name__ == "__main__":
    main()
