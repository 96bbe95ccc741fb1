"""A simulated cluster: one real replica and its archiver, with a ledger of what it has contained.

A restart stands for an election, and a copy of the data directory for a node that lags.
"""

import random
import shutil
import sqlite3
import zlib
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, closing, suppress
from copy import deepcopy
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

import apsw

from raftsql.backup.archive_format import ArchiveError
from raftsql.backup.archiver import Archiver, Problem
from raftsql.backup.backups import BackupError, Backups
from raftsql.backup.files import Directory, StoredFile
from raftsql.backup.signing import ArchiveKey
from raftsql.raft.membership import UpdateMember
from raftsql.replica.database import StoppedDatabase
from raftsql.replica.files.compaction import LogLimits
from raftsql.sql.commands import CommandKind, encode
from raftsql_common.stored_types import Done, Statement
from tests.support.archive import KEY
from tests.support.running_replica import running
from tests.support.waiting import until

MINUTE: Final = 60_000
HOUR: Final = 60 * MINUTE
NEVER: Final = 1 << 60

TABLE: Final = "CREATE TABLE t(tag, body)"


class Failure(AssertionError):
    """The simulation has found a wrong restore, an unexplained refusal or a wrong status."""


class Clock:
    """The true time in milliseconds."""

    now_ms = 1_800_000_000_000


class State(NamedTuple):
    """The database after a command."""

    entry: int
    true_ms: int
    log_ms: int
    rows: str


@dataclass
class Period:
    """A span of true time in which the documentation promises less, and the reason."""

    start_ms: int
    reason: str
    end_ms: int = NEVER


@dataclass
class Ledger:
    """What the archive must be able to restore of one history."""

    states: list[State] = field(default_factory=list)
    holes: list[Period] = field(default_factory=lambda: [Period(0, "before the first base backup")])
    """The periods that a restore may refuse. They end when the archive is next up to date."""
    wrong_clocks: list[Period] = field(default_factory=list)
    """The periods in which the log's clock differed from the true time."""
    archived_ms: int = 0
    """The time of the last write that is known to be in the archive."""
    has_lost_files: bool = False

    def add_hole(self, start_ms: int, reason: str) -> None:
        self.holes.append(Period(start_ms, reason))

    def at_entry(self, entry: int) -> State:
        return [state for state in self.states if state.entry <= entry][-1]


class Snapshot(NamedTuple):
    directory: Path
    ledger: Ledger


class Store(Directory):
    """One cluster's connection to the archive."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.is_down = False
        self.has_deleted = False
        self.delayed_extension = ""
        """An upload with this extension fails, but arrives after its leader is gone."""
        self.delayed: list[tuple[str, bytes]] = []

    def _check(self) -> None:
        if self.is_down:
            raise OSError("the store is down")

    def list_files(self, directory: str = "") -> list[StoredFile]:
        self._check()
        return super().list_files(directory)

    def put(self, file: Path, name: str) -> None:
        self._check()
        if self.delayed_extension and name.endswith(self.delayed_extension):
            self.delayed.append((name, file.read_bytes()))
            raise OSError("the upload has timed out")
        super().put(file, name)

    def delete(self, name: str) -> None:
        self._check()
        self.has_deleted = True
        super().delete(name)

    def deliver(self) -> None:
        while self.delayed:
            name, data = self.delayed.pop()
            (self.path / name).parent.mkdir(parents=True, exist_ok=True)
            (self.path / name).write_bytes(data)


def rows_of(path: Path) -> str:
    """Return the number of rows in a database file, and their checksum."""
    with closing(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)) as connection:
        exists = connection.table_exists("main", "t")
        rows = connection.execute("SELECT rowid, * FROM t").fetchall() if exists else []
    return f"{len(rows)}:{zlib.crc32(repr(rows).encode()):08x}"


class Cluster:
    """Each public coroutine without arguments is an event of the simulation."""

    def __init__(self, directory: Path, clock: Clock, rng: random.Random, keep_ms: int) -> None:
        self._directory = directory
        self._clock = clock
        self._rng = rng
        self.keep_ms = keep_ms
        self.store = Store(directory.parent / "archive")
        self.ledger = Ledger()
        self.skew_ms = 0
        self.has_archive_to = True
        self.alarm = ""
        """The problem that the latest check has reported."""
        self.has_ever_lost_files = False
        self.marker_times: list[int] = []
        self.unmarked_terms = 0
        """The number of elections since a leader has last uploaded a marker."""
        self._stack = AsyncExitStack()

    async def start(self) -> None:
        self._clock.now_ms += 1_000
        self._solo = await self._stack.enter_async_context(
            running(self._directory, maintenance=False)
        )
        log = self._solo.database.log
        await log.wait_until_applied(log.last_index, 20)
        self._solo.replica_loop.clock_ms = lambda: self._clock.now_ms + self.skew_ms
        self._backups = Backups(self._solo.database)
        self.unmarked_terms += 1
        self._reload()

    async def stop(self) -> None:
        await self._stack.aclose()

    def _reload(self) -> None:
        self.alarm = ""
        self.archiver = Archiver(
            self._solo.database,
            self._backups,
            self.store,
            key=ArchiveKey(KEY),
            password_keys=[b"k" * 32],
            recipients=(),
            every_seconds=10,
            keep_seconds=self.keep_ms / 1000,
        )

    async def propose(self, kind: CommandKind, body: object) -> None:
        self._clock.now_ms += self._rng.choice([2, 50, 3_000])
        index, result = await self._solo.propose(kind, encode(body))
        assert isinstance(result, Done), result
        ledger, database = self.ledger, self._solo.database
        path = self._solo.replica_loop.stores.database
        state = State(index, self._clock.now_ms, database.state.clock_ms, rows_of(path))
        is_open = bool(ledger.wrong_clocks) and ledger.wrong_clocks[-1].end_ms == NEVER
        if state.log_ms != state.true_ms and not is_open:
            ledger.wrong_clocks.append(Period(ledger.states[-1].true_ms, "a wrong clock"))
        elif state.log_ms == state.true_ms and is_open:
            ledger.wrong_clocks[-1].end_ms = state.true_ms - 1
        ledger.states.append(state)
        self._clock.now_ms += 2

    async def sql(self, text: str, *parameters: str | int | bytes) -> None:
        await self.propose(CommandKind.WRITE, Statement(text, list(parameters) or None))

    # Writes.

    async def insert(self) -> None:
        for _ in range(self._rng.randint(1, 3)):
            await self.sql("INSERT INTO t VALUES (?, random())", self._directory.name)

    async def delete(self) -> None:
        await self.sql("DELETE FROM t WHERE rowid % 3 = ?", self._rng.randrange(3))

    async def large_write(self) -> None:
        await self.sql("INSERT INTO t VALUES ('large', ?)", self._rng.randbytes(7_000))

    async def vacuum(self) -> None:
        await self.propose(CommandKind.VACUUM, Statement("VACUUM", None))

    async def expire_sessions(self) -> None:
        await self.propose(CommandKind.EXPIRE_SESSIONS, 0)

    async def restore(self) -> None:
        path = self._directory.parent / "upload.db"
        path.unlink(missing_ok=True)
        with closing(sqlite3.connect(path)) as connection:
            connection.executescript(f"{TABLE}; INSERT INTO t VALUES (0, {self._clock.now_ms})")
        await self.propose(CommandKind.RESTORE, self._solo.upload(path))
        self.ledger.add_hole(self.ledger.states[-1].true_ms, "between a restore and a base backup")

    # Clocks.

    async def wrong_clock(self) -> None:
        """Set the clock wrong, or right again. The log's clock may then be frozen."""
        skews = [HOUR, 87_600 * HOUR, -HOUR, MINUTE - self._clock.now_ms]
        if self.skew_ms:
            self.skew_ms = 0
        elif self._solo.database.state.clock_ms <= self._clock.now_ms:
            self.skew_ms = self._rng.choice(skews)
        await self.expire_sessions()

    async def set_clock(self) -> None:
        """Follow the runbook for a frozen clock."""
        self.skew_ms = 0
        self._solo.replica_loop.replica.proposer.reset_clock()
        await self.propose(CommandKind.SET_CLOCK, self._clock.now_ms)
        await self.expire_sessions()

    # The archiver's jobs.

    async def _run(self, job: Callable[[], Awaitable[object]]) -> None:
        if self.has_archive_to:
            with suppress(OSError, BackupError):
                await job()

    async def upload_log(self) -> None:
        await self._run(self.archiver._archive_log)
        if self.unmarked_terms and self.archiver.status()["timeline"]:
            self.marker_times.append(self._clock.now_ms + self.skew_ms)
            self.unmarked_terms = 0

    async def upload_base(self) -> None:
        await self._run(self.archiver._archive_base)

    async def early_base(self) -> None:
        if state := self.archiver._state:
            state.since_bytes += 1 << 30
        await self.upload_base()
        if state:
            state.since_bytes %= 1 << 30

    async def check(self) -> None:
        self.alarm = ""
        try:
            await self._run(self.archiver._check_archive)
        except ArchiveError as error:
            self.alarm = str(error)
        if self.alarm == Problem.LOST_POINTS and self.has_ever_lost_files:
            self.alarm = ""
        if "missing" in self.alarm and not self.ledger.has_lost_files:
            raise Failure(f"false alarm: {self.alarm}")

    async def sync(self) -> None:
        """Run the jobs for long enough that the archive must be up to date."""
        self._clock.now_ms += 20 * MINUTE if self._rng.random() < 0.1 else 3 * MINUTE
        self.archiver._checked = 0, 0.0
        await self.upload_log()
        await self.check()
        await self.upload_log()
        await self.upload_base()
        await self.upload_log()
        if not self.is_reachable:
            return
        if not self.archiver.status()["index"]:
            raise Failure("the archiver has stopped")
        ledger = self.ledger
        changes = [
            b for a, b in zip(ledger.states, ledger.states[1:], strict=False) if a.rows != b.rows
        ]
        ledger.archived_ms = changes[-1].true_ms if changes else 0
        ledger.has_lost_files = False
        for hole in ledger.holes:
            hole.end_ms = min(hole.end_ms, self._clock.now_ms)
        self.archiver._checked = 0, 0.0
        await self.check()

    @property
    def is_reachable(self) -> bool:
        return self.has_archive_to and not self.store.is_down

    # Faults.

    async def outage(self) -> None:
        self.store.is_down = not self.store.is_down

    async def toggle_archive_to(self) -> None:
        self.has_archive_to = not self.has_archive_to
        self._reload()

    async def restart(self) -> None:
        await self.stop()
        await self.start()

    async def crash(self) -> None:
        image = self.snapshot()
        await self.stop()
        await self.start_from(image, recover=False)

    async def depose_during_upload(self) -> None:
        await self.insert()
        self.store.delayed_extension = self._rng.choice([".log", ".log", ".base", ".timeline"])
        await self.upload_log()
        await self.early_base()
        self.store.delayed_extension = ""
        await self.restart()

    async def late_upload(self) -> None:
        self.store.deliver()

    async def compact(self) -> None:
        """Keep only what the archiver holds back. An outage exceeds the journal's hard limit."""
        await self.upload_log()
        await self._discard_log(keep_unarchived=self.is_reachable)

    async def replace_node(self) -> None:
        """Change the members, and continue with a leader that has only received a snapshot."""
        group = self._solo.database.group
        change = UpdateMember(group.node_id, f"n{self._clock.now_ms}:1", priority=0)
        await group.change_membership(change)
        await self.upload_log()
        await self._discard_log(keep_unarchived=False)
        await self.restart()

    async def _discard_log(self, *, keep_unarchived: bool) -> None:
        log, journal = self._solo.database.log, self._solo.replica_loop.stores.journal
        self._solo.replica_loop.log_compaction.limits = LogLimits(tail_entries=0)
        if not keep_unarchived:
            log.retain_after(None)
        await log.compact()
        await until(lambda: journal.base.index == log.base_index)
        if not self.is_reachable:
            self.ledger.add_hole(self.ledger.archived_ms, "compacted during an outage")

    def snapshot(self) -> Snapshot:
        image = self._directory.with_name(f"image-{self._rng.getrandbits(64)}")
        shutil.copytree(self._directory, image, ignore=shutil.ignore_patterns("backup-*"))
        return Snapshot(image, deepcopy(self.ledger))

    async def start_from(self, snapshot: Snapshot, *, recover: bool) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        shutil.copytree(snapshot.directory, self._directory)
        self.ledger = deepcopy(snapshot.ledger)
        if recover:
            with StoppedDatabase.open(self._directory) as survivor:
                survivor.force_membership(survivor.newest_membership())
        await self.start()
