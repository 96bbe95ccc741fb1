"""Storage errors, and how to recover from each.

StorageError
|-- JournalLost          acknowledged data is missing: replace the node
|-- CorruptJournal       acknowledged data is corrupted: replace the node
|-- DataDirOutdated      the node has found its log to be an old copy: replace the node
|-- DataDirCopied        the directory's original was running: don't use the copy
|-- DataDirReplaced      the path leads to another directory: check it before a restart
|-- JournalPoisoned      a write or fsync failed: fix the disk and restart the node
|-- EntriesCompacted     the entries were compacted: send a snapshot instead
`-- DataDirError         the directory is unusable or belongs to another node: choose another
"""

from pathlib import Path


class StorageError(Exception):
    """Base class for storage errors."""


REPLACE_THE_NODE = (
    "Remove this node from the cluster (`raftsql remove`), empty its data directory, and start it"
    " with --join. It will get a new ID and copy the data from the other nodes. If it was the only"
    " node, start a new cluster in an empty data directory and `raftsql restore` the latest backup"
)
"""The instructions for a node that has lost acknowledged data."""


class JournalLost(StorageError):
    """The journal is missing or outdated, so the node has lost votes or acknowledged entries."""

    def __init__(self, problem: str) -> None:
        super().__init__(
            f"{problem}. This node has lost its votes and acknowledged entries, so it cannot safely"
            f" restart. {REPLACE_THE_NODE}"
        )


class CorruptJournal(StorageError):
    """Acknowledged data in the journal is corrupted."""

    def __init__(self, file: Path, offset: int, reason: str) -> None:
        super().__init__(
            f"the journal is corrupted: {file}, offset {offset}: {reason}. This node has lost"
            f" acknowledged data. {REPLACE_THE_NODE}"
        )
        self.file = file
        self.offset = offset
        self.reason = reason


class DataDirOutdated(StorageError):
    """An earlier process has found that the log lacks or contradicts the cluster's entries."""

    def __init__(self, directory: Path, reason: str) -> None:
        super().__init__(
            f"{directory} cannot be used again, because an earlier run stopped with this error:"
            f" {reason}"
        )


class DataDirCopied(StorageError):
    """This process or an earlier one has found another process running with the same identity."""

    def __init__(self, marker: Path, original_address: str) -> None:
        super().__init__(
            f"{marker.parent} is a copy of the data directory of the node that was found running at"
            f" {original_address}. To move that node, stop it, and copy its directory again to an"
            " empty place. To get a second cluster, restore a backup or use `raftsql branch`. If"
            " the original is gone for good, join with an empty directory. Only if no other node"
            f" has the data, delete {marker} to use this copy, which lacks the later writes"
        )


class DataDirReplaced(StorageError):
    """The path of the data directory no longer leads to the files that the node has open."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} was replaced or removed while the node was running, for example by mounting a"
            " volume. Check that the data directory is the right one, and start the node again"
        )


class JournalPoisoned(StorageError):
    """An I/O operation failed. The journal's contents are unknown until it is reopened."""


class EntriesCompacted(StorageError):
    """The requested entries were removed from the journal by compaction."""


class DataDirError(StorageError):
    """The data directory is invalid, locked, or belongs to another node."""


class DatabaseBehind(StorageError):
    """The database lacks entries that the journal has compacted. The node must be replaced."""
