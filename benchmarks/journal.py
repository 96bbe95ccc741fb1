"""Measure the journal's performance on disk: `python -m benchmarks.journal [DIR]`.

The benchmark saves and syncs batches of 1, 10, 100 and 1,000 entries of 100 bytes. The benchmark
also measures the cost per entry without disk I/O, and the time to read and open a million entries.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from time import perf_counter

from raftsql.raft.messages import Entry, EntryKind, HardState
from raftsql.storage.files import File, Files
from raftsql.storage.journal import Journal

PAYLOAD = b"p" * 100
OPENED_ENTRIES = 1_000_000


class UnsyncedFile(File):
    """A file that skips writes and syncs, to measure the journal without disk I/O."""

    __slots__ = ()

    def sync(self) -> None:
        """Skip the sync."""

    def write(self, offset: int, data: bytes) -> None:
        """Skip the write."""


class UnsyncedFiles(Files):
    """Files that never touch the disk after their creation."""

    def create(self, path: Path) -> File:
        return _as_unsynced(super().create(path))

    def open(self, path: Path) -> File:
        return _as_unsynced(super().open(path))


def _as_unsynced(file: File) -> UnsyncedFile:
    durations = UnsyncedFile(file._descriptor)
    file._descriptor = -1
    return durations


def entries(first: int, count: int) -> list[Entry]:
    return [Entry(1, index, EntryKind.COMMAND, PAYLOAD) for index in range(first, first + count)]


def save_batches(journal: Journal, size: int, batches: int) -> list[float]:
    """Save `batches` batches of `size` entries, and return the sorted durations in seconds."""
    durations = []
    for _ in range(batches):
        batch = entries(journal.last.index + 1, size)
        start = perf_counter()
        journal.save(None, batch)
        durations.append(perf_counter() - start)
    return sorted(durations)


def measured(name: str, work: Callable[[], object]) -> float:
    start = perf_counter()
    work()
    seconds = perf_counter() - start
    print(f"{name:<58} {seconds * 1000:9.1f} ms")
    return seconds


def saves(root: Path) -> None:
    print("entries   saves/s   entries/s   p50 us   p99 us   the journal alone, us per entry")
    for size, batches in ((1, 4000), (10, 3000), (100, 2000), (1000, 400)):
        journal = Journal.open(root / f"saves-{size}", Files())
        journal.save(HardState(1, 1), [])
        save_batches(journal, size, 50)
        durations = save_batches(journal, size, batches)
        journal.close()
        bare = Journal.open(root / f"bare-{size}", Files())
        bare.save(HardState(1, 1), [])
        bare._segments[-1].file = _as_unsynced(Files().create(root / "nothing"))
        bare._capacity = 1 << 40
        alone = save_batches(bare, size, batches)
        rate = batches / sum(durations)
        print(
            f"{size:7} {rate:9.0f} {rate * size:11.0f} {durations[batches // 2] * 1e6:8.0f}"
            f" {durations[batches * 99 // 100] * 1e6:8.0f} {alone[batches // 2] * 1e6 / size:14.2f}"
        )


def million(root: Path) -> None:
    directory = root / "million"
    journal = Journal.open(directory, Files())
    while journal.last.index < OPENED_ENTRIES:
        journal.save(HardState(1, 1), entries(journal.last.index + 1, 100))
    journal.close()
    measured("open a million entries", lambda: Journal.open(directory, Files()))
    journal = Journal.open(directory, Files())
    memory = sum(8 * len(segment.records[1]) for segment in journal._segments)
    print(f"{'their index in memory':<58} {memory / 1024:9.0f} KiB")
    measured("read 10,000 in chunks of 64 KiB", lambda: read_all(journal, 500_000, 509_999))
    measured("read 1,000 single entries", lambda: [journal.read(i, i, 1) for i in range(1, 1001)])
    journal.close()
    for index in directory.glob("*.index"):
        index.unlink()
    measured("open without the indexes of full segments", lambda: Journal.open(directory, Files()))


def singles(root: Path) -> None:
    """Measure the time to open a segment in which every batch has one entry.

    Such a segment is the slowest case at startup.
    """
    directory = root / "singles"
    journal = Journal.open(directory, UnsyncedWrites())
    while journal._segments[-1].end < journal._capacity - 1024:
        journal.save(HardState(1, 1), entries(journal.last.index + 1, 1))
    count = journal.last.index
    measured(f"open {count} entries saved one by one", lambda: Journal.open(directory, Files()))


class UnsyncedWrites(Files):
    """Files that are written but not synced, to fill a journal quickly."""

    def create(self, path: Path) -> File:
        file = super().create(path)
        durations = _WrittenFile(file._descriptor)
        file._descriptor = -1
        return durations


class _WrittenFile(File):
    __slots__ = ()

    def sync(self) -> None:
        """Skip the sync."""


def read_all(journal: Journal, first: int, last: int) -> None:
    while first <= last:
        first += len(journal.read(first, last, 65536))


def main() -> None:
    parent = Path(sys.argv[1]) if len(sys.argv) > 1 else Path.cwd()
    root = Path(tempfile.mkdtemp(prefix="journal-benchmark-", dir=parent))
    try:
        saves(root)
        million(root)
        singles(root)
    finally:
        shutil.rmtree(root)


if __name__ == "__main__":
    main()
