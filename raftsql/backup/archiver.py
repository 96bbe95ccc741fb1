"""Continuous archiving: upload the committed log, and periodically a base backup.

The leader archives in the background. The file names at the destination are the only state, so a
new leader lists the newest ones, and resumes after the last segment that matches its own log. Log
compaction keeps unarchived entries for as long as it can. If they are compacted anyway, a new base
backup starts a new chain of segments.

A file gets its final name only when it is complete. If a leader crashes during an upload, the worst
outcome is that its successor uploads the same entries again.

A node has no private key, so it cannot read an encrypted archive. The archiver therefore decides
everything from file names, and it ignores names that the archive key did not sign.
"""

from __future__ import annotations

import logging
import posixpath
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, Any, Final

import apsw

from raftsql.backup.archive import (
    ENCRYPTED_EXTENSION,
    ArchiveError,
    BaseBackup,
    Segment,
    SegmentContent,
    describe_base,
    describe_password_key,
    describe_segment,
    encode_archive_segment,
    find_restore,
)
from raftsql.backup.backups import BackupError, Backups
from raftsql.backup.encryption import encrypt
from raftsql.backup.files import Destination, find_file_corruption
from raftsql.backup.listing import Listing, segment_directory
from raftsql.backup.signing import ArchiveKey
from raftsql.engine.files.snapshot import open_immutable
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.fingerprint import build_id, fingerprint
from raftsql.engine.statements.headers import header_of
from raftsql.engine.writes.chunks import is_chunk
from raftsql.raft.messages import Entry, EntryKind, Position
from raftsql.replica.database import Database, JobCancelled
from raftsql.sql.commands import CommandKind, build_of, changes_data
from raftsql.storage.errors import EntriesCompacted, StorageError
from raftsql.util.jobs import Job, Jobs, OnError, Outcome
from raftsql.util.threads import DaemonThreads

log = logging.getLogger("raftsql.backup")

SEGMENT_BYTES: Final = 8 << 20
"""Maximum uncompressed payload size of a segment. A larger entry is stored alone in a segment."""

IDLE_ENTRIES: Final = 10_000
"""Number of entries that triggers an upload even if none of the entries changes data."""

ON_ERROR: Final = OnError(
    expected=(ArchiveError, BackupError, StorageError, apsw.Error, OSError),
    advice="Check that this node can read, write and delete files in archive_to",
)

BASE_SECONDS: Final = 86_400.0
"""Maximum time between base backups, if there were any writes."""

BASE_BYTES: Final = 64 << 20
"""Number of bytes of segments since the last base backup that triggers an early base backup.

Replaying this much compressed log takes a minute or two. The segments must also exceed a quarter of
the last base backup's size.
"""


class Archiver:
    """The jobs that upload the log and base backups while this node is the leader."""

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
        self._keep_seconds = keep_seconds
        self._cluster = database.group.cluster_id
        self._term = 0
        """The term in which this node last listed the destination's files (initially 0)."""
        self._end = Position(0, 0)
        """The position of the last entry in the archive."""
        self._next_upload = 0
        """The number of the next segment's upload, which determines its directory."""
        self._start = 0
        """The index after which the current unbroken chain of segments starts.

        The chain can be restored only after a base backup includes the entry at this index.
        """
        self._base = 0
        """The index of the last entry in the newest base backup, or 0 if there is none."""
        self._base_at = 0.0
        self._base_bytes = 0
        self._since_bytes = 0
        """The total size of the segments after the newest base backup."""
        self._complete_index = 0
        """The index of the last archived entry when the archive was last up to date."""
        self._complete_at = time.time()
        """The time when the archive was last up to date, or when this node became the leader."""
        self._has_new_base = False
        """Whether a base backup was uploaded since the expired files were last deleted."""
        self._jobs: list[Job] = []
        self._threads = DaemonThreads("archive", 2)  # One for each job.

    def start(self, jobs: Jobs) -> None:
        """Archive whenever this node is the leader, until `stop` is called."""
        seconds = self._every_seconds
        self._jobs = [
            jobs.repeat("archive_log", self._archive_log, seconds, ON_ERROR, at_once=True),
            jobs.repeat(
                "archive_base", self._archive_base, seconds, ON_ERROR._replace(is_costly=True)
            ),
        ]

    def stop(self) -> None:
        for job in self._jobs:
            job.cancel()
        self._database.log.retain_after(None)

    async def _archive_log(self) -> Outcome | None:
        if self._database.group.leads:
            await self._send_log()
            return None
        self._term = self._complete_index = 0
        self._complete_at = time.time()
        self._database.log.retain_after(None)
        return Outcome.NOT_DUE

    async def _archive_base(self) -> Outcome | None:
        if not (self._database.group.leads and (self._is_base_due() or self._has_new_base)):
            return Outcome.NOT_DUE
        await self._send_base()
        return None

    # Log segments.

    async def _send_log(self) -> None:
        if self._term != self._database.group.term:
            await self._resume()
        started = time.time()
        is_full = True
        while is_full:
            try:
                is_full = await self._threads.run(self._send_segment)
            except JobCancelled:
                return  # A restore is replacing the database. The next run uploads the entries.
            except EntriesCompacted:
                log.warning(
                    "entries after %d were compacted before they were archived; starting over with"
                    " a new base backup",
                    self._end.index,
                )
                self._start_chain()
            self._database.log.retain_after(self._end.index)
        if self._base >= self._start:
            self._complete_index = self._end.index
            self._complete_at = started

    async def _resume(self) -> None:
        """Find the end of the archive and its newest base backup by listing the destination."""
        term = self._database.group.term
        raft_log = self._database.log
        self._term = 0  # No base backup is due until the listing has been accepted.
        # Hold back compaction first, so that no entries are lost if the destination is slow.
        self._database.log.retain_after(raft_log.base_index)
        listing = await self._threads.run(self.list_archive)
        own_bases = list(filter(self._matches_log, listing.bases))
        archive = await self._threads.run(listing.since, own_bases[-1] if own_bases else None)
        self._next_upload = await self._threads.run(listing.next_upload)
        await self._threads.run(self._send_password_keys)
        newest = archive.segments[-1:] or archive.bases[-1:]
        if newest and newest[0].name.endswith(ENCRYPTED_EXTENSION) and not self._recipients:
            log.warning(
                "the archive was encrypted until now, but this node will upload unencrypted files;"
                " set archive_recipients on every node"
            )
        known = next((s for s in reversed(archive.segments) if raft_log.contains(s.end)), None)
        bases = [base for base in archive.bases if raft_log.contains(base.end)]
        chain: list[Segment] = []
        if known:
            chain = archive.chain(known)
            self._end = known.end
            self._start = self._end.index if known.is_restored else chain[0].first - 1
        elif bases:
            self._end = bases[-1].end
            self._start = bases[-1].last
        else:
            self._start_chain()
        usable = [b for b in own_bases if b.last >= self._start and b.profile == self._profile]
        self._base = usable[-1].last if usable else 0
        self._base_at = usable[-1].clock_ms / 1000 if usable else 0.0
        self._base_bytes = usable[-1].size_bytes if usable else 0
        self._since_bytes = sum(p.size_bytes for p in archive.segments if p.first > self._base)
        if any(s.profile != self._profile for s in chain if s.last > self._base):
            # A restore of new entries must not need another release or other keys.
            self._start = self._end.index
        self._term = term

    def _matches_log(self, base: BaseBackup) -> bool:
        """Return whether a base backup ends with an entry of this node's log, or before the log."""
        raft_log = self._database.log
        return base.last < raft_log.base_index or raft_log.contains(base.end)

    def list_archive(self) -> Listing:
        """List the base backups and directories. Blocks, and raises OSError or ArchiveError."""
        return Listing(self._destination, self._cluster, self.key)

    def _send_password_keys(self) -> None:
        """Upload the password keys that the archive lacks. This method blocks."""
        names = [file.name for file in self._destination.list_files()]
        for key in self._password_keys:
            description = describe_password_key(self._cluster, self.key.id_of(key))
            prefix = f"{description}-{self._profile}-"
            if not any(name.startswith(prefix) and self.key.has_signed(name) for name in names):
                with self._temporary_file() as file:
                    file.write(self.key.encrypt(key))
                    file.flush()
                    self._upload(Path(file.name), description, ".key")

    def _upload(self, path: Path, description: str, extension: str, directory: str = "") -> None:
        """Encrypt a file if there are recipients, and upload it under a signed name.

        This method blocks and runs in a thread.
        """
        with self._temporary_file() as encrypted:
            if self._recipients:
                with path.open("rb") as source:
                    encrypt(source, encrypted, self._recipients)
                encrypted.flush()
                path = Path(encrypted.name)
                extension = extension + ENCRYPTED_EXTENSION
            name = self.key.signed_name(description, self._profile, path, extension)
            self._destination.put(path, posixpath.join(directory, name))

    def _temporary_file(self) -> IO[bytes]:
        # This name pattern makes the node delete the file on restart, like an unfinished backup.
        directory = self._database.files.directory
        return NamedTemporaryFile(dir=directory, prefix="backup-", suffix=".copy")

    def _start_chain(self) -> None:
        """Start a new chain of segments at the next entry.

        A base backup will cover earlier entries.
        """
        self._end = self._database.log.applied
        self._start = self._end.index

    def _send_segment(self) -> bool:
        """Upload the next segment, and return whether more entries are ready to upload.

        This method blocks and runs in a thread.
        """
        end = self._end
        entries, applied, clock_ms, access = self._database.log.read_applied(
            end.index, SEGMENT_BYTES
        )
        if not entries:
            return False
        is_full = entries[-1].index < applied.index
        restore = find_restore(entries)
        entries = entries if restore is None else entries[: restore + 1]
        has_writes = any(map(_changes_data, entries))
        # If a base backup is ahead of the segments, upload anyway. Otherwise there would be a gap.
        if len(entries) < IDLE_ENTRIES and not has_writes and self._base <= end.index:
            return False
        content = SegmentContent(
            cluster=self._cluster,
            before=end,
            terms=[entry.term for entry in entries],
            kinds=bytes([entry.kind for entry in entries]),
            payloads=[entry.payload for entry in entries],
            users={user.number: user.name for user in access.users.values()},
        )
        with self._temporary_file() as file:
            size = file.write(encode_archive_segment(content))
            file.flush()
            directory = segment_directory(self._cluster, self._next_upload)
            self._upload(Path(file.name), describe_segment(content, clock_ms), ".log", directory)
        self._next_upload += 1
        self._end = content.last
        if has_writes:
            self._since_bytes += size
        if restore is not None or any(map(_is_of_other_build, entries)):
            self._start = self._end.index  # Later points need a base backup after these entries.
        return is_full or self._end.index < applied.index

    # Base backups.

    async def _send_base(self) -> None:
        """Upload a base backup if one is due, and then delete expired files."""
        if self._is_base_due():
            await self._upload_base()
            self._has_new_base = True
        if self._has_new_base:
            await self._delete_expired()
            self._has_new_base = False

    async def _upload_base(self) -> None:
        started_bytes = self._since_bytes
        started_ms = int(time.time() * 1000)
        async with self._backups.temporary_copy() as (path, last):
            if corruption := await self._threads.run(find_file_corruption, path):
                raise BackupError(f"this node's database is corrupted: {corruption}")
            with closing(open_immutable(path)) as connection:
                end, clock_ms = system_tables.position(connection)
            size = path.stat().st_size
            if self._recipients:
                self._check_space_to_encrypt(path)
            # A database has no timestamp until its first write.
            description = describe_base(self._cluster, end, clock_ms or started_ms)
            await self._threads.run(self._upload, path, description, ".base")
        self._base = last
        self._base_at = time.time()
        self._base_bytes = size
        self._since_bytes -= started_bytes
        log.info("archived a base backup at entry %d", last)

    def _check_space_to_encrypt(self, path: Path) -> None:
        """Raise BackupError if an encrypted copy of `path` would use the disk reserve."""
        needed = path.stat().st_size
        available = self._database.files.available_bytes()
        if needed > available:
            raise BackupError(
                f"not enough disk space to encrypt it: {needed >> 20} MiB are needed in addition to"
                f" min_free_bytes; free some space in {path.parent}"
            )

    def _is_base_due(self) -> bool:
        if not self._term:
            return False  # The destination has not been listed yet.
        repaired_at = max(self._database.repair.differed_index, self._database.repair.kept_index)
        if self._base < max(self._start, repaired_at) or not self._base:
            return True
        if self._since_bytes > max(BASE_BYTES, self._base_bytes // 4):
            return True
        return self._since_bytes > 0 and time.time() - self._base_at > BASE_SECONDS

    async def _delete_expired(self) -> None:
        """Delete the files that are not needed to restore any time within the retention period.

        Base backups are deleted first. If deletion is interrupted, leftover segments are harmless,
        but a base backup without its segments would look like a gap.
        """
        # Use the cluster's time, so that a wrong clock on this machine cannot delete anything.
        horizon_ms = self._database.group.clock_ms() - self._keep_seconds * 1000
        listing = await self._threads.run(self.list_archive)
        old = [base for base in listing.bases if base.clock_ms <= horizon_ms]
        # After a key change on an idle cluster, several base backups have the same position.
        old.sort(key=lambda base: (base.term, base.last, base.profile == self._profile))
        while old and await self._may_be_abandoned(old[-1], listing):
            old.pop()
        if not old:
            return
        for base in old[:-1]:
            await self._threads.run(self._destination.delete, base.name)
        for directory in listing.directories:
            segments = await self._threads.run(listing.segments_in, directory)
            for segment in segments:
                if not segment.ends_after(old[-1]) and segment.clock_ms <= horizon_ms:
                    await self._threads.run(self._destination.delete, segment.name)
            if segments and segments[-1].ends_after(old[-1]):
                return
            if directory != listing.directories[-1]:  # An upload may be about to use the last one.
                await self._threads.run(self._destination.delete_if_empty, directory)

    async def _may_be_abandoned(self, base: BaseBackup, listing: Listing) -> bool:
        """Return whether `raftsql recover` may have continued the log from before `base`.

        The recovered log then needs an earlier base backup.
        """
        if not base.precedes_recovery(self._database.group.term):
            return False
        if not self._matches_log(base):  # The recovered log may not be in the archive yet.
            return True
        for directory in listing.directories:
            segments = await self._threads.run(listing.segments_in, directory)
            if any(segment.may_bypass(base) for segment in segments):
                return True
        return False

    def status(self) -> dict[str, Any]:
        return {
            "destination": str(self._destination),
            "index": self._complete_index or None,
            "base_index": self._base or None,
            "age_seconds": round(time.time() - self._complete_at),
            "failure": next((job.failure for job in self._jobs if job.failure), None),
        }


def _is_of_other_build(entry: Entry) -> bool:
    """Return whether another build executed `entry`. A replay may store other values."""
    return entry.kind is EntryKind.COMMAND and build_of(entry.payload) not in (None, build_id())


def _changes_data(entry: Entry) -> bool:
    """Return whether an entry changes the rows, the users or the list of databases."""
    if entry.kind is not EntryKind.COMMAND:
        return False
    is_administrative = header_of(entry.payload).kind in (CommandKind.ACCESS, CommandKind.METADATA)
    return is_administrative or is_chunk(entry) or changes_data(entry.payload)
