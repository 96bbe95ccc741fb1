"""Log formatting, and the message that a node prints when it exits with an error.

The log goes to standard error as text or JSON, and every line includes the node ID and the term.
The exit message describes the failure and tells the operator what to do next.
"""

import errno
import json
import logging
import os
import re
import shlex
import shutil
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import apsw

from raftsql.auth.authenticator import AUDIT_LOGGER
from raftsql.engine.errors import DatabaseCorrupted
from raftsql.raft.follower import LogLost
from raftsql.server.log_writer import LogWriter
from raftsql.storage.errors import (
    CorruptJournal,
    DatabaseBehind,
    DataDirCopied,
    DataDirOutdated,
    DataDirReplaced,
    JournalLost,
)

_STANDARD_ERROR: Final = 2

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
"""The control characters except tab and line feed. They could reconfigure a reader's terminal."""


class LogContext(NamedTuple):
    """The node ID and term to include in each log line. A value that is not known yet is 0."""

    node: int = 0
    term: int = 0
    database: str = ""
    """The name of the process's database, unless it is `main`."""


class LogFormatter(logging.Formatter):
    """A formatter for JSON lines, or for text lines that start with a UTC timestamp."""

    def __init__(self, style: str, context: Callable[[], LogContext]) -> None:
        super().__init__()
        self._is_json = style == "json"
        self._context = context

    def format(self, record: logging.LogRecord) -> str:
        node, term, database = self._context()
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        stamp, message = at.replace("+00:00", "Z"), record.getMessage()
        extra: dict[str, Any] = getattr(record, "about", {})
        if database:
            extra = {"database": database, **extra}
        trace = self.formatException(record.exc_info) if record.exc_info else ""
        if self._is_json:
            entry = {
                "time": stamp,
                "level": record.levelname.lower(),
                "logger": record.name,
                "node": node or None,
                "term": term,
                "message": message,
                **extra,
                **({"trace": trace} if trace else {}),
            }
            return _escape_controls(json.dumps(entry, ensure_ascii=False, default=str))
        source = f"n{node}@{term}" if node else "-"
        # Indent continuation lines, so that SQL from a client cannot forge a log line.
        message = "\n    ".join(message.splitlines())
        line = f"{stamp} {record.levelname:<8} {source} {record.name}: {message}"
        fields = " ".join(f"{name}={value}" for name, value in extra.items())
        line += (f" ({fields})" if fields else "") + (f"\n{trace}" if trace else "")
        return _escape_controls(line)


def _escape_controls(text: str) -> str:
    """Replace control characters with their JSON escapes."""
    return _CONTROL.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


@cache
def writer() -> LogWriter:
    """Return the process's handler for standard error. Flush it before the process ends."""
    return LogWriter(_STANDARD_ERROR)


def configure(level: str, style: str, context: Callable[[], LogContext]) -> None:
    """Set the log level and format, at startup and after each configuration reload."""
    writer().setFormatter(LogFormatter(style, context))
    root = logging.getLogger()
    root.addHandler(writer())
    root.setLevel(level.upper())
    logging.getLogger(AUDIT_LOGGER).setLevel(logging.INFO)  # No level hides the audit records.


FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})

UNRECOVERABLE_ERRORS: Final = (
    CorruptJournal,
    JournalLost,
    LogLost,
    DataDirOutdated,
    DatabaseBehind,
    DatabaseCorrupted,
)
"""Errors that indicate possible data loss. The node must be replaced instead of restarted."""

DENIED_ERRNOS: Final = frozenset({errno.EACCES, errno.EPERM, errno.EROFS})

FAILED: Final = 1
NEEDS_REPLACEMENT: Final = 3
"""The exit code that tells a supervisor not to restart the node."""


class ExitContext(NamedTuple):
    """The node and cluster details that are inserted into the commands in an exit message."""

    directory: Path
    node: int = 0
    others: Sequence[str] = ()
    join: bool = True
    """Whether --join lists other nodes.

    If --join lists none, a node with no data bootstraps a new cluster.
    """
    numbered: bool = False
    """Whether the node was configured with an explicit `node_id`. A replacement node cannot reuse
    the ID."""
    database: str = ""
    """The name of the process's database, unless it is `main`."""


def exit_message(failure: BaseException, context: ExitContext) -> str:
    """Describe a fatal error, and add recovery instructions if the cause is recognized."""
    if isinstance(failure, UNRECOVERABLE_ERRORS):
        return f"{failure}\n{_replacement_steps(context)}"
    is_denied = _is_caused_by(failure, (apsw.ReadOnlyError, apsw.CantOpenError), DENIED_ERRNOS)
    if is_denied and (path := _unwritable_path(context.directory)):
        return f"{failure}. {_permission_hint(path, context.directory)}"
    # Go by the error, not by the free space: the cause may be a quota, or may have cleared.
    if not _is_caused_by(failure, (apsw.FullError,), FULL_ERRNOS):
        return str(failure)
    try:
        free = shutil.disk_usage(context.directory).free
    except OSError:
        free = 0
    return (
        f"{failure}. The disk of {context.directory} is full ({free:,} bytes free). Free some"
        " space, and restart the node with the same settings. No acknowledged write was lost"
        + (", and the node will catch up from the other nodes" if context.others else "")
    )


def exit_code(failure: BaseException) -> int:
    # The last two get no replacement steps in their messages, which would remove a good node.
    is_final = isinstance(failure, (*UNRECOVERABLE_ERRORS, DataDirCopied, DataDirReplaced))
    return NEEDS_REPLACEMENT if is_final else FAILED


def _replacement_steps(context: ExitContext) -> str:
    """Return the steps for replacing the node, as the corrupted-node runbook describes them."""
    directory, url = context.directory.absolute(), next(iter(context.others), "HOST:PORT")
    move = "mv {0} {0}.corrupted".format(shlex.quote(str(directory)))
    if directory.is_symlink():  # Keep the link, so that the new data goes to the same disk.
        target = shlex.quote(str(directory.resolve()))
        move = f"mv {target} {target}.corrupted && mkdir {target}"
    if context.database:
        return f"To copy the database {context.database} from the other nodes, run:\n    {move}"
    start = "start it with the same settings"
    if context.numbered:
        start += ", but without node_id, because IDs are never reused"
    if not context.join:
        start += f", and with --join {','.join(context.others) or 'HOST:PORT'}"
    return (
        "To replace this node (docs/operations/runbooks/corrupted-node.md):\n"
        f"    raftsql remove {context.node or 'N'} --url {url}\n"
        f"    {move}\n"
        f"then {start}"
    )


def _is_caused_by(
    failure: BaseException | None, errors: tuple[type[apsw.Error], ...], errnos: frozenset[int]
) -> bool:
    """Return whether the failure or any of its causes has one of these types or errno values."""
    while failure is not None:
        if isinstance(failure, errors) or getattr(failure, "errno", None) in errnos:
            return True
        failure = failure.__cause__
    return False


def _unwritable_path(directory: Path) -> Path | None:
    """Return a path in the data directory that this user cannot read and write, or None."""
    tree = os.walk(directory)  # Unlike glob, os.walk skips directories that it cannot read.
    inside = [Path(parent, name) for parent, dirs, files in tree for name in (*dirs, *files)]
    for path in (directory, *inside):
        if os.access(path, os.F_OK) and not os.access(path, os.R_OK | os.W_OK):
            return path
    return None


def _permission_hint(path: Path, directory: Path) -> str:
    """Return a hint for fixing a path that the node cannot write."""
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        return (
            f"The file system of {path} is read-only, which may indicate a disk failure. Make it"
            " writable and restart the node"
        )
    target = shlex.quote(str(directory.resolve()))  # `chown -R` doesn't follow a link.
    return (
        f"{path} is not writable by this user, possibly because another user ran the node before."
        f" Run `chown -R {os.geteuid()} {target}` and restart the node"
    )
