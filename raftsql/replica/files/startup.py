"""Opens the journal and the database at startup, and checks that they are consistent.

The journal is normally ahead of the database. The database may be ahead only if the node crashed
after installing a snapshot but before resetting the journal. An install marker in the data
directory identifies that case. Any other mismatch means that durable data was lost, possibly
including votes or acknowledged entries, so the node must not start. The journal is created first,
so a database without a journal is also an error.
"""

import secrets
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from raftsql.engine.apply import StateMachine
from raftsql.engine.files.restore import begin, finish_install, install
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.queries import temporary_files
from raftsql.raft.config import RaftConfig
from raftsql.raft.interface import DrivenNode, start_node
from raftsql.raft.membership import Member, Membership, decode, first_membership_entry
from raftsql.raft.messages import NO_NODE, HardState, Position
from raftsql.replica.files.database_file import open_machine
from raftsql.replica.files.shared_database import SharedDatabase
from raftsql.replica.reads.readers import Readers
from raftsql.storage.datadir import DataDir, Identity, RepairRecord
from raftsql.storage.errors import REPLACE_THE_NODE, DatabaseBehind, JournalLost
from raftsql.storage.files import Files
from raftsql.storage.journal import Journal
from raftsql.util.clock import keep_utc


class Stores(msgspec.Struct):
    """A node's open data directory, journal and database connections."""

    datadir: DataDir
    journal: Journal
    machine: StateMachine
    readers: Readers
    repair_record: RepairRecord
    shared: SharedDatabase | None = None
    """The access of other processes to the database, or None if local reads are disabled."""
    _record_lock: threading.Lock = msgspec.field(default_factory=threading.Lock)

    @property
    def database(self) -> Path:
        return self.datadir.database

    def save_repair_record(self) -> None:
        with self._record_lock:
            self.datadir.write_repair_record(self.repair_record)

    def record_corruption(self, problem: str) -> None:
        """Remember how the database is corrupted, or "" if it is intact. This is thread-safe."""
        if self.repair_record.corruption != problem:
            self.repair_record.corruption = problem
            with suppress(OSError):  # A failing disk must not keep the node from reporting it.
                self.save_repair_record()


def open_stores(datadir: DataDir, files: Files, shared: SharedDatabase | None = None) -> Stores:
    keep_utc()
    temporary_files.use_directory(datadir.directory)
    finish_install(datadir.database, Disk())
    installed = datadir.read_install_marker()
    must_exist = files.exists(datadir.database)
    journal = Journal.open(datadir.journal, files, must_exist=must_exist)
    machine = open_machine(datadir.database)
    reconcile_journal(journal, machine, installed=installed)
    if installed is not None:
        datadir.remove_install_marker(installed)
    if shared is not None:
        shared.database_opened()
    readers = open_readers(datadir.database, machine)
    return Stores(datadir, journal, machine, readers, datadir.read_repair_record(), shared)


def open_readers(database: Path, machine: StateMachine) -> Readers:
    """Return the readers of a database, which check each read against the current grants."""
    return Readers(database, time.perf_counter, access=lambda: machine.access)


def reconcile_journal(
    journal: Journal, machine: StateMachine, *, installed: Position | None = None
) -> None:
    """Check that the journal contains the database's last applied entry.

    If the entry is missing but equals `installed`, the position in the install marker, a snapshot
    install was interrupted. In that case, reset the journal to that position. Otherwise raise.
    """
    applied = machine.applied
    if applied.index < journal.base.index:
        raise DatabaseBehind(
            f"the database ends at entry {applied.index}, but the journal starts after entry "
            f"{journal.base.index}: the database has lost durable data. {REPLACE_THE_NODE}"
        )
    if applied.index <= journal.last.index and journal.term(applied.index) == applied.term:
        return
    if applied != installed:
        raise JournalLost(
            f"the database has applied entry {applied.index} (term {applied.term}), which is not in"
            f" the journal. The journal ends at entry {journal.last.index} (term"
            f" {journal.last.term})"
        )
    state = journal.state
    # If the snapshot's term is newer than the saved term, this node can't have voted in it,
    # because a vote is sent only after it is durable.
    journal.reset(
        applied, state if state.term >= applied.term else HardState(applied.term, NO_NODE)
    )


def bootstrap_cluster(stores: Stores, membership: Membership) -> None:
    """Write the first entry of a new cluster's log."""
    assert stores.journal.last.index == 0, "cannot bootstrap a cluster with a nonempty log"
    stores.journal.save(HardState(term=1, vote=0), [first_membership_entry(membership)])


BRANCH_ADDRESS: Final = "127.0.0.1:4001"
"""A placeholder address, which the node replaces with its own when it starts."""


def bootstrap_branch(
    directory: Path,
    backup: Path,
    files: Files,
    identity: Identity | None = None,
    address: str = BRANCH_ADDRESS,
) -> None:
    """Create the data directory of a new single-node cluster, with `backup` as its database."""
    identity = identity or Identity(secrets.randbits(63) | 1, 1, secrets.token_hex(16))
    datadir = DataDir.create(directory, files, identity)
    try:
        # Treat the backup as a snapshot at index 1, so that joining nodes receive a copy of it.
        position = Position(1, 1)
        membership = Membership({identity.node: Member(address, identity.unique)})
        begin(backup, position, membership.encode())
        journal = Journal.open(datadir.journal, files)
        journal.reset(position, HardState(position.term, NO_NODE))
        journal.close()
        incoming = directory / "branch.db"
        shutil.move(backup, incoming)  # The directory may be on a different file system.
        install(incoming, datadir.database, Disk())
    finally:
        datadir.close()


def open_node(
    config: RaftConfig, stores: Stores, *, now: int, random_below: Callable[[int], int]
) -> DrivenNode:
    journal = stores.journal
    machine = stores.machine
    return start_node(
        config,
        state=journal.state,
        base=journal.base,
        runs=journal.runs(),
        last_index=journal.last.index,
        applied=machine.applied.index,
        read=journal.read,
        membership=decode(machine.membership) if machine.membership else Membership(),
        now=now,
        random_below=random_below,
    )
