"""Continuous archiving: upload the committed log, and periodically a base backup.

The file names at the destination are the only state, and `ArchiveState` is the leader's summary of
them. A new leader derives it from a listing. So does a leader that finds a file missing, or whose
log was compacted too early. It then uploads whatever the archive lacks: segments if its log has the
entries, and a base backup otherwise. `rules.py` makes these decisions.

A file gets its final name only when it is complete. If a leader crashes during an upload, the worst
outcome is that its successor uploads the same entries again.

A leader that finds another history uploads a conflict marker, which the other leader sees too.
Both keep archiving, because neither can know which one is the copy, but neither deletes anything.
"""

import logging
import math
import posixpath
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from tempfile import NamedTemporaryFile
from time import monotonic
from typing import IO, Any, Final

import apsw

from raftsql.backup import rules
from raftsql.backup.archive import Archive
from raftsql.backup.archive_format import (
    ENCRYPTED_EXTENSION,
    MARKER_EXTENSION,
    ArchiveError,
    ArchiveSegment,
    BaseBackup,
    Marker,
    SegmentContent,
    archive_files,
    describe_password_key,
    describe_position,
    describe_segment,
    encode_archive_segment,
    entries_of_next_segment,
    is_own,
    is_restore,
)
from raftsql.backup.backups import CATCH_UP_SECONDS, BackupError, Backups
from raftsql.backup.encryption import encrypt
from raftsql.backup.files import Destination, StoredFile, find_file_corruption
from raftsql.backup.listing import Listing, segment_directory
from raftsql.backup.retention import Retention
from raftsql.backup.rules import ArchiveState
from raftsql.backup.signing import ArchiveKey
from raftsql.engine.files.snapshot import open_immutable
from raftsql.engine.lineage import Lineage
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.fingerprint import build_id, fingerprint
from raftsql.engine.statements.headers import header_of
from raftsql.engine.writes.chunks import is_chunk
from raftsql.raft.messages import Entry, EntryKind, Position
from raftsql.replica.database import Database, JobCancelled, RequestError
from raftsql.sql.commands import CommandKind, build_of, changes_data, encode
from raftsql.storage.errors import EntriesCompacted, StorageError
from raftsql.util.jobs import Job, Jobs, OnError, StepOutcome
from raftsql.util.threads import DaemonThreads

log = logging.getLogger("raftsql.backup")

SEGMENT_BYTES: Final = 8 << 20
"""Maximum uncompressed payload size of a segment. A larger entry is stored alone in a segment."""

IDLE_ENTRIES: Final = 10_000
"""Number of entries that triggers an upload even if none of the entries changes data."""

ON_ERROR: Final = OnError(
    expected=(ArchiveError, BackupError, RequestError, StorageError, apsw.Error, OSError),
    advice="Check that this node can read, write and delete files in archive_to",
)

CHECK_INTERVALS: Final = 10
"""Minimum number of upload intervals between two checks of the archive."""

INTERVALS_PER_DIRECTORY: Final = 3
"""A check that has to list many directories is repeated less often."""

MAX_CHECK_INTERVAL_SECONDS: Final = 10.0
"""The longest upload interval that slows down the checks. An original must report in time."""

UNRESTORABLE_SECONDS: Final = 60.0
"""The time for which a leader may wait for a base backup before the status reports it."""


class Problem(StrEnum):
    """What the status says about the archive."""

    CONFLICT = (
        "the archive also has another history, so no files expire; stop any copy of this cluster's"
        " disks, and set archive_to to a new location"
    )
    LOST_FILES = (
        "archive files are missing or truncated, and earlier points may be lost; the leader uploads"
        " what the latest point needs. Check that nothing else changes files in archive_to"
    )
    LOST_POINTS = (
        "an earlier base backup is missing, although it had not expired; check that nothing else"
        " deletes files in archive_to"
    )
    UNSIGNED = (
        "the archive has files that this node's key did not sign, so a restore needs their key too;"
        " check that archive_key_file has the same contents on all nodes"
    )
    UNRESTORABLE = "the latest writes can't be restored until a base backup has been uploaded"


class Archiver:
    """The jobs that upload, check and expire the archive's files while this node is the leader."""

    def __init__(
        self,
        database: Database,
        backups: Backups,
        to: Destination,
        *,
        key: ArchiveKey,
        password_keys: Sequence[bytes],
        recipients: Sequence[str],
        every_seconds: float,
        keep_seconds: float,
    ) -> None:
        self._database = database
        self._backups = backups
        self._destination = to
        self.key = key
        self._password_keys = password_keys
        self._recipients = recipients
        self._profile = key.profile(fingerprint(), recipients)
        self._every_seconds = every_seconds
        self._tick_seconds = min(every_seconds, MAX_CHECK_INTERVAL_SECONDS)
        self._retention = Retention(to, keep_seconds)
        self._cluster = database.group.cluster_id
        self._state: ArchiveState | None = None
        self._complete_index = 0
        """The index of the last archived entry when the archive was last up to date."""
        self._complete_at = monotonic()
        """The time when the archive was last up to date, or when this node became the leader."""
        self._checked = 0, 0.0
        """The term of the latest check, and the time at which the next one is due."""
        self._problem: Problem | None = None
        """What the latest check has found, unless that has been fixed."""
        self._jobs: dict[str, Job] = {}
        self._threads = DaemonThreads("archive", 3)  # One for each job.

    def start(self, jobs: Jobs) -> None:
        """Archive whenever this node is the leader, until `stop` is called."""
        seconds = self._every_seconds
        costly = ON_ERROR._replace(is_costly=True)
        explained = ON_ERROR._replace(advice="See docs/operations/backup.md#archive-problems")
        started = [
            jobs.repeat("archive_log", self._archive_log, seconds, ON_ERROR, at_once=True),
            jobs.repeat("archive_base", self._archive_base, seconds, costly),
            jobs.repeat("archive_check", self._check_archive, self._tick_seconds, explained),
        ]
        self._jobs = {job.name: job for job in started}

    def stop(self) -> None:
        for job in self._jobs.values():
            job.cancel()
        self._database.log.retain_after(None)

    def upload_soon(self) -> None:
        """Upload the log without waiting for the interval to end."""
        self._jobs["archive_log"].wake()

    def _current(self) -> ArchiveState | None:
        """Return the state, if this node leads and has listed the archive in this term."""
        group, state = self._database.group, self._state
        if state and group.leads and state.lineage.term == group.term:
            return state
        return None

    def list_archive(self, lineage: Lineage | None = None) -> Listing:
        """List the top of the archive. Blocks, and raises OSError, ArchiveError or JobCancelled."""
        lineage = lineage or self._database.log.read_lineage()[0]
        return Listing(self._destination, self._cluster, self.key, lineage)

    # Log segments.

    async def _archive_log(self) -> StepOutcome | None:
        if not self._database.group.leads:
            self._state, self._complete_index, self._complete_at = None, 0, monotonic()
            self._database.log.retain_after(None)
            return StepOutcome.NOT_DUE
        with suppress(JobCancelled):  # The next run follows the restore or the election.
            try:
                await self._send_log(self._current() or await self._resume())
            except EntriesCompacted:
                log.warning("entries were compacted before they were archived, which leaves a gap")
                await self._send_log(await self._resume())
        return None

    async def _resume(self) -> ArchiveState:
        """List the archive, upload this leader's marker and keys, and decide where to continue."""
        raft_log, term = self._database.log, self._database.group.term
        self._state = None
        # Hold back compaction first, so that no entries are lost if the destination is slow.
        raft_log.retain_after(raft_log.base_index)
        await raft_log.wait_until_applied(raft_log.last_index, CATCH_UP_SECONDS)
        lineage, applied, clock_ms = await self._threads.run(raft_log.read_lineage)
        if lineage.term != term:
            raise JobCancelled("this leader's first entry is not the latest that was applied")
        listing = await self._threads.run(self.list_archive, lineage)
        newest_base = max((base.last for base in listing.bases), default=0)
        archive = await self._threads.run(listing.since, newest_base)
        self._warn_of_plain_text(archive)
        if not self._has_marker(listing, lineage):
            await self._send_marker(lineage, applied)
            log.info("archiving as timeline %s", lineage.timeline)
        for description, key in self._missing_keys(listing).items():
            await self._threads.run(self._upload_bytes, self.key.encrypt(key), description, ".key")
        fresh = ArchiveState(lineage, applied, clock_ms, start=applied.index)
        state = await self._threads.run(
            rules.resume, archive, fresh, raft_log.base_index, self._profile
        )
        state.next_upload = listing.next_upload()
        self._state = state
        return state

    def _warn_of_plain_text(self, archive: Archive) -> None:
        newest = archive.segments[-1:] or archive.bases[-1:]
        if newest and newest[0].name.endswith(ENCRYPTED_EXTENSION) and not self._recipients:
            log.warning(
                "the archive was encrypted until now, but this node will upload unencrypted files;"
                " set archive_recipients on every node"
            )

    def _has_marker(self, listing: Listing, lineage: Lineage) -> bool:
        markers = [file for file in listing.top if isinstance(file, Marker)]
        wanted = lineage.timeline, self._profile, len(encode(lineage))
        return any((each.timeline, each.profile, each.size_bytes) == wanted for each in markers)

    async def _send_marker(self, lineage: Lineage, at: Position, suffix: str = "") -> None:
        start = describe_position(self._cluster, at, self._database.group.clock_ms()) + suffix
        description = _in_timeline(start, at, lineage)
        await self._threads.run(self._upload_bytes, encode(lineage), description, MARKER_EXTENSION)

    def _missing_keys(self, listing: Listing) -> dict[str, bytes]:
        """Return the password keys that the archive lacks, by the descriptions of their files."""
        missing = {}
        for key in self._password_keys:
            description = describe_password_key(self._cluster, self.key.id_of(key))
            prefix = f"{description}-{self._profile}-"
            names = [file.name for file in listing.names if file.name.startswith(prefix)]
            if not any(map(self.key.has_signed, names)):
                missing[description] = key
        return missing

    async def _send_log(self, state: ArchiveState) -> None:
        started = monotonic()
        has_more = True
        while has_more and state is self._state:
            has_more = await self._send_segment(state)
            self._database.log.retain_after(state.end.index)
        repair = self._database.repair  # A replay can't reproduce a repair.
        state.start = max(state.start, repair.differed_index, repair.kept_index)
        if state is self._state and state.is_restorable:
            self._complete_index, self._complete_at = state.end.index, started
            if self._problem is Problem.LOST_FILES:
                self._problem = None

    async def _send_segment(self, state: ArchiveState) -> bool:
        """Upload the next segment if one is due, and return whether more entries are ready."""
        end, read = state.end, self._database.log.read_applied
        entries, applied, access = await self._threads.run(read, end.index, SEGMENT_BYTES)
        if not (entries := entries_of_next_segment(entries)):
            return False
        has_more = entries[-1].index < applied.index
        has_writes = any(map(_changes_data, entries))
        is_gap = end.index < state.newest
        is_due = has_writes or has_more or is_gap or len(entries) >= IDLE_ENTRIES
        if not (is_due or _changes_members(entries)):
            return False
        content = SegmentContent(
            cluster=self._cluster,
            before=end,
            before_ms=state.clock_ms,
            terms=[entry.term for entry in entries],
            kinds=bytes([entry.kind for entry in entries]),
            payloads=[entry.payload for entry in entries],
            users={user.number: user.name for user in access.users.values()},
        )
        segment = await self._threads.run(self._upload_segment, content, state)
        state.next_upload += 1
        state.end, state.clock_ms = content.last, segment.clock_ms
        state.since_bytes += segment.size_bytes if has_writes else 0
        if is_restore(entries[-1]) or any(map(_is_of_other_build, entries)):
            state.start = max(state.start, segment.last)  # Later points need a base backup.
        return has_more

    def _upload_segment(self, content: SegmentContent, state: ArchiveState) -> ArchiveSegment:
        description = _in_timeline(describe_segment(content), content.last, state.lineage)
        directory = segment_directory(self._cluster, state.next_upload)
        data = encode_archive_segment(content)
        (segment,) = archive_files([self._upload_bytes(data, description, ".log", directory)])
        assert isinstance(segment, ArchiveSegment)
        return segment

    # Base backups.

    async def _archive_base(self) -> StepOutcome | None:
        state = self._current()
        if not (state and rules.is_base_due(state, self._database.state.clock_ms)):
            return StepOutcome.NOT_DUE
        started_bytes = state.since_bytes
        base = await self._upload_base(state.lineage)
        log.info("archived a base backup at entry %d", base.last)
        if (latest := self._current()) and not (latest.base and latest.base.last > base.last):
            latest.base, latest.newest = base, max(latest.newest, base.last)
            latest.since_bytes = max(0, latest.since_bytes - started_bytes)
        return None

    async def _upload_base(self, lineage: Lineage) -> BaseBackup:
        async with self._backups.temporary_copy() as (path, _):
            if corruption := await self._threads.run(find_file_corruption, path):
                raise BackupError(f"this node's database is corrupted: {corruption}")
            with closing(open_immutable(path)) as connection:
                end, clock_ms = system_tables.position(connection)
            if self._recipients:
                self._check_space_to_encrypt(path)
            description = _in_timeline(
                describe_position(self._cluster, end, clock_ms), end, lineage
            )
            (base,) = archive_files([await self._threads.run(self._upload, path, description)])
        assert isinstance(base, BaseBackup)
        return base

    def _check_space_to_encrypt(self, path: Path) -> None:
        """Raise BackupError if an encrypted copy of `path` would use the disk reserve."""
        needed = path.stat().st_size
        available = self._database.files.available_bytes()
        if needed > available:
            raise BackupError(
                f"not enough disk space to encrypt it: {needed >> 20} MiB are needed in addition to"
                f" min_free_bytes; free some space in {path.parent}"
            )

    # The periodic check.

    async def _check_archive(self) -> StepOutcome | None:
        """Check the archive if that is due. Raises ArchiveError while it has a problem."""
        if not self._database.group.leads:
            self._problem = None
        state, (term, due_at) = self._current(), self._checked
        outcome: StepOutcome | None = StepOutcome.NOT_DUE
        if state and (state.lineage.term != term or monotonic() >= due_at):
            with suppress(JobCancelled):
                self._problem, outcome = await self._check(state), None
        if self._problem:
            raise ArchiveError(self._problem)
        is_stale = monotonic() - self._complete_at > UNRESTORABLE_SECONDS
        if state and is_stale and not state.is_restorable:
            raise ArchiveError(Problem.UNRESTORABLE)
        return outcome

    async def _check(self, state: ArchiveState) -> Problem | None:
        """Look for missing files and other histories. If there is neither, delete expired files."""
        lineage, run = state.lineage, self._threads.run
        uploaded = replace(state)  # The listing may lack later uploads.
        listing = await run(self.list_archive, lineage)
        is_intact = await run(_is_intact, listing, uploaded)
        intervals = max(CHECK_INTERVALS, INTERVALS_PER_DIRECTORY * len(listing.segments))
        if others := await run(rules.find_other_timelines, listing.files, lineage):
            await self._report_conflict(state, others, listing)
        if state is not self._current():
            raise JobCancelled("another leader may have deleted files")
        problem = None
        if not is_intact or not self._has_marker(listing, lineage) or self._missing_keys(listing):
            problem = Problem.LOST_FILES
            log.warning("%s", problem)
            self._state, self._complete_index = None, 0  # The next upload lists again.
            self._retention.forget()
        elif others or rules.has_conflict_marker(listing.top):
            problem = Problem.CONFLICT
        elif uploaded.is_restorable:
            clock_ms = self._database.group.clock_ms()
            await run(self._retention.run, listing, uploaded, monotonic(), clock_ms)
            if listing.has_unsigned:
                problem = Problem.UNSIGNED
            elif self._retention.has_lost_points(monotonic()):
                problem = Problem.LOST_POINTS
        self._checked = lineage.term, monotonic() + intervals * self._tick_seconds
        return problem

    async def _report_conflict(
        self, state: ArchiveState, others: set[str], listing: Listing
    ) -> None:
        """Tell every reader of the archive that this history continues beside other timelines."""
        own = [file for file in listing.top if is_own(file, state.lineage)]
        if others <= state.reported and rules.has_conflict_marker(own):
            return
        # Committing a command without effect proves that none of them is this leader's successor.
        # It also makes an idle log differ from its copy.
        try:
            await self._database.propose(CommandKind.EXPIRE_SESSIONS, encode(0), CATCH_UP_SECONDS)
        except RequestError as error:
            if state is self._current():
                raise ArchiveError(Problem.CONFLICT) from error
            raise JobCancelled("the leader has changed") from error
        await self._send_marker(state.lineage, self._database.log.applied, "-conflict")
        state.reported = others

    # Uploads. These methods block.

    def _upload_bytes(
        self, data: bytes, description: str, extension: str, directory: str = ""
    ) -> StoredFile:
        with self._temporary_file() as file:
            file.write(data)
            file.flush()
            return self._upload(Path(file.name), description, extension, directory)

    def _upload(
        self, path: Path, description: str, extension: str = ".base", directory: str = ""
    ) -> StoredFile:
        """Encrypt a file if there are recipients, and upload it under a signed name."""
        with self._temporary_file() as encrypted:
            if self._recipients and extension != MARKER_EXTENSION:
                with path.open("rb") as source:
                    encrypt(source, encrypted, self._recipients)
                encrypted.flush()
                path = Path(encrypted.name)
                extension = extension + ENCRYPTED_EXTENSION
            name = self.key.signed_name(description, self._profile, path, extension)
            stored = StoredFile(posixpath.join(directory, name), path.stat().st_size)
            self._destination.put(path, stored.name)
            return stored

    def _temporary_file(self) -> IO[bytes]:
        # This name pattern makes the node delete the file on restart, like an unfinished backup.
        directory = self._database.files.directory
        return NamedTemporaryFile(dir=directory, prefix="backup-", suffix=".copy")

    def status(self) -> dict[str, Any]:
        state = self._current()
        failures = {name: job.failure for name, job in self._jobs.items()}
        failure = failures.get("archive_log")
        if not (state and state.is_restorable):  # Only then do writes wait for a base backup.
            failure = failure or failures.get("archive_base")
        return {
            "destination": str(self._destination),
            "index": self._complete_index or None,
            "base_index": state.base.last if state and state.base else None,
            "age_seconds": round(monotonic() - self._complete_at),
            "failure": failure or None,
            "timeline": state.lineage.timeline if state else None,
        }


def _is_intact(listing: Listing, state: ArchiveState) -> bool:
    """Apply `rules.is_intact`, and list every directory before reporting a missing file.

    A deposed leader's late upload can make the first listing end too early.
    """
    if rules.is_intact(listing.since(state.needed_after), state):
        return True
    return rules.is_intact(listing.since(-math.inf), state)


def _in_timeline(description: str, end: Position, lineage: Lineage) -> str:
    """Complete a file's description. Raises JobCancelled if it ends with a successor's entry."""
    if end.term > lineage.term:
        raise JobCancelled("the leader has changed")
    return f"{description}-{lineage.timeline}"


def _is_of_other_build(entry: Entry) -> bool:
    """Return whether another build executed `entry`. A replay may store other values."""
    return entry.kind is EntryKind.COMMAND and build_of(entry.payload) not in (None, build_id())


def _changes_members(entries: list[Entry]) -> bool:
    """Return whether a node may have joined from a snapshot. As leader, it would lack `entries`."""
    return any(entry.kind is EntryKind.MEMBERSHIP for entry in entries)


def _changes_data(entry: Entry) -> bool:
    """Return whether an entry changes the rows, the users or the list of databases."""
    if entry.kind is not EntryKind.COMMAND:
        return False
    is_administrative = header_of(entry.payload).kind in (CommandKind.ACCESS, CommandKind.METADATA)
    return is_administrative or is_chunk(entry) or changes_data(entry.payload)
