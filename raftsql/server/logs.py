"""A node's log, as text or JSON on standard error, and its last message when it fails.

Every line names the node and its term. The last message says what happened and what to do about it.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from raftsql.engine.errors import DatabaseDamaged, Diverged
from raftsql.raft.follower import LogLost
from raftsql.replica.stores import DatabaseBehind
from raftsql.storage.errors import CorruptJournal, JournalLost


class LogContext(NamedTuple):
    """The node and its term in each line; zeros while they are unknown."""

    node: int = 0
    term: int = 0


class LogFormatter(logging.Formatter):
    """Formats a record as JSON, or as text: a line with the time in UTC first."""

    def __init__(self, style: str, context: Callable[[], LogContext]) -> None:
        super().__init__()
        self._is_json = style == "json"
        self._context = context

    def format(self, record: logging.LogRecord) -> str:
        node, term = self._context()
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        stamp, message = at.replace("+00:00", "Z"), record.getMessage()
        about: dict[str, Any] = getattr(record, "about", {})
        trace = self.formatException(record.exc_info) if record.exc_info else ""
        if self._is_json:
            found = {
                "time": stamp,
                "level": record.levelname.lower(),
                "logger": record.name,
                "node": node or None,
                "term": term,
                "message": message,
                **about,
                **({"trace": trace} if trace else {}),
            }
            return json.dumps(found, ensure_ascii=False, default=str)
        source = f"n{node}@{term}" if node else "-"
        # SQL of a client may contain lines that look like log lines, so all but the first are
        # indented.
        message = "\n    ".join(message.splitlines())
        line = f"{stamp} {record.levelname:<8} {source} {record.name}: {message}"
        fields = " ".join(f"{name}={value}" for name, value in about.items())
        return line + (f" ({fields})" if fields else "") + (f"\n{trace}" if trace else "")


def configure(level: str, style: str, context: Callable[[], LogContext]) -> None:
    """Set the level and format of the log, at the start and after a reload."""
    root = logging.getLogger()
    for old in root.handlers[:]:
        if isinstance(old.formatter, LogFormatter):
            root.removeHandler(old)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LogFormatter(style, context))
    root.addHandler(handler)
    root.setLevel(level.upper())


FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

BEYOND_REPAIR: Final = (
    CorruptJournal,
    JournalLost,
    LogLost,
    DatabaseBehind,
    DatabaseDamaged,
    Diverged,
)
"""The disk has lost data, or may have. The node has to be replaced, since no restart can repair
it."""

DENIED_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})

FAILED: Final = 1
TO_BE_REPLACED: Final = 3
"""The exit code that tells a supervisor not to restart the node."""


class ExitContext(NamedTuple):
    """The node and the other members, for the commands in its last message."""

    folder: Path
    node: int = 0
    others: Sequence[str] = ()
    join: bool = True
    """Whether the settings name other nodes to join. Without them, an empty node would found a
    cluster."""
    numbered: bool = False
    """Whether the settings name the node's number, which can't be used twice."""


def exit_message(failure: BaseException, context: ExitContext) -> str:
    """Return the failure with the operator's next step."""
    if isinstance(failure, BEYOND_REPAIR):
        return f"{failure}\n{_replacement_steps(context)}"
    is_denied = _is_caused_by(failure, (apsw.ReadOnlyError, apsw.CantOpenError), DENIED_ERRNOS)
    if is_denied and (path := _unwritable_path(context.folder)):
        return f"{failure}. {_permission_advice(path, context.folder)}"
    # The error decides, not the free space: the limit may have been a quota, or is gone again.
    if not _is_caused_by(failure, (apsw.FullError,), FULL_ERRNOS):
        return str(failure)
    try:
        free = shutil.disk_usage(context.folder).free
    except OSError:
        free = 0
    return (
        f"{failure}. The disk of {context.folder} is full ({free:,} bytes are"
        " free): make room, and start this node again as it was. What it had acknowledged is"
        " safe" + (", and it fetches the rest from the others" if context.others else "")
    )


def exit_code(failure: BaseException) -> int:
    return TO_BE_REPLACED if isinstance(failure, BEYOND_REPAIR) else FAILED


def _replacement_steps(context: ExitContext) -> str:
    """Return the commands that replace the node, as in docs/operations/runbooks/corrupted-node.md."""
    folder, url = context.folder.absolute(), next(iter(context.others), "HOST:PORT")
    start = "start it with the settings it had"
    if context.numbered:
        start += ", but without node_id: a number is not given twice"
    if not context.join:
        start += f", and with --join {','.join(context.others) or 'HOST:PORT'}"
    return (
        "To replace this node (docs/operations/runbooks/corrupted-node.md):\n"
        f"    raftsql remove {context.node or 'N'} --url {url}\n"
        f"    mv {folder} {folder}.damaged\n"
        f"then {start}"
    )


def _is_caused_by(
    failure: BaseException | None, errors: tuple[type[apsw.Error], ...], numbers: frozenset[int]
) -> bool:
    """Return whether the failure or one of its causes is one of these errors or error numbers."""
    while failure is not None:
        if isinstance(failure, errors) or getattr(failure, "errno", None) in numbers:
            return True
        failure = failure.__cause__
    return False


def _unwritable_path(folder: Path) -> Path | None:
    """Return a path in the data directory that this user may not write, or None."""
    found = os.walk(folder)  # It skips folders without permission, where a glob fails.
    inside = [Path(each, name) for each, folders, files in found for name in (*folders, *files)]
    for path in (folder, *inside):
        if os.access(path, os.F_OK) and not os.access(path, os.R_OK | os.W_OK):
            return path
    return None


def _permission_advice(path: Path, folder: Path) -> str:
    """Return the advice for a path that the node may not write."""
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        return (
            f"The file system of {path} is read-only, as after a failure of its disk: see to that,"
            " and start this node again as it was"
        )
    return (
        f"{path} can't be written by the user who runs this node, as when another one has started"
        f" it before: chown -R {os.geteuid()} {folder.absolute()}, and start it again as it was"
    )
