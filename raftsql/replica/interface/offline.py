"""The data directory of a stopped node, as `raftsql recover` needs it."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from secrets import randbelow, randbits
from typing import Final

from raftsql.engine.statements.headers import header_of, kind_of
from raftsql.raft.membership import Membership, decode
from raftsql.raft.messages import Entry, EntryKind, HardState, NodeId, Position
from raftsql.replica.files.install import missing, restore_file_of
from raftsql.replica.files.startup import Stores, open_stores
from raftsql.sql.commands import CommandKind, encode, encode_command
from raftsql.storage.datadir import DataDir
from raftsql.storage.files import Files
from raftsql.util.clock import wall_ms

RANDOM_BITS: Final = 20
"""Number of random bits that follow the time in a recovery's ID. A later one has a higher ID."""

TERMS_AHEAD: Final = 1_000_000
"""Minimum number of terms that recovery skips.

If the lost members return, they elect a leader in the next term. Skipping terms ensures that the
entries of that leader are never mistaken for entries of the recovered log.

Recovery also skips a random number of further terms, up to the same amount. If two survivors are
recovered separately, their entries then differ in their terms too.
"""


class StoppedDatabase:
    """A replica's journal and database file, opened without starting the replica."""

    def __init__(self, stores: Stores) -> None:
        """Wrap open stores. Code outside this package calls `open` instead."""
        self._stores = stores
        self.node_id: NodeId = stores.datadir.identity.node
        self.cluster_id = f"{stores.datadir.identity.cluster:016x}"
        self.metadata = stores.machine.metadata
        self.outdated_reason = stores.datadir.read_outdated_marker()

    @classmethod
    @contextmanager
    def open(cls, directory: Path) -> Iterator[StoppedDatabase]:
        """Open a data directory for a `with` block. Raises the errors of `Database.open`."""
        with closing(DataDir.open(directory, Files())) as datadir:
            datadir.check_not_copied()
            stores = open_stores(datadir, Files())
            with closing(stores.journal), closing(stores.machine), closing(stores.readers):
                yield cls(stores)

    @property
    def last(self) -> Position:
        """The position of the last entry in the log."""
        return self._stores.journal.last

    @property
    def applied_index(self) -> int:
        return self._stores.machine.applied.index

    def newest_membership(self) -> Membership:
        """Return the last membership in the log, committed or not."""
        membership = self._stores.machine.membership
        newest = decode(membership) if membership else Membership()
        for entry in self._unapplied(EntryKind.MEMBERSHIP):
            newest = decode(entry.payload)
        return newest

    def unapplied_restores(self) -> Iterator[tuple[int, Path | None]]:
        """Yield the index of each unapplied RESTORE entry, and its file's path if it is missing."""
        for entry in self._unapplied(EntryKind.COMMAND):
            if kind_of(entry.payload) is CommandKind.RESTORE and (file := restore_file_of(entry)):
                yield entry.index, missing(self._stores.datadir, file)

    def leave_peers(self) -> None:
        """Durably stop being a peer of any existing node, because this may be a copy of a disk."""
        datadir = self._stores.datadir
        time_ms = max(wall_ms(), (datadir.identity.recovery >> RANDOM_BITS) + 1)
        datadir.write_recovery(time_ms << RANDOM_BITS | randbits(RANDOM_BITS))

    def force_membership(self, membership: Membership) -> None:
        """Append `membership` in a new term, which makes this node's log authoritative."""
        journal = self._stores.journal
        term = max(journal.state.term, journal.last.term) + TERMS_AHEAD + randbelow(TERMS_AHEAD)
        entry = Entry(term, journal.last.index + 1, EntryKind.MEMBERSHIP, membership.encode())
        times = (header_of(e.payload).clock_ms for e in self._unapplied(EntryKind.COMMAND))
        clock_ms = max([self._stores.machine.clock_ms, *times])
        body = encode_command(
            CommandKind.RECOVERED, encode(None), clock_ms=clock_ms, seed=randbits(64)
        )
        marker = Entry(term, entry.index + 1, EntryKind.COMMAND, body)
        journal.save(HardState(term, 0), [entry, marker])
        self._stores.datadir.remove_outdated_marker()

    def _unapplied(self, kind: EntryKind) -> Iterator[Entry]:
        index, journal = self.applied_index + 1, self._stores.journal
        while index <= journal.last.index:
            for entry in journal.read(index, journal.last.index, 4 << 20):
                index = entry.index + 1
                if entry.kind is kind:
                    yield entry
