"""The directories of an archive, which let a node list only the files that it needs.

    *.base, *.timeline, *.key      base backups, markers and password keys
    log/CLUSTER/00000000/*.log     the first 1,000 segments that the cluster uploaded
    log/CLUSTER/00000001/*.log     the next 1,000
    raftsql-format-N               an empty file that marks an archive of format N, from 2 on

The directories follow the order of the uploads, whatever the clocks say. A new leader and the
console therefore start at the last directory, and the expiry starts at the first.

Only a file's signed name says where it belongs in the log. A restore lists every directory, so a
file in the wrong one can neither cause a gap nor hide one.
"""

import math
import re
from collections.abc import Iterator
from itertools import chain
from typing import Final

from raftsql.backup.archive import Archive
from raftsql.backup.archive_format import (
    ArchiveError,
    ArchiveFile,
    ArchiveSegment,
    BaseBackup,
    archive_files,
    is_own,
)
from raftsql.backup.files import Destination, StoredFile
from raftsql.backup.signing import ArchiveKey
from raftsql.engine.lineage import Lineage
from raftsql_common.formats import format_problem

FORMAT: Final = 1
"""The version of the archive's layout, names and contents.

A release that raises it must upload the format file first. Older releases would otherwise skip the
names that they don't know, and restore an outdated state or delete files that are still needed.
"""

_FORMAT_FILE: Final = re.compile(r"raftsql-format-([0-9]+)")

SEGMENTS_PER_DIRECTORY: Final = 1_000
"""An object store lists this many files in one request."""

_LOG: Final = "log"

_NUMBER: Final = re.compile(r"[0-9]{8,}")


def segment_directory(cluster: str, upload: int) -> str:
    """Return the directory of a segment, given the number of its upload."""
    return f"{_LOG}/{cluster}/{upload // SEGMENTS_PER_DIRECTORY:08d}"


def clusters_at(destination: Destination) -> list[str]:
    """Return the IDs of the clusters that have base backups or segments at a destination."""
    clusters = {file.cluster for file in archive_files(_list_files(destination, ""))}
    for name in set(destination.list_directories(_LOG)) - clusters:
        if any(_files(destination, name, each) for each in _directories(destination, name)):
            clusters.add(name)
    return sorted(clusters)


def all_files(destination: Destination, cluster: str) -> list[ArchiveFile]:
    """Return the files of all histories of a cluster. They are not authenticated."""
    # A leader uploads its marker first, so listing the markers last finds that of every file.
    directories = [*_directories(destination, cluster), ""]
    return [file for name in directories for file in _files(destination, cluster, name)]


def _directories(destination: Destination, cluster: str) -> list[str]:
    """Return the directories of a cluster's segments, oldest first."""
    parent = f"{_LOG}/{cluster}"
    numbers = filter(_NUMBER.fullmatch, destination.list_directories(parent))
    return [f"{parent}/{number}" for number in sorted(numbers, key=int)]


def _files(destination: Destination, cluster: str, directory: str) -> list[ArchiveFile]:
    files = archive_files(_list_files(destination, directory))
    return [file for file in files if file.cluster == cluster]


def _list_files(destination: Destination, directory: str) -> list[StoredFile]:
    """List a directory. Raises ArchiveError if it has the file of a newer format."""
    files = destination.list_files(directory)
    versions = [int(match[1]) for file in files if (match := _FORMAT_FILE.fullmatch(file.name))]
    if problem := format_problem(f"the archive at {destination}", max(versions, default=1), FORMAT):
        raise ArchiveError(problem)
    return files


class Listing:
    """The authentic files of one cluster, with the segments listed on demand.

    The constructor and all methods block, and raise OSError. The constructor raises ArchiveError
    if the archive has a newer format.
    """

    def __init__(
        self, destination: Destination, cluster: str, key: ArchiveKey, lineage: Lineage
    ) -> None:
        self._destination = destination
        self._cluster = cluster
        self._key = key
        self._lineage = lineage
        self.has_unsigned = False
        self.names = _list_files(destination, "")
        """The files at the top, which are not authenticated."""
        top = self._authentic(self.names)
        self.truncated = [f for f in top if isinstance(f, BaseBackup) and f.is_truncated]
        """The base backups that count as missing, until they are replaced or expire."""
        self.top = [file for file in top if file not in self.truncated]
        """The other base backups, and the markers, of all histories."""
        self.directories = _directories(destination, cluster)
        self.segments: dict[str, list[ArchiveFile]] = {}
        """The segments of all histories, in the directories that were listed so far."""

    @property
    def files(self) -> list[ArchiveFile]:
        """The files of all histories that were listed so far."""
        return [*self.top, *chain.from_iterable(self.segments.values())]

    @property
    def bases(self) -> list[BaseBackup]:
        """The base backups of this node's history, oldest first."""
        return self._own(self.top).bases

    def segments_in(self, directory: str) -> list[ArchiveFile]:
        """Return the segments of all histories in one of `directories`."""
        if directory not in self.segments:
            self.segments[directory] = self._authentic(_list_files(self._destination, directory))
        return self.segments[directory]

    def next_upload(self) -> int:
        """Return the number of the next upload, for `segment_directory`."""
        if not self.directories:
            return 0
        last = self.directories[-1]
        return int(last.rpartition("/")[2]) * SEGMENTS_PER_DIRECTORY + len(self.segments_in(last))

    def since(self, index: float) -> Archive:
        """List the directories back to the entry after `index`, and return this history's files."""
        for directory in reversed(self.directories):
            if any(s.first <= index + 1 for s in self._own(self.segments_in(directory)).segments):
                break
        return self._own(self.files)

    def tail(self) -> tuple[Archive, Iterator[ArchiveSegment]]:
        """Return the base backups with the last segments, and the older ones, newest first."""
        newest = self.since(math.inf)
        rest = [name for name in reversed(self.directories) if name not in self.segments]
        older = (reversed(self._own(self.segments_in(name)).segments) for name in rest)
        return newest, chain.from_iterable(older)

    def _own(self, files: list[ArchiveFile]) -> Archive:
        return Archive(self._destination, [file for file in files if is_own(file, self._lineage)])

    def _authentic(self, stored: list[StoredFile]) -> list[ArchiveFile]:
        files = [file for file in archive_files(stored) if file.cluster == self._cluster]
        authentic = [file for file in files if self._key.has_signed(file.name)]
        self.has_unsigned |= len(authentic) < len(files)
        return authentic
