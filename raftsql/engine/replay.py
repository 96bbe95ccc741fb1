"""Runs logged statements, and compares their results with the leader's.

The leader has already executed every statement in the log, so a replay needs no limits and never
has to undo anything. A replay restores the statement's clock and seed, and executes the statement
with the same function as the leader (`run`). The digest of the result is then compared with the
leader's digest. A different result means that the data of this node or of the leader is corrupt.

If another build has executed a write, a different result may also be caused by the build. An equal
result is not proof of equal data either, because that build may have stored different values. The
database therefore records that it has unverified writes (`Writer.has_unverified_writes`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final, TypeVar

from msgspec import Raw

from raftsql.engine.errors import BuildMismatch, Diverged, stop_if_exhausted
from raftsql.engine.headers import Header, decode_pair
from raftsql.engine.interrupt import no_limit
from raftsql.engine.statements import COMMAND_ERRORS, Statements
from raftsql.engine.writer import Writer
from raftsql.sql.commands import (
    ZERO_COUNTERS,
    Counters,
    Done,
    Failed,
    LoggedStatement,
    Work,
    WriteBody,
    decode_many,
    decode_script,
    digest_of,
    encode,
    texts_in,
)

SHOWN_CHARACTERS: Final = 200
"""Maximum length of the SQL in an error message."""


LARGE_BODY_BYTES: Final = 8 << 20
PAUSE_SECONDS: Final = 0.1
"""The time for which the writer thread pauses after decoding a body larger than
`LARGE_BODY_BYTES`."""

T = TypeVar("T")


def _decode(decode: Callable[[bytes | Raw], T], body: bytes | Raw) -> T:
    """Decode a request.

    Decoding a large value holds the GIL for a long time, and so does binding the value afterward.
    This function pauses after decoding a large body, so that the event loop can send heartbeats.
    """
    decoded = decode(body)
    if len(body) > LARGE_BODY_BYTES:
        time.sleep(PAUSE_SECONDS)
    return decoded


def run(statements: Statements, work: Work, body: bytes | Raw, counters: Counters) -> Done:
    """Run the request of an autocommit write. Raise one of `COMMAND_ERRORS` if it fails."""
    if work is Work.EXECUTE:
        sql, parameters = _decode(decode_pair, body)
        return statements.command(sql, parameters, counters)
    if work is Work.MANY:
        many = _decode(decode_many, body)
        return statements.many(many.sql, many.rows, counters)
    return statements.script(_decode(decode_script, body), counters)


def run_in_transaction(statements: Statements, work: Work, body: bytes | Raw) -> Done:
    """Run a statement of an interactive transaction. Raise one of `COMMAND_ERRORS` if it fails."""
    if work is Work.EXECUTE:
        return statements.execute_in_transaction(*_decode(decode_pair, body))
    many = _decode(decode_many, body)
    return statements.many_in_transaction(many.sql, many.rows)


def result_digest(result: Done | Failed, packed: bytes | None = None) -> int:
    """Return the digest of `result`. If the result is already encoded, pass the bytes as `packed`.

    Error messages are excluded from the digest, because they may differ between versions of
    raftsql, APSW and Python. An entry may be replayed by a different version during an upgrade, or
    in a restore from an archive.
    """
    if isinstance(result, Failed):
        return digest_of(encode((result.error_code, result.code, result.row)))
    return digest_of(packed or encode(result))


def digest_in_transaction(statements: Statements, result: Done | Failed) -> int:
    """Return the digest of the statement that has just run in an interactive transaction.

    The rows of a query are left out, because only writes have to be deterministic.
    """
    if isinstance(result, Done) and statements.was_read:
        result = Done(result.changes, result.last_insert_rowid)
    return result_digest(result)


def sql_of(work: Work, body: bytes | Raw) -> str:
    """Return the SQL of a request, for locating an error in it. Return "" for a script."""
    return "" if work is Work.SCRIPT else texts_in(work, body)[0][0]


def replay(
    writer: Writer,
    index: int,
    header: Header,
    body: WriteBody,
    *,
    staged: Iterable[LoggedStatement] | None = None,
    compare_results: bool = True,
) -> bytes:
    """Replay a WRITE command in the open SQLite transaction, and return its packed result.

    Args:
        staged: The statements of a chunked write, which are not in `body`.
        compare_results: If false, only the success or failure of each statement is compared. The
            results of another build are always compared.

    Raises:
        BuildMismatch: Another build executed the command, and the outcome is different here.
        Diverged: The command has a different outcome than on the leader.
    """
    sessions, session, sequence = writer.sessions, header.session, header.sequence
    logged = body.statements if staged is None else staged
    writer.advance_clock(header.clock_ms)
    if session and (known := sessions.lookup(session, sequence, header.acknowledged)):
        if logged:
            raise Diverged(
                f"the leader executed the write in entry {index}, but on this node the client's"
                " session rejects the write or already has a result for it"
            )
        return known
    result = body.result
    if logged:
        counters = body.counters or ZERO_COUNTERS
        writer.start_write(header.settings, counters if body.interactive else None, index)
        is_other_build = body.build != writer.build
        if is_other_build:
            writer.record_unverified_write(index)
        try:
            last = replay_statements(
                writer, logged, None if body.interactive else counters,
                compare_results or is_other_build,
            )  # fmt: skip
            if writer.statements.deferred_key_error() is not None:
                raise Diverged(
                    f"the write in entry {index} succeeded on the leader, but violates a deferred"
                    " foreign key on this node"
                )
        except Diverged as error:
            if not is_other_build:
                raise
            raise BuildMismatch(
                f"entry {index} was executed by build {body.build:08x}, and can't be replayed by"
                f" build {writer.build:08x}, because {error}"
            ) from error
        result = result or last
    if session:
        sessions.record(index, session, sequence, header.acknowledged, result)
    return result


def replay_statements(
    writer: Writer,
    logged: Iterable[LoggedStatement],
    counters: Counters | None = None,
    compare_results: bool = True,
) -> bytes:
    """Replay statements, and compare their results with the leader's.

    For an autocommit write, `counters` holds the client's counters, and the return value is the
    packed result. For an interactive transaction, `counters` is None and the return value is empty.
    """
    statements, packed = writer.statements, b""
    result: Done | Failed
    for statement in logged:
        if statement.settings is not None:
            writer.use_settings(statement.settings)
            continue
        work, body = statement.work, statement.body
        writer.pinned.set(statement.clock_ms, statement.seed)
        writer.interrupter.start(no_limit)
        try:
            if counters is None:
                result = run_in_transaction(statements, work, body)
            else:
                result = run(statements, work, body, counters)
        except COMMAND_ERRORS as error:
            stop_if_exhausted(error)
            result = statements.failure(error, sql_of(work, body))
        writer.interrupter.finish()
        if counters is None:
            digest = digest_in_transaction(statements, result)
        else:
            statements.state.flush()
            digest = result_digest(result, packed := encode(result))
        failed = isinstance(result, Failed)
        if (
            (compare_results and digest != statement.digest)
            or failed != statement.failed
            or (failed and not writer.connection.in_transaction)
        ):
            raise _diverged(statement, result)
    return packed


def _diverged(statement: LoggedStatement, result: Done | Failed) -> Diverged:
    outcome = result.message if isinstance(result, Failed) else f"row count {result.changes}"
    return Diverged(
        f"a statement has a different result than on the leader ({outcome}): {_shown(statement)}"
    )


def _shown(statement: LoggedStatement) -> str:
    """Return the SQL of a statement for an error message."""
    sql = "; ".join(text for text, _ in texts_in(statement.work, statement.body))
    return sql[:SHOWN_CHARACTERS]
