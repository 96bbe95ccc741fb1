"""Separates errors that are a statement's result from failures of this node.

An error that depends only on the data and the statement is the same on every node, so the error is
the statement's result. Running out of disk space or memory is also a result if it happens while the
leader executes a write, because the write is rolled back and never replayed.

An I/O error or a failed page checksum in a write stops the state machine. Continuing could make
this node differ from the others.

Any other error, including SQLITE_CORRUPT, may have been caused by valid SQL, and would then occur
on every node. Such an error fails the statement, which is rolled back and never logged.
"""

from pathlib import Path
from traceback import walk_tb
from typing import Final

import apsw

from raftsql.sql.classify import leading_word
from raftsql.sql.cost import AnySlowPathReason
from raftsql_common.stored_types import ErrorCode, Failed


def code_of(error: BaseException) -> int:
    """Return SQLite's extended result code, or SQLITE_INTERNAL for any other exception."""
    code: int = getattr(error, "extendedresult", apsw.SQLITE_INTERNAL)
    return code


def with_code(error: apsw.Error, code: int) -> apsw.Error:
    """Attach an SQLite result code to an error.

    The node treats an error without a result code as fatal.
    """
    error.result = code  # type: ignore[attr-defined]
    error.extendedresult = code  # type: ignore[attr-defined]
    return error


class StateMachineStopped(Exception):
    """The state machine has failed on this node, and the current batch was not committed.

    Once the cause is fixed, it is safe to reopen the database. The uncommitted entries are then
    applied again from the log.
    """


class DatabaseCorrupted(StateMachineStopped):
    """The database file is corrupted."""

    def __init__(self, path: Path, error: Exception) -> None:
        problem = f"{path}: {error}"
        if code_of(error) == apsw.SQLITE_IOERR_DATA:
            problem = f"{path}: a page does not match its checksum"
        self.problem = f"the database is corrupted: {problem}"
        super().__init__(
            f"{self.problem}. Remove this node from the cluster, move its"
            " data directory aside, and join it again to get a copy from the other nodes. If this"
            " is the only node, restore the latest backup into a new cluster"
        )


_UNKNOWN_SCHEMA: Final = "malformed database schema"
"""The start of SQLite's error for a schema that it can't parse, such as a newer version's."""


def fatal_error_for(path: Path, error: apsw.Error) -> StateMachineStopped:
    """Return the exception that stops the node after a local SQLite failure."""
    if str(error).startswith(_UNKNOWN_SCHEMA):
        # The pages have passed their checksums, so SQLite has written this schema itself.
        return StateMachineStopped(
            f"SQLite {apsw.sqlite_lib_version()} cannot read the schema of {path}: {error}. If the"
            " cluster has been upgraded, install the new release on this node. Otherwise, replace"
            " the node (docs/operations/runbooks/corrupted-node.md)"
        )
    if is_corruption(error):
        return DatabaseCorrupted(path, error)
    return StateMachineStopped(f"database {path} failed: {error} (SQLite code {code_of(error)})")


def is_corruption(error: apsw.Error) -> bool:
    """Return whether an SQLite error reports a corrupted file."""
    code = code_of(error)
    return code == apsw.SQLITE_IOERR_DATA or code & 0xFF in (
        apsw.SQLITE_NOTADB,
        apsw.SQLITE_CORRUPT,
    )


def is_checksum_failure(error: BaseException) -> bool:
    """Return whether a page has failed its checksum, which no SQL statement can cause."""
    return code_of(error) == apsw.SQLITE_IOERR_DATA


class Diverged(StateMachineStopped):
    """A replayed statement has a different effect here than on the leader."""


class UnsupportedVersion(StateMachineStopped):
    """The cluster version is newer than this release supports."""

    def __init__(self, path: Path, version: int, supported: int) -> None:
        super().__init__(
            f"{path} belongs to a cluster with cluster version {version}, but this release of"
            f" raftsql supports only versions up to {supported}. Install the release that the"
            " cluster was upgraded to, and start the node again"
        )


_ENVIRONMENT_CODES: Final = frozenset(
    {
        apsw.SQLITE_PERM,
        apsw.SQLITE_BUSY,
        apsw.SQLITE_NOMEM,
        apsw.SQLITE_READONLY,
        apsw.SQLITE_IOERR,
        apsw.SQLITE_FULL,
        apsw.SQLITE_CANTOPEN,
        apsw.SQLITE_PROTOCOL,
        apsw.SQLITE_NOTADB,
    }
)
"""Primary result codes that are caused by the disk, memory or another process, and not by the data.
These codes include page checksum mismatches, which SQLite reports as SQLITE_IOERR_DATA."""


def is_repairable(error: BaseException) -> bool:
    """Return whether another node's snapshot can fix an error.

    A snapshot helps if the disk is healthy, but the data has diverged or makes SQLite fail.
    """
    if isinstance(error, Diverged):
        return True
    if isinstance(error, apsw.Error):
        return getattr(error, "extendedresult", apsw.SQLITE_IOERR) & 0xFF not in _ENVIRONMENT_CODES
    return error.__cause__ is not None and is_repairable(error.__cause__)


class Interrupted(Exception):
    """The work on the writer connection was rolled back because the node is shutting down."""


class NeedsWriterThread(Exception):
    """The inline path can't run a statement, and has left no effect. The slow path runs it."""

    def __init__(self, reason: AnySlowPathReason) -> None:
        super().__init__(reason.value)
        self.reason = reason


class DatabaseLocked(Exception):
    """Another process has locked the database, and this thread must not block. Retry the work in
    the writer thread."""


class StatementFailure(Exception):
    """A statement error that raftsql raises itself. If `ran` is true, the caller must roll back the
    statement's changes."""

    def __init__(self, result: Failed, *, ran: bool) -> None:
        super().__init__(result.message)
        self.result = result
        self.ran = ran


def is_exhaustion(code: int) -> bool:
    """Return whether a result code reports a lack of disk space or memory."""
    return code & 0xFF in (apsw.SQLITE_FULL, apsw.SQLITE_NOMEM)


def stop_if_local(error: Exception) -> None:
    """Stop the state machine if a statement from the log lacks disk space, memory or a file."""
    if code_of(error) & 0xFF in _ENVIRONMENT_CODES:
        raise StateMachineStopped(f"SQLite failed with code {code_of(error)}: {error}") from error


DETERMINISTIC_CODES: Final = frozenset(
    {
        apsw.SQLITE_ERROR,
        apsw.SQLITE_TOOBIG,
        apsw.SQLITE_CONSTRAINT,
        apsw.SQLITE_MISMATCH,
        apsw.SQLITE_AUTH,
        apsw.SQLITE_RANGE,
    }
)
"""Primary result codes that depend only on the data and the statement."""

BINDING_ERRORS: Final = (
    apsw.BindingsError,
    apsw.ExecTraceAbort,
    OverflowError,
    TypeError,
    KeyError,
    ValueError,
)
"""The exceptions that APSW raises for parameters that do not match a statement."""

SQL_ERRORS: Final = (apsw.Error, *BINDING_ERRORS)


def is_unexpected(error: Exception) -> bool:
    """Return whether SQLite has failed in a way that a replay might not reproduce."""
    if isinstance(error, BINDING_ERRORS) or not isinstance(error, apsw.Error):
        return False
    return code_of(error) & 0xFF not in DETERMINISTIC_CODES


_FUNCTION_FRAMES: Final = ("user-defined-", "window-function-")
"""The prefixes of the frames that APSW adds to the traceback of an error in a SQL function."""


def is_from_callback(error: Exception) -> bool:
    """Return whether a statement has failed in a Python callback, such as an added function.

    APSW fails all other callbacks while such an exception is pending. The change feed then misses
    the statement's rollback, and a call of the progress handler rolls back the whole transaction.
    """
    if isinstance(error, UnicodeDecodeError):  # APSW couldn't convert a callback's argument.
        return True
    frames = walk_tb(error.__traceback__)
    return any(frame.f_code.co_name.startswith(_FUNCTION_FRAMES) for frame, _ in frames)


FOREIGN_KEY_FAILED: Final = Failed(
    ErrorCode.SQL, apsw.SQLITE_CONSTRAINT_FOREIGNKEY, "FOREIGN KEY constraint failed"
)
"""The error for a violation of a deferred foreign key. raftsql checks for violations after each
write instead of at COMMIT, because several writes share one COMMIT."""

DROP_TABLE_HINT: Final = (
    ": rows in other tables refer to this table. Delete them first, or run PRAGMA foreign_keys ="
    " OFF before the transaction"
)
"""The hint for a failed DROP TABLE. Migration tools often assume that foreign keys are off."""

MALFORMED: Final = Failed(ErrorCode.SQL, apsw.SQLITE_MISUSE, "malformed command body")


def disk_full(problem: str, hint: str) -> Failed:
    """Return the error for a write that is rejected or rolled back for lack of disk space."""
    message = f"database or disk is full: {problem}. Nothing was applied. {hint}"
    return Failed(ErrorCode.SQL, apsw.SQLITE_FULL, message)


def rejected(reason: str) -> Failed:
    """Return the error for a statement that the authorizer doesn't allow."""
    return Failed(ErrorCode.NONDETERMINISTIC, apsw.SQLITE_AUTH, reason)


def invalid_text(error: UnicodeDecodeError) -> Failed:
    """Return the error for a TEXT value that is not valid UTF-8.

    Such a value cannot be fetched, or passed to a function that raftsql adds to SQLite.
    """
    context = error.object[max(0, error.start - 20) : error.start + 20]
    return Failed(
        ErrorCode.SQL,
        apsw.SQLITE_ERROR,
        f"text is not valid UTF-8: {context!r}; use CAST(value AS BLOB) to read its bytes",
    )


def result_for_error(error: Exception, sql: str, *, rejection: str | None) -> Failed:
    """Return the result for a statement's error, or raise StateMachineStopped if this node has
    failed.

    If the authorizer rejected the statement, `rejection` is the authorizer's reason.
    """
    if rejection is not None:
        return rejected(rejection)
    if isinstance(error, UnicodeDecodeError):
        return invalid_text(error)
    if isinstance(error, KeyError):  # The message is only the parameter's name.
        error = ValueError(f"missing value for parameter {error}")
    if isinstance(error, BINDING_ERRORS):
        return Failed(ErrorCode.SQL, apsw.SQLITE_MISUSE, f"invalid parameters: {error}")
    assert isinstance(error, apsw.Error), f"expected an SQL error, got {error!r}"
    code, text = code_of(error), str(error)
    # An error without a code means that raftsql has misused the connection.
    if code & 0xFF == apsw.SQLITE_IOERR or not hasattr(error, "extendedresult"):
        raise StateMachineStopped(f"SQLite failed with code {code}: {error}") from error
    if code == apsw.SQLITE_CONSTRAINT_FOREIGNKEY and leading_word(sql) == "DROP":
        text += DROP_TABLE_HINT
    return Failed(ErrorCode.SQL, code, text + corruption_hint(code), position_of(error, sql))


def corruption_hint(code: int) -> str:
    """Return what to append to SQLite's message if it reports corruption in intact pages."""
    if code not in (apsw.SQLITE_CORRUPT, apsw.SQLITE_CORRUPT_INDEX):
        return ""
    return (
        ", although no page checksum has failed; an index may not match its table, so run PRAGMA"
        " integrity_check, and then REINDEX"
    )


def position_of(error: apsw.Error, sql: str) -> int:
    """Return the character offset of `error` in `sql`. SQLite reports the offset in bytes."""
    offset: int = getattr(error, "error_offset", -1)
    if offset < 0 or sql.isascii():
        return offset
    return len(sql.encode()[:offset].decode("utf-8", "ignore"))
