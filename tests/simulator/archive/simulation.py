"""Random events on an original cluster and its copy, and restores that are compared with a ledger.

A restore must return exactly the ledger's rows, or say that the archive ends earlier, or refuse for
a reason that docs/operations/backup.md gives. The status must report a copy, and nothing else.
"""

import asyncio
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Final
from unittest.mock import AsyncMock, patch

from raftsql.backup import rules
from raftsql.backup.archive import PointInTime
from raftsql.backup.archive_format import ArchiveError, ArchiveSegment, BaseBackup, archive_files
from raftsql.backup.files import StoredFile
from raftsql.cli import archive as cli
from raftsql.engine import lineage
from raftsql.engine.statements.headers import header_of
from raftsql.raft.messages import EntryKind
from raftsql.sql.commands import CommandKind
from raftsql_shell.output import CommandError
from tests.simulator.archive.cluster import (
    HOUR,
    MINUTE,
    NEVER,
    TABLE,
    Clock,
    Cluster,
    Failure,
    Ledger,
    Period,
    Snapshot,
    State,
    rows_of,
)
from tests.support.archive import write_key_file
from tests.support.running_replica import CLUSTER_ID

STEPS: Final = 40
STEPS_PER_CHECK: Final = 20

CLUSTER_EVENTS: Final = {
    "insert": 14, "delete": 2, "large_write": 2, "vacuum": 1, "expire_sessions": 2, "restore": 1,
    "upload_log": 6, "upload_base": 2, "early_base": 3, "check": 2, "sync": 7, "outage": 1,
    "toggle_archive_to": 1, "restart": 2, "crash": 1, "depose_during_upload": 2, "late_upload": 2,
    "compact": 1, "replace_node": 1,
}  # fmt: skip
"""The weights of the methods of `Cluster`."""

FEATURES: Final = (
    {"take_snapshot": 3, "recover": 2},
    {"take_snapshot": 3, "start_copy": 4, "roll_back": 1},
    {"wrong_clock": 5, "set_clock": 2},
    {"delete_files": 3},
    {"gap": 2},
)
"""The weights of further events on the original. Each seed has about half of these groups."""


class Simulation:
    def __init__(self, directory: Path, seed: int, clock: Clock, log: Callable[..., None]) -> None:
        self.counts = Counter[str]()
        self._directory = directory
        self._rng = rng = random.Random(seed)
        self._clock = clock
        self._log = log
        self._key_file = write_key_file(directory)
        self._original = Cluster(directory / "original", clock, rng, rng.choice([24, 1000]) * HOUR)
        self._copy: Cluster | None = None
        self._snapshot: Snapshot | None = None
        self._has_recovered = False
        self._has_forked = False
        """Whether the archive may have histories that no recovery explains."""
        self._events = CLUSTER_EVENTS | {"idle": 5, "probe": 2}
        for events in FEATURES:
            self._events |= events if rng.random() < 0.5 else {}
        may_forget = "start_copy" not in self._events and rng.random() < 0.4
        self.max_timelines = 3 if may_forget else lineage.MAX_TIMELINES
        self.segment_bytes = rng.choice([4_000, 8 << 20])
        self.notes: list[str] = []

    async def run(self) -> None:
        original = self._original
        try:
            await original.start()
            await original.sql(TABLE)
            await original.sync()
            for step in range(1, STEPS + 1):
                await self._step()
                if step % STEPS_PER_CHECK == 0:
                    await self._settle(heal=True)
                    self._check_status()
                    self._check_timestamps()
                    self._check_disaster()
                    self._check_restores(is_settled=True)
        finally:
            await original.stop()
            if self._copy:
                await self._copy.stop()

    async def _step(self) -> None:
        original = self._original
        cluster = self._copy if self._copy and self._rng.random() < 0.4 else original
        events = self._events if cluster is original else CLUSTER_EVENTS
        (event,) = self._rng.choices(list(events), list(events.values()))
        self._log(self._clock.now_ms, "original" if cluster is original else "copy", event)
        await (getattr(cluster, event, None) or getattr(self, event))()
        if original.unmarked_terms >= self.max_timelines:
            self._lose(0, "more elections without a marker than a database remembers")
        self._check_copy()

    def _check_copy(self) -> None:
        """A copy may expire files only if the original could not report it."""
        original, copy = self._original, self._copy
        if not (copy and copy.store.has_deleted):
            return
        copy.store.has_deleted = False
        times = original.marker_times + copy.marker_times[:-1]
        waited = [self._clock.now_ms - time >= rules.CONFLICT_WAIT_MS for time in times]
        if not any(waited) and self._clock.now_ms - copy.marker_times[-1] < rules.CONFLICT_WAIT_MS:
            raise Failure("a new copy has deleted files")
        self._lose(0, "a copy expired files before the original could report it")

    def _lose(self, start_ms: int, reason: str) -> None:
        clusters = [cluster for cluster in (self._original, self._copy) if cluster]
        for cluster in clusters:
            cluster.has_ever_lost_files = True
        ledgers = [cluster.ledger for cluster in clusters]
        for ledger in ledgers + ([self._snapshot.ledger] if self._snapshot else []):
            ledger.add_hole(min(start_ms, ledger.archived_ms), reason)
            ledger.has_lost_files = True

    async def _settle(self, *, heal: bool = False) -> None:
        clusters = [self._copy, self._original] * 2 if self._copy else [self._original]
        for cluster in clusters:
            if heal:
                cluster.has_archive_to, cluster.store.is_down = True, False
            await cluster.sync()
            self._check_copy()

    # Events that involve more than one cluster's state.

    async def idle(self) -> None:
        await self._settle()
        self._clock.now_ms += self._rng.choice([1, 10, 30]) * HOUR
        await self._original.expire_sessions()

    async def probe(self) -> None:
        self._check_restores(is_settled=False)

    async def gap(self) -> None:
        """Lose entries right after an upload, which may end with a new leader's first entry."""
        original = self._original
        await original.insert()
        await original.restart()
        await original.upload_log()
        await original.insert()
        await original.insert()
        was_down, original.store.is_down = original.store.is_down, True
        await original.compact()
        original.store.is_down = was_down

    async def take_snapshot(self) -> None:
        self._snapshot = self._original.snapshot()

    async def recover(self, *, recover: bool = True) -> None:
        """Continue from a survivor that is as old as the latest snapshot."""
        original = self._original
        snapshot, self._snapshot = self._snapshot or original.snapshot(), None
        await original.stop()
        original.store.deliver()
        self._clock.now_ms += MINUTE
        await original.start_from(snapshot, recover=recover)
        original.unmarked_terms += 1
        self._has_recovered = True
        if snapshot.ledger.archived_ms < self._clock.now_ms - original.keep_ms:
            original.ledger.add_hole(0, "the survivor was older than the retention period")

    async def roll_back(self) -> None:
        self._has_forked = True
        await self.recover(recover=False)

    async def start_copy(self) -> None:
        if self._copy:
            return
        keep_ms = self._rng.choice([HOUR, self._original.keep_ms])
        copy = Cluster(self._directory / "copy", self._clock, self._rng, keep_ms)
        snapshot = self._snapshot or self._original.snapshot()
        await copy.start_from(snapshot, recover=self._rng.random() < 0.5)
        self._copy, self._has_forked = copy, True

    async def delete_files(self) -> None:
        """Delete one file, or all files of one kind, or everything."""
        pattern = self._rng.choice(["*", "*.log", "*.base", "*.timeline", "*.key"])
        paths = sorted(self._original.store.path.rglob(f"raftsql-{pattern}"))
        if paths and self._rng.random() < 0.7:
            paths = [self._rng.choice(paths)]
        ledger, first = self._original.ledger, NEVER
        for file in archive_files(StoredFile(path.name, 0) for path in paths):
            if isinstance(file, ArchiveSegment | BaseBackup):
                first = min(
                    first, file.first - 1 if isinstance(file, ArchiveSegment) else file.last
                )
            elif self.max_timelines < 1_000:
                first = 0  # Only the marker may know the older timelines.
        for path in paths:
            self._log("  deleted", path.name[:100])
            path.unlink()
        earlier = [state.true_ms for state in ledger.states if state.entry <= first]
        self._lose(max(earlier, default=0), "a file was deleted")

    # Checks.

    def _check_status(self) -> None:
        alarm = self._original.alarm
        if alarm and not (self._has_forked and "another history" in alarm):
            raise Failure(f"false alarm: {alarm}")
        if self._copy and not (alarm and self._copy.alarm):
            raise Failure("the status doesn't report the copy")

    def _check_timestamps(self) -> None:
        """`raftsql history` shows the commands' own timestamps, so they must be in order."""
        archive = self._open(self._original).archive
        for segment in archive.segments[-4:]:
            content = archive.read(segment)
            for entry, clock_ms in zip(content.entries(), content.clocks(), strict=False):
                if entry.kind is EntryKind.COMMAND:
                    header = header_of(entry.payload)
                    if header.clock_ms < clock_ms and header.kind != CommandKind.SET_CLOCK:
                        raise Failure(f"early timestamp in entry {entry.index}")

    def _open(self, connected: Cluster | None, *timelines: str) -> cli.OpenArchive:
        """Open the archive as a command does that is connected to a cluster, or has --from."""
        own = {f"{CLUSTER_ID:016x}": connected.archiver.status()["timeline"]} if connected else {}
        choice = cli.ArchiveChoice(None, None, [], self._key_file, False, timelines, own)
        return cli.open_archive(str(self._original.store.path), None, choice)

    def _rows(self, opened: cli.OpenArchive, point: PointInTime) -> str:
        path = self._directory / "restored.db"
        opened.archive.build(point, path)
        return rows_of(path)

    def _check_disaster(self) -> None:
        """Restore the latest point without the cluster."""
        try:
            opened = self._open(None)
        except CommandError as error:
            if "--timeline" not in str(error) or not (self._has_forked or self._has_recovered):
                raise Failure(f"unexplained refusal of --from: {error}") from error
            self.counts["asked for --timeline"] += 1
            opened = self._open(None, self._original.archiver.status()["timeline"])
        rows = self._rows(opened, cli.point_at(opened, cli.Now(self._clock.now_ms)))
        if rows != self._original.ledger.states[-1].rows:
            raise Failure(f"wrong restore of the latest point: {rows}")
        self.counts["exact"] += 1

    def _check_restores(self, *, is_settled: bool) -> None:
        ledger, rng = self._original.ledger, self._rng
        try:
            opened = self._open(self._original)
        except CommandError as error:
            has_marker = self._original.archiver.status()["timeline"] and not ledger.has_lost_files
            if has_marker:
                raise Failure(f"unexplained refusal: {error}") from error
            self.counts["refused: the leader has no marker"] += 1
            return
        states = rng.sample(ledger.states, min(3, len(ledger.states)))
        times = [state.true_ms + rng.choice([-1, 0, 1]) for state in states]
        times.append(rng.randint(ledger.states[0].true_ms, self._clock.now_ms))
        for hole in rng.sample(ledger.holes, 1):  # The edges of a hole are the likeliest mistakes.
            inside = [s.true_ms for s in ledger.states if hole.start_ms < s.true_ms <= hole.end_ms]
            times += rng.sample(inside, min(2, len(inside)))
        for at_ms in times:
            if at_ms >= ledger.states[0].true_ms:
                with self._explained(at_ms, is_settled=is_settled):
                    self._check_time(opened, at_ms)
        changes = [b for a, b in pairwise(ledger.states) if a.rows != b.rows]
        for state in rng.sample(changes, min(2, len(changes))):
            with self._explained(state.true_ms, is_settled=is_settled):
                rows = self._rows(opened, opened.archive.point_after_entry(state.entry))
                if rows != state.rows:
                    raise Failure(f"wrong restore of {state}: {rows}")
                self.counts["exact"] += 1

    def _check_time(self, opened: cli.OpenArchive, at_ms: int) -> None:
        ledger = self._original.ledger
        self.notes.clear()
        point = cli.point_at(opened, at_ms)
        rows = self._rows(opened, point)
        expected = [state for state in ledger.states if state.true_ms <= at_ms][-1]
        stamped = [state for state in ledger.states if state.log_ms <= at_ms][-1]
        says_end = any("ends with" in note for note in self.notes)
        if rows == expected.rows:
            self.counts["exact"] += 1
        elif rows == stamped.rows and _reasons(ledger.wrong_clocks, at_ms):
            self.counts["exact by the timestamps of a wrong clock"] += 1
        elif says_end and _may_end_with(ledger, ledger.at_entry(point.entry), rows):
            self.counts["said that the archive ends earlier"] += 1
        else:
            raise Failure(f"wrong restore at {at_ms}: {point} has {rows}, instead of {expected}")

    @contextmanager
    def _explained(self, at_ms: int, *, is_settled: bool) -> Iterator[None]:
        """Accept a refusal of the point at a true time if the documentation gives its reason."""
        original, ledger = self._original, self._original.ledger
        try:
            yield
        except ArchiveError as error:
            reasons = _reasons(ledger.holes, at_ms)
            if at_ms < self._clock.now_ms - original.keep_ms:
                reasons.append("expired")
            if at_ms >= ledger.archived_ms and not is_settled:
                reasons.append("not uploaded yet")
            # Timestamps from a wrong clock can also put a time into a hole elsewhere in the log.
            reasons += _reasons(ledger.wrong_clocks, at_ms)
            if "occurs twice" in str(error) and _occurs_twice(ledger, at_ms):
                reasons.append("the time occurs twice")
            if not reasons:
                raise Failure(f"unexplained refusal at {at_ms}: {error}") from error
            self.counts[f"refused: {reasons[0]}"] += 1


def _reasons(periods: list[Period], at_ms: int) -> list[str]:
    return [period.reason for period in periods if period.start_ms <= at_ms <= period.end_ms]


def _may_end_with(ledger: Ledger, state: State, rows: str) -> bool:
    return rows == state.rows and (state.true_ms >= ledger.archived_ms or ledger.has_lost_files)


def _occurs_twice(ledger: Ledger, at_ms: int) -> bool:
    return any(a.log_ms > at_ms >= b.log_ms for a, b in pairwise(ledger.states))


def simulate(seed: int, log: Callable[..., None] = lambda *_: None) -> Counter[str]:
    """Run one simulation, and return how often each kind of result occurred. Raises Failure."""
    clock, entropy = Clock(), random.Random(seed)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        simulation = Simulation(Path(directory), seed, clock, log)
        replacements = {
            "raftsql.backup.archiver.SEGMENT_BYTES": simulation.segment_bytes,
            "raftsql.backup.archiver.monotonic": lambda: clock.now_ms / 1000,
            "raftsql.backup.listing.SEGMENTS_PER_DIRECTORY": 4,
            "raftsql.cli.archive.note": simulation.notes.append,
            "raftsql.cli.archive.wall_ms": lambda: clock.now_ms,
            "raftsql.engine.lineage.MAX_TIMELINES": simulation.max_timelines,
            "raftsql.engine.writes.chunks.CHUNK_BYTES": 1_500,
            "raftsql.replica.database.Database.catch_up": AsyncMock(),  # It starts a process.
            "raftsql.replica.interface.offline.randbelow": entropy.randrange,
            "raftsql.storage.journal.SEGMENT_BYTES": 1 << 17,
            "random.SystemRandom": lambda: entropy,
        }
        for name, value in replacements.items():
            stack.enter_context(patch(name, value))
        try:
            asyncio.run(simulation.run())
        except Exception as error:
            error.add_note(f"To repeat: python -m tests.simulator.archive --seed {seed} --verbose")
            raise
        return simulation.counts
