"""Opens the node's database so that other programs, such as `sqlite3`, can safely read the file.

**The WAL.** SQLite's checksum VFS adds a page's checksum when a checkpoint copies the page into the
database file. Pages in the WAL have stale checksums, because the WAL has checksums of its own. When
the last connection to a database closes, stock SQLite checkpoints the WAL and deletes it. Without
the checksum VFS, that leaves correct pages with wrong checksums.

While the node runs, its shared file lock prevents that checkpoint. POSIX drops the lock when the
process closes *any* descriptor of the file, so the node must open the file only through SQLite.
The one exception is `Writeback`, which closes its descriptor after the last connection.

To protect the WAL while the node is down, the node keeps a hard link to it. If another program has
deleted the WAL, the node restores it from the link. To SQLite, this looks like a crash at the end
of a checkpoint. It reads those pages from the WAL, and the next checkpoint rewrites them with valid
checksums.

**The write lock.** If another program holds the write lock, the node waits for it, outside the
event loop.
"""

import asyncio
import logging
import time
from pathlib import Path
from typing import Final

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import DatabaseLocked, StateMachineStopped
from raftsql.engine.files.restore import WAL_LINK, sibling_path
from raftsql.engine.files.snapshot import Disk

log = logging.getLogger("raftsql.replica")

LOCK_RETRY_SECONDS: Final = 0.01
"""Interval between two attempts to get the write lock."""

LOCK_WARNING_TRIES: Final = 100
"""Number of failed attempts after which the node logs a warning."""


def open_machine(path: Path) -> StateMachine:
    """Open or create the node's database. This process must not have the file open yet."""
    if path.is_symlink():  # SQLite would keep the WAL next to the link's target.
        raise StateMachineStopped(f"{path} is a symbolic link; link the data directory instead")
    _link_wal(path)
    machine = StateMachine.open(path)
    _check_wal_link(machine)
    machine.wait_for_lock = _wait_for_lock
    machine.cpu_clock = time.thread_time
    return machine


def replace_wal_index(machine: StateMachine) -> None:
    """Delete the WAL index, on which readers hold their locks. SQLite rebuilds it from the WAL.

    The state machine must have this process's only connection to the database. The leader replays
    its uncommitted work afterward, when it needs that work again.
    """
    machine.uncommitted.roll_back_sqlite()
    with machine.guard, machine.disconnected():
        sibling_path(machine.path, "-shm").unlink(missing_ok=True)
        _link_wal(machine.path)
    _check_wal_link(machine)


def _check_wal_link(machine: StateMachine) -> None:
    wal = sibling_path(machine.path, "-wal")
    if not _is_same_file(wal, sibling_path(machine.path, WAL_LINK)):
        machine.close()
        raise StateMachineStopped(f"another program has deleted {wal}; restart the node")


def _link_wal(path: Path) -> None:
    """Make the WAL and its link refer to the same file, restoring the WAL if it was deleted."""
    wal, link = sibling_path(path, "-wal"), sibling_path(path, WAL_LINK)
    if _is_empty(path):  # SQLite would delete a WAL that has no database.
        wal.unlink(missing_ok=True)
        link.unlink(missing_ok=True)
    if _is_same_file(wal, link):
        return
    if _is_empty(wal) and not _is_empty(link):
        log.warning("restoring %s, which another program has deleted", wal)
        # A program that is still connected has a WAL index that describes its own, empty WAL.
        sibling_path(path, "-shm").unlink(missing_ok=True)
        wal.unlink(missing_ok=True)
        wal.hardlink_to(link)
    else:
        if not wal.exists():
            wal.touch(mode=0o600)
        link.unlink(missing_ok=True)
        link.hardlink_to(wal)
    Disk().sync_directory(path.parent)


def _is_empty(path: Path) -> bool:
    return not path.exists() or not path.stat().st_size


def _is_same_file(first: Path, second: Path) -> bool:
    return first.exists() and second.exists() and first.samefile(second)


def _wait_for_lock(tries: int) -> bool:
    """Sleep before the next attempt to get SQLite's write lock.

    If called in the event loop, which must not block, raise `DatabaseLocked` instead. The executor
    then retries the job in the writer thread.
    """
    if _in_event_loop():
        raise DatabaseLocked
    if tries == LOCK_WARNING_TRIES:
        log.warning(
            "database is locked by another program: this node can't write until that program ends"
            " its transaction. Open a node's database only with `sqlite3 -readonly`"
        )
    time.sleep(LOCK_RETRY_SECONDS)
    return True


def _in_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
