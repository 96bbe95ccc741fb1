"""Reads the rows that a follower is about to change, so that its log replay finds them in memory.

The leader usually has those rows in memory, because its clients have read them in parallel. A
follower reads one page at a time. The leader therefore logs some rowids with each write, and while
a follower reads from its disk, several threads look those rows up ahead of the writer thread.

**Prefetching is only a hint.** It runs no client's SQL and changes no result, so it may fail or
come too late. Its errors are dropped, because the log replay reports any real problem.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from itertools import islice
from typing import Final

from raftsql.engine.queries.prefetch_reader import ROWS_PER_LOOKUP
from raftsql.engine.statements.changed_rows import MAX_LOGGED_ROWIDS
from raftsql.engine.statements.headers import COMMAND, HEADER_BYTES, WRITE, header_of
from raftsql.raft.interface import NodeView
from raftsql.raft.messages import Entry
from raftsql.replica.reads.readers import PREFETCH_THREADS, OpenDatabase
from raftsql.sql.commands import decode_write
from raftsql.util.threads import JobThread

WINDOW_ENTRIES: Final = 200
"""How far to read ahead of the applied index. Pages that are read too early may be evicted."""

MAX_ENTRY_BYTES: Final = 1 << 20
"""The size of the entries that one turn passes on. A larger entry is skipped."""

COLD_BYTES: Final = 32 << 10
"""The amount of disk reads between two checks which shows that the data is not in memory."""

STAYS_ON_MS: Final = 1_000


class RowPrefetcher:
    def __init__(self, node: NodeView, database: OpenDatabase) -> None:
        self._node = node
        self._database = database
        self.is_on = False
        """Whether the caller must call `advance` in each turn."""
        self._on_until = 0
        self._read_bytes: int | None = None
        self._index = 0
        """The last entry that was passed to the threads."""
        self._threads: JobThread | None = None
        self._may_read = False

    def check(self, read_bytes: int) -> None:
        """Turn prefetching on or off. `read_bytes` is the process's total of disk reads."""
        node = self._node
        if self._read_bytes is not None and read_bytes - self._read_bytes >= COLD_BYTES:
            self._on_until = node.now + STAYS_ON_MS
        self._read_bytes = read_bytes
        self.is_on = node.now < self._on_until and node.leader != node.id

    def advance(self, *, may_read: bool) -> None:
        """Pass new entries to the threads. Without `may_read`, they open no further read view."""
        self._may_read = may_read
        log = self._node.log
        first = max(self._index, log.applied) + 1
        last = min(log.last.index, log.applied + WINDOW_ENTRIES)
        if first > last or not may_read:
            return
        for entry in log.slice(first, last, max_bytes=MAX_ENTRY_BYTES, max_entries=WINDOW_ENTRIES):
            self._index = entry.index
            if entry.kind == COMMAND and len(entry.payload) <= MAX_ENTRY_BYTES:
                with suppress(OSError):
                    self._threads = self._threads or JobThread("prefetch", PREFETCH_THREADS)
                    self._threads.submit(self._split, self._threads, entry)

    def _split(self, threads: JobThread, entry: Entry) -> None:
        if entry.index <= self._node.log.applied or header_of(entry.payload).kind != WRITE:
            return
        requests = decode_write(memoryview(entry.payload)[HEADER_BYTES:]).requests
        rows = ((table, n) for each in requests for table, ns in each.rowids.items() for n in ns)
        by_table: dict[str, list[int]] = defaultdict(list)
        for table, rowid in islice(rows, MAX_LOGGED_ROWIDS):  # This limits the queue's memory.
            by_table[table].append(rowid)
        for table, rowids in by_table.items():
            for start in range(0, len(rowids), ROWS_PER_LOOKUP):
                part = rowids[start : start + ROWS_PER_LOOKUP]
                threads.submit(self._read, entry.index, table, part)

    def _read(self, index: int, table: str, rowids: list[int]) -> None:
        if self.is_on and self._may_read and index > self._node.log.applied:
            self._database.readers.prefetch(table, rowids)

    def stop(self) -> None:
        self.is_on = False
        if self._threads is not None:
            self._threads.shutdown(wait=False, cancel_futures=True)
