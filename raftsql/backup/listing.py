"""The directories of an archive, which let a node list only the files that it needs.

    *.base, *.key                  base backups and password keys
    log/CLUSTER/00000000/*.log     the first 1,000 segments that the cluster uploaded
    log/CLUSTER/00000001/*.log     the next 1,000
    raftsql-format-N               an empty file that marks an archive of format N, from 2 on

The directories follow the order of the uploads, whatever the clocks say. A new leader and the
console therefore start at the last directory, and the expiry starts at the first.

Only a file's signed name says where it belongs in the log. A restore lists every directory, so a
file in the wrong one can neither cause a gap nor hide one.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from raftsql.backup.archive import Archive, ArchiveError, BaseBackup, Segment, archive_files
from raftsql.backup.files import Destination, StoredFile
from raftsql.backup.signing import ArchiveKey
from raftsql_common.formats import format_problem

log = logging.getLogger("raftsql.backup")

FORMAT: Final = 1
"""The version of the archive's layout, names and contents.

A release that raises it must upload the marker first. Older releases would otherwise skip the
names that they don't know, and restore an outdated state or delete files that are still needed.
"""

_FORMAT_MARKER: Final = re.compile(r"raftsql-format-([0-9]+)")

SEGMENTS_PER_DIRECTORY: Final = 1_000
"""An object store lists this many files in one request."""

MAX_RECENT_DIRECTORIES: Final = 12
"""Maximum number of directories in which a new leader traces the log back to a base backup.

They hold over 30 hours at the default interval. Beyond them, the leader takes a new base backup.
"""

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


def all_files(destination: Destination, cluster: str) -> list[BaseBackup | Segment]:
    """Return all base backups and segments of a cluster. They are not authenticated."""
    directories = ["", *_directories(destination, cluster)]
    return [file for name in directories for file in _files(destination, cluster, name)]


def _directories(destination: Destination, cluster: str) -> list[str]:
    """Return the directories of a cluster's segments, oldest first."""
    parent = f"{_LOG}/{cluster}"
    numbers = filter(_NUMBER.fullmatch, destination.list_directories(parent))
    return [f"{parent}/{number}" for number in sorted(numbers, key=int)]


def _files(destination: Destination, cluster: str, directory: str) -> list[BaseBackup | Segment]:
    files = archive_files(_list_files(destination, directory))
    return [file for file in files if file.cluster == cluster]


def _list_files(destination: Destination, directory: str) -> list[StoredFile]:
    """List a directory. Raises ArchiveError if it has the marker of a newer format."""
    files = destination.list_files(directory)
    versions = [int(match[1]) for file in files if (match := _FORMAT_MARKER.fullmatch(file.name))]
    if problem := format_problem(f"the archive at {destination}", max(versions, default=1), FORMAT):
        raise ArchiveError(problem)
    return files


class Listing:
    """The authentic files of one cluster, with the segments listed on demand.

    The constructor and all methods block, and raise OSError. The constructor raises ArchiveError
    if the archive has a newer format.
    """

    def __init__(self, destination: Destination, cluster: str, key: ArchiveKey) -> None:
        self._destination = destination
        self._cluster = cluster
        self._key = key
        self._has_warned = False
        self.bases = self._list("").bases
        self.directories = _directories(destination, cluster)

    def segments_in(self, directory: str) -> list[Segment]:
        """Return the segments in one of `directories`, oldest first."""
        return self._list(directory).segments

    def next_upload(self) -> int:
        """Return the number of the next upload, for `segment_directory`."""
        if not self.directories:
            return 0
        last = self.directories[-1]
        first_upload = int(last.rpartition("/")[2]) * SEGMENTS_PER_DIRECTORY
        return first_upload + len(self._destination.list_files(last))

    def since(self, base: BaseBackup | None) -> Archive:
        """Return the base backups, and the recent directories as far back as `base`."""
        recent: list[Segment] = []
        for segments in islice(self._newest_first(), MAX_RECENT_DIRECTORIES):
            recent += segments
            if base and segments and not segments[0].ends_after(base):
                break
        return self._archive(recent)

    def tail(self) -> tuple[Archive, Iterator[Segment]]:
        """Return the base backups with the last directory, and the older segments, newest first."""
        directories = filter(None, self._newest_first())
        last = self._archive(next(directories, ()))
        return last, chain.from_iterable(map(reversed, directories))

    def _newest_first(self) -> Iterator[list[Segment]]:
        return map(self.segments_in, reversed(self.directories))

    def _archive(self, segments: Sequence[Segment]) -> Archive:
        return Archive(self._destination, [*self.bases, *segments])

    def _list(self, directory: str) -> Archive:
        files = _files(self._destination, self._cluster, directory)
        authentic = [file for file in files if self._key.has_signed(file.name)]
        if len(authentic) < len(files) and not self._has_warned:
            self._has_warned = True
            log.warning(
                "ignoring archive files that the archive key did not sign; check that"
                " archive_key_file has the same contents on all nodes"
            )
        return Archive(self._destination, authentic)
