"""Decides whether a database is too large for its writes to run on the event loop.

A write can't be abandoned when it misses the page cache, and one step that frees a large row may
read thousands of pages. The databases of a node that write inline therefore fit into half of its
memory together. If they don't all fit, each gets an equal share of that half.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from raftsql.storage.datadir import database_files


class MemoryShare(NamedTuple):
    """A node's memory, and the databases that share it."""

    memory_bytes: int
    database_count: int
    node_directory: Path

    def is_exceeded(self, database: Path, free_page_bytes: int) -> bool:
        """Return whether the writes of `database` belong in the writer thread."""
        budget = self.memory_bytes // 2
        if _size(database) - free_page_bytes <= budget // self.database_count:
            return False
        try:
            return sum(map(_size, database_files(self.node_directory))) - free_page_bytes > budget
        except OSError:  # A lack of descriptors is not fatal, and the thread is always safe.
            return True


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:  # The database is being created, replaced or dropped.
        return 0
