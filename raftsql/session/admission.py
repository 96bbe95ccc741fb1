"""Validates client requests before they reach the replica.

A request is admitted if its size and its parameter values are within the limits, and its SQL is
allowed. Parsing SQL is slow, so validation results are cached by statement, and long requests are
validated in a thread.
"""

from contextlib import suppress
from threading import Thread

import apsw
from msgspec import Struct

from raftsql.sql import classify, tree
from raftsql.sql.classify import DeterminismMode, Deterministic, Pinned, Rejected, StatementKind
from raftsql.sql.commands import SETTINGS_MASK, ExecuteMany, encode
from raftsql.sql.request_checks import (
    RejectedValue,
    StatementCache,
    StatementInfo,
    check_length,
    check_many,
    check_script,
    check_statement,
)
from raftsql.util.shortages import with_descriptor
from raftsql.util.threads import start_daemon
from raftsql_common.frames import Run, ValidationResult
from raftsql_common.stored_types import (
    MAX_STATEMENTS,
    ErrorCode,
    Failed,
    Many,
    Settings,
    Statement,
    Work,
)
from raftsql_common.tokens import Control, split


class AdmittedRequest(Struct):
    """A request that passed validation, together with its statements and their kind."""

    kind: StatementKind
    """The kind of statement. A script is DDL if it contains any DDL, and WRITE otherwise."""
    work: Work
    body: bytes
    statements: list[Statement] | list[ExecuteMany]
    info: StatementInfo
    """The statement's validation result. For a script, this field holds the result for an empty
    statement as a placeholder."""
    values: int
    """The number of decoded parameters, rows and statements."""
    frees_space: bool
    """Whether all statements are DELETE, DROP or VACUUM, which may use the disk's reserve."""


MAX_BODY_BYTES = 64 << 20
"""Maximum size of a request's log entry. An entry must fit in one message between nodes."""


MAX_SCRIPT_CHARACTERS = 16 << 20
"""Maximum total length of the statements in a script."""

LONG_BYTES = 16 << 10
"""Requests and statements above this size are validated in a thread. Validation can take 4 ms per
KiB, which would block the event loop."""


class Admission:
    """Validates requests, and caches the validation result of each statement."""

    def __init__(self, cache: StatementCache) -> None:
        self.cache = cache
        self._caches = {
            mode: cache if mode is cache.mode else StatementCache(mode) for mode in DeterminismMode
        }
        self._loader: Thread | None = None
        self.is_ready = False
        """Whether the SQL parser has been loaded. Until then, requests are validated in a
        thread."""

    def prepare(self) -> None:
        """Start loading the SQL parser in a separate thread.

        Only writes need the parser, and reads don't wait for it to load.
        """
        if self._loader is None:
            with suppress(RuntimeError):  # No thread is available. The next client tries again.
                self._loader = start_daemon("sqlglot", self._load, 0)

    def _load(self) -> None:
        with_descriptor(tree.load)
        self.is_ready = True

    def examine(self, sql: str, mode: DeterminismMode) -> StatementInfo:
        """Return the validation result for a statement in the given mode. Raises RejectedValue."""
        return self._caches[mode].get(sql)

    def admit(self, run: Run) -> AdmittedRequest | Failed:
        """Validate a request.

        Return the admitted request, or the SQL error to send to the client. Raises RejectedValue if
        the request is malformed or too large.
        """
        if len(run.body) > MAX_BODY_BYTES:
            raise RejectedValue(
                f"request too large: {len(run.body)} bytes (maximum {MAX_BODY_BYTES}); split the "
                "rows into several requests"
            )
        statements: list[Statement] | list[ExecuteMany]
        body = run.body
        if run.work == Work.EXECUTE:
            statement = check_statement(run.body)
            info = self.cache.get(statement.sql)
            work = Work.EXECUTE
            if info.trimmed:
                statement = Statement(info.trimmed, statement.parameters)
                body = encode(statement)
            statements = [statement]
            values = len(statement.parameters or ())
        elif run.work == Work.MANY:
            many = check_many(run.body)
            info = self.cache.get(many.sql)
            work = Work.MANY
            is_dml = info.kind is StatementKind.WRITE and info.word != "PRAGMA"
            if not is_dml and info.kind is not StatementKind.REJECTED:
                return sql_error(
                    "executemany() supports only INSERT, UPDATE, DELETE and REPLACE; use "
                    "execute() for other statements"
                )
            if info.trimmed:
                many = Many(info.trimmed, many.rows)
                body = encode(many)
            statements = [ExecuteMany(many, body)] if many.rows else []
            values = sum(1 + len(row or ()) for row in many.rows)
        elif run.work == Work.SCRIPT:
            return self._script(check_script(run.body))
        else:
            raise RejectedValue(
                f"unknown request type: {run.work}; the node may be older than the client"
            )
        if info.kind is StatementKind.REJECTED:
            return rejection_error(info)
        frees_space = not statements or info.word in _FREEING_WORDS
        return AdmittedRequest(info.kind, work, body, statements, info, values, frees_space)

    def _script(self, script: list[Statement]) -> AdmittedRequest | Failed:
        """Split a script into statements. Drop BEGIN and COMMIT, because a script is atomic."""
        statements: list[Statement] = []
        kind = StatementKind.WRITE
        frees_space = True
        check_length(sum(len(source.sql) for source in script), MAX_SCRIPT_CHARACTERS, "script")
        for source in script:
            for number, part in enumerate(split(source.sql)):
                if number and source.parameters:  # Each statement would need a copy of them.
                    raise RejectedValue(
                        "SQL with parameters contains several statements; send each statement"
                        " with its own parameters"
                    )
                info = self.cache.get(part.text)
                if info.kind is StatementKind.REJECTED:
                    return rejection_error(info)
                if info.control in (Control.BEGIN, Control.COMMIT):
                    continue
                if info.kind is StatementKind.TRANSACTION:
                    return sql_error(
                        f"{part.text.split()[0].upper()} is not allowed in a script, because a "
                        "script is applied atomically; use a transaction instead"
                    )
                if info.kind in (StatementKind.EMPTY, StatementKind.SETTING):
                    continue
                if info.kind in SCHEMA_KINDS:
                    kind = StatementKind.DDL
                statements.append(Statement(info.trimmed or part.text, source.parameters))
                if len(statements) > MAX_STATEMENTS:
                    raise RejectedValue(
                        f"too many statements in script (maximum {MAX_STATEMENTS}); split it into "
                        "several scripts"
                    )
                frees_space = frees_space and info.word in _FREEING_WORDS
        body = encode(statements)
        empty = self.cache.get("")
        values = sum(1 + len(statement.parameters or ()) for statement in statements)
        return AdmittedRequest(kind, Work.SCRIPT, body, statements, empty, values, frees_space)


_FREEING_WORDS = "DELETE", "DROP", "VACUUM"

SCHEMA_KINDS = StatementKind.DDL, StatementKind.MAINTENANCE
"""Kinds of statements that can read or rewrite whole tables."""


def rejection_error(info: StatementInfo) -> Failed:
    """Return the error for a statement that failed validation."""
    validation = info.validation
    if not isinstance(validation, Rejected):
        return Failed(ErrorCode.NONDETERMINISTIC, 0, info.message)
    token = info.text[validation.position : validation.position + validation.length]
    match validation.reason:  # If SQLite would report a syntax error too, use its wording.
        case classify.UNRECOGNIZED_TOKEN | classify.UNCLOSED_QUOTE:
            message = f'unrecognized token: "{token}"'
        case classify.UNKNOWN_STATEMENT:
            message = f'near "{token}": syntax error'
        case _:
            return Failed(ErrorCode.NONDETERMINISTIC, 0, info.message, validation.position)
    if validation.alternative != classify.ANY_STATEMENT:
        message += f"; {validation.alternative}"
    return Failed(ErrorCode.SQL, apsw.SQLITE_ERROR, message, validation.position)


def validation_frame(request: int, info: StatementInfo) -> ValidationResult:
    """Return the response to a Validate frame."""
    kind = info.kind.value
    match info.validation:
        case Deterministic():
            return ValidationResult(request, kind, "deterministic")
        case Pinned(calls):
            names = ", ".join(sorted({call.name for call in calls}))
            return ValidationResult(
                request, kind, "pinned", names, calls[0].position, len(calls[0].name)
            )
        case Rejected(construct, position, length, reason, hint):
            detail = f"{construct}: {reason}. Instead, {hint}"
            return ValidationResult(request, kind, "rejected", detail, position, length)


def sql_error(message: str) -> Failed:
    return Failed(ErrorCode.SQL, apsw.SQLITE_ERROR, message)


_SETTINGS = [Settings(bits) for bits in range(SETTINGS_MASK + 1)]


def settings_of(run: Run) -> Settings:
    """Return the connection settings of a request."""
    return _SETTINGS[run.options.settings]
