"""A cluster of one replica, whose archiver the test drives step by step."""

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import patch

from pyrage.x25519 import Identity

from raftsql.backup import rules
from raftsql.backup.archive import Archive
from raftsql.backup.archiver import Archiver
from raftsql.backup.backups import Backups
from raftsql.backup.files import Directory
from raftsql.backup.histories import Histories
from raftsql.backup.listing import all_files
from raftsql.backup.signing import ArchiveKey
from raftsql.cli.main import main
from raftsql.engine.files import checksum
from raftsql.engine.files.checksum import Checksum
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.sql.commands import CommandKind, encode
from raftsql_common.stored_types import Statement
from tests.support.archive import KEY
from tests.support.running_replica import RunningReplica


def checksum_of(path: Path) -> Checksum:
    """Return the checksum of a database, including its system tables."""
    with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
        connection.execute("BEGIN")
        return checksum.compute(connection, cluster=True)


class ArchivedCluster:
    """A single-node cluster whose archiver is driven step by step by the test."""

    def __init__(self, solo: RunningReplica, directory: Path) -> None:
        self.solo = solo
        self.cluster = solo.database.group.cluster_id
        self.directory = directory
        self.location = directory / "archive"
        self.checksums: dict[int, Checksum] = {}
        # Shared by all archivers. Separate instances would use the same temporary file names.
        self.backups = Backups(solo.database)
        self.archiver = self.leader()
        self.identities: list[Identity] = []

    def leader(self, to: Directory | None = None, **options: Any) -> Archiver:
        """Return a new archiver without any state, like that of a newly elected leader."""
        defaults = {
            "keep_seconds": 1e6,
            "key": ArchiveKey(KEY),
            "recipients": (),
            "password_keys": (),
        }
        return Archiver(
            self.solo.database,
            self.backups,
            to or Directory(self.location),
            every_seconds=1,
            **(defaults | options),
        )

    async def sql(self, sql: str, *parameters: Any) -> int:
        """Run a statement, and return its log index."""
        kind = CommandKind.VACUUM if sql == "VACUUM" else CommandKind.WRITE
        return await self.propose(kind, Statement(sql, list(parameters) or None))

    async def propose(self, kind: CommandKind, body: object, **fields: Any) -> int:
        packed = body if isinstance(body, bytes) else encode(body)
        index, _ = await self.solo.propose(kind, packed, **fields)
        self.checksums[index] = checksum_of(self.solo.replica_loop.stores.database)
        return index

    async def send(self, *, copy: bool = False) -> None:
        await self.archiver._archive_log()
        if copy:
            await self.send_base()
        await self.archiver._archive_base()

    async def send_base(self) -> None:
        """Upload a base backup, although none is due."""
        with patch.object(rules, "is_base_due", return_value=True):
            await self.archiver._archive_base()

    async def check(self) -> None:
        """Run the periodic check now. Raises ArchiveError if it finds a problem."""
        self.archiver._checked = 0, 0.0
        await self.archiver._check_archive()

    async def expire(self, to: Directory | None = None, **options: Any) -> None:
        """Let a new leader without a retention period delete what it doesn't need."""
        self.archiver = self.leader(to, keep_seconds=0, **options)
        await self.send()
        await self.check()

    @property
    def status(self) -> dict[str, Any]:
        return self.archiver.status()

    def archive(self) -> Archive:
        """Return the files of this cluster's history."""
        destination = Directory(self.location)
        histories = Histories(destination, all_files(destination, self.cluster), self.identities)
        return histories.archive_of(histories.read(self.status["timeline"]))

    def rebuilt(self, entry: int) -> Checksum:
        """Rebuild the database at `entry` from the archive, and return its checksum."""
        path = self.directory / "rebuilt.db"
        listing = self.archive()
        listing.build(listing.point_after_entry(entry), path)
        return checksum_of(path)

    def branch(self, *flags: str) -> int:
        """Run `raftsql branch` for the latest point in time, and return its exit code."""
        target, source = str(self.directory / "branch"), str(self.location)
        with patch("signal.signal"):  # The command would replace pytest's signal handlers.
            return main(["branch", target, "--at", "now", "--from", source, *flags])

    def files(self, pattern: str) -> list[Path]:
        return sorted(
            filter(Path.is_file, self.location.rglob(pattern)), key=lambda file: file.name
        )


async def fill(archived: ArchivedCluster, *, segments: int = 3) -> list[int]:
    """Archive a base backup and `segments` segments of three inserts each.

    Return the log indexes of the inserts.
    """
    await archived.send()
    entries = []
    for _ in range(segments):
        insert = "INSERT INTO t(b) VALUES (random() + ?)"
        entries += [await archived.sql(insert, 0.5) for _ in range(3)]
        await archived.send()
    return entries
