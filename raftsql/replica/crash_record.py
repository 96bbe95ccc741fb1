"""Remembers, beyond the death of its process, which entries a node was applying.

| the last process died | this one |
|---|---|
| while it applied several entries | applies those one at a time |
| at the same entry as the one before it | promises never to apply that entry: `refused` |
| by itself, since an entry did not end | the same |

The record is a mapped page of a file: a note is a write to memory, which outlives the process. It may
not outlive the machine, so after a reboot the notes of before are void, and the promise alone is synced.
"""  # noqa: E501

from __future__ import annotations

import mmap
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from struct import Struct
from typing import Final

from raftsql.raft.messages import Entry
from raftsql.storage.files import Files

PAGE_BYTES: Final = 4096

_NOTE: Final = Struct("<QQ")
"""The first and the last entry of the running apply."""

_ANSWERED: Final = Struct("<Q")

_ANSWERED_AT: Final = _NOTE.size

_FACTS: Final = Struct("<16sQQQQ?")

_FACTS_AT: Final = 64

_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")


class CrashRecord:
    """The record of one node. `note(first, last)` names the entries that are about to be applied,
    and `note_answered(index)` one whose client is answered before it is applied."""

    def __init__(self, page: mmap.mmap, *, boot: bytes, applied: int, last: int) -> None:
        """Read the notes of the last process. `applied` is the database's last entry, and `last`
        the log's."""
        self._page = page
        self.note: Callable[[int, int], None] = partial(_NOTE.pack_into, page, 0)
        self.note_answered: Callable[[int], None] = partial(_ANSWERED.pack_into, page, _ANSWERED_AT)
        (
            self._boot, self._unsure_upto, self._died_first, self._died_last, self.refused,
            self.is_sure,
        ) = _FACTS.unpack_from(page, _FACTS_AT)  # fmt: skip
        if self._boot != boot:
            # The machine may have lost commits of the database: what the log had then may have been
            # applied, and its client answered.
            self._boot, self._unsure_upto = boot, last
            self._died_first = self._died_last = 0
        else:
            self._look_back(applied)
        self.note(0, 0)
        self._keep()
        self.careful_upto = max(self._died_last, self.refused if self.refused > applied else 0)
        """Entries up to this one are applied one at a time, and `refused` is not applied."""

    def _look_back(self, applied: int) -> None:
        first, last = _NOTE.unpack_from(self._page)
        if last <= applied:
            return
        first = max(first, applied + 1)
        if first == last and self._died_first <= last <= self._died_last:
            (answered,) = _ANSWERED.unpack_from(self._page, _ANSWERED_AT)
            self.refused, self.is_sure = last, last > max(self._unsure_upto, answered)
        self._died_first, self._died_last = first, last

    def _keep(self) -> None:
        _FACTS.pack_into(
            self._page, _FACTS_AT, self._boot, self._unsure_upto, self._died_first,
            self._died_last, self.refused, self.is_sure,
        )  # fmt: skip
        self._page.flush()

    def ends_by(self, index: int) -> None:
        """Record that this process ends itself because of an entry, which counts as two crashes."""
        self._died_first = self._died_last = index
        self._keep()
        self.note(index, index)

    def release(self) -> None:
        """Forget the promise: the entry is no client's write, and has to be applied."""
        self.refused, self._died_first, self._died_last = 0, 0, 0
        self._keep()


class EndsProcesses(Exception):
    """This node's process died of the entry twice, or ended itself because of it."""

    def __init__(self, entry: Entry) -> None:
        super().__init__(f"entry {entry.index} has ended this node's process")
        self.entry = entry


Apply = Callable[[Sequence[Entry]], list[bytes | None]]


def apply_one_by_one(
    entries: Sequence[Entry], apply: Apply, crashes: CrashRecord, *, applied: int
) -> list[bytes | None]:
    """Apply entries of which one may have ended the last process. Raises EndsProcesses before one
    that did twice."""
    answers: list[bytes | None] = []
    for number, entry in enumerate(entries, 1):
        if entry.index == crashes.refused and applied < entry.index:
            crashes.note(0, 0)
            raise EndsProcesses(entry)
        crashes.note(entry.index, entry.index)
        answers += apply([entry])
        if len(answers) < number:
            break  # A restore is next.
    return answers


def open_record(path: Path, *, applied: int, last: int) -> CrashRecord:
    """Map the record of a data directory, which is made if there is none."""
    if not path.exists() or path.stat().st_size != PAGE_BYTES:
        # Written and not only sized: a full disk must not end the process at a note.
        files = Files()
        new = files.create(path)
        new.write(0, bytes(PAGE_BYTES))
        new.sync()
        files.sync_folder(path.parent)
    with path.open("r+b") as file:
        page = mmap.mmap(file.fileno(), PAGE_BYTES)
    return CrashRecord(page, boot=_boot(), applied=applied, last=last)


def _boot() -> bytes:
    """Return the id of this boot of the machine; without one, each start counts as a boot."""
    try:
        return bytes.fromhex(_BOOT.read_text().strip().replace("-", ""))
    except (OSError, ValueError):
        return os.urandom(16)
