"""Runs logged statements, and compares their effects with the leader's.

The leader has already checked and executed every statement in the log, and has logged the client's
result. A replay therefore makes no decisions. It runs no validator, permission check or cost
analysis, has no limits, and never undoes anything. It restores a request's settings, clock, seed
and counters, and runs the SQL. `Effects` tell it what else the leader did around each statement.

A replay compares only whether a request succeeded and which rows it changed (`changed_rows.py`).
Error messages, column names and returned rows can depend on a connection's state, even if the data
is equal.

Most writes need no work around their steps. They are replayed like an inline statement on the
leader (`inline.py`), with only a clock, a seed and a digest.

A replay doesn't use `Compiler` or fill its cache. A client's statement is therefore authorized even
if a replay has already prepared the same SQL.
"""

import logging
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Final

from raftsql.engine.errors import Diverged, Interrupted, is_unexpected, stop_if_local
from raftsql.engine.sqlite.authorizer import AuthorizerMode
from raftsql.engine.statements.headers import Header, decode_large
from raftsql.engine.statements.interrupt import Check, no_limit
from raftsql.engine.statements.runner import COMMAND_ERRORS, Statements
from raftsql.engine.writes.writer import Writer
from raftsql.sql.commands import (
    SIMPLE_WRITE,
    Effects,
    LoggedRequest,
    WriteBody,
    decode_many,
    decode_script,
    decode_statement,
    texts_in,
)
from raftsql.sql.cost import MAX_INLINE_BYTES
from raftsql_common.stored_types import Work

log = logging.getLogger("raftsql.engine")

_SIMPLE: Final = [SIMPLE_WRITE]

SHOWN_CHARACTERS: Final = 200
"""Maximum length of the SQL in a log message."""


def replay(
    writer: Writer,
    index: int,
    header: Header,
    body: WriteBody,
    *,
    staged: Iterable[LoggedRequest] | None = None,
    compare_rows: bool = True,
) -> bytes:
    """Replay a WRITE command in the open SQLite transaction, and return its packed result.

    Args:
        staged: The requests of a chunked write, which are not in `body`.
        compare_rows: If false, only the success or failure of each request is compared.

    Raises:
        Diverged: The command has a different outcome than on the leader.
    """
    sessions, session, sequence = writer.sessions, header.session, header.sequence
    logged = body.requests if staged is None else staged
    writer.advance_clock(header.clock_ms)
    if session and (stored := sessions.lookup(session, sequence, header.acknowledged)):
        if logged:
            raise Diverged(
                f"the leader executed the write in entry {index}, but on this node the client's"
                " session rejects the write or already has a result for it"
            )
        return stored
    if logged:
        writer.start_write(header.settings, index=index)
        replay_requests(writer, logged, compare_rows=compare_rows)
        if writer.statements.deferred_key_error() is not None:
            raise Diverged(
                f"the write in entry {index} succeeded on the leader, but violates a deferred"
                " foreign key on this node"
            )
        if writer.statements.state.needs_flush and writer.statements.flush_error() is not None:
            raise Diverged(f"a virtual table cannot store the rows of entry {index}")
        writer.statements.outer_savepoint.release()
    if session:
        sessions.record(index, session, sequence, header.acknowledged, body.result)
    return body.result


def replay_requests(
    writer: Writer,
    logged: Iterable[LoggedRequest],
    *,
    compare_rows: bool = True,
    check: Check = no_limit,
) -> None:
    """Replay requests, and raise Diverged if one has a different effect than on the leader.

    Only an open transaction, which is not in the log yet, may pass `check`. If its replay is
    interrupted or runs out of memory, this function also raises Diverged.
    """
    statements = writer.statements
    for request in logged:
        if request.settings is not None:
            writer.use_settings(request.settings)
            continue
        writer.last_write_ms = max(writer.last_write_ms, request.clock_ms)
        writer.pinned.set(request.clock_ms, request.seed)
        statements.rows.reset(request)
        mode, writer.authorizer.mode = writer.authorizer.mode, AuthorizerMode.REPLAY
        try:
            if check is no_limit and _needs_only_steps(statements, request):
                problem = _replay_simple(writer, request)
            else:
                problem = _replay_general(writer, request, check)
        finally:
            writer.authorizer.mode = mode
        if problem is not None and not (request.failed and writer.connection.in_transaction):
            raise _diverged(request, "fails on this node, unlike on the leader", problem)
        if problem is None and request.failed:
            raise _diverged(request, "succeeds on this node, but failed on the leader")
        if compare_rows and statements.rows.digest != request.digest:
            raise _diverged(request, "changes different rows on this node than on the leader")


def _needs_only_steps(statements: Statements, request: LoggedRequest) -> bool:
    return (
        request.effects == _SIMPLE
        and request.work is Work.EXECUTE
        and len(request.body) <= MAX_INLINE_BYTES
        and not (request.failed or statements.state.needs_flush)
        and not statements.like.is_case_sensitive
    )


def _replay_simple(writer: Writer, request: LoggedRequest) -> str | None:
    """Run a write that needs no setup or cleanup. Return its error message if it fails."""
    statement = decode_statement(request.body)
    interrupter, problem = writer.interrupter, None
    run, can_cache = writer.statements.cursor.execute, interrupter.kept_memory.has_room()
    interrupter.check = no_limit  # Only a shutdown interrupts the statement.
    try:
        deque(run(statement.sql, statement.parameters, can_cache=can_cache), maxlen=0)
    except COMMAND_ERRORS as error:
        stop_if_local(error)
        problem = writer.statements.failure(error, "").message
    interrupter.check = None
    if interrupter.is_shutting_down:
        raise Interrupted
    return problem


def _replay_general(writer: Writer, request: LoggedRequest, check: Check) -> str | None:
    """Run any request, and return its error message if it fails."""
    statements = writer.statements
    if request.counters is not None:
        statements.counters.load(request.counters)
    writer.authorizer.run(is_query=False)
    writer.interrupter.start(check)
    problem, is_incomplete = None, False
    try:
        _run_request(writer, request)
    except COMMAND_ERRORS as error:
        if check is no_limit:
            stop_if_local(error)
        else:
            is_incomplete = is_unexpected(error)
        problem = statements.failure(error, "").message
    if writer.interrupter.finish() or is_incomplete:
        raise Diverged("the replay of an open transaction was stopped")
    return problem


def _run_request(writer: Writer, request: LoggedRequest) -> None:
    if request.work is Work.EXECUTE:
        statement = decode_large(decode_statement, request.body)
        _run(writer, statement.sql, [statement.parameters or ()], request.effects[0])
    elif request.work is Work.MANY:
        many = decode_large(decode_many, request.body)
        _run(writer, many.sql, many.rows, request.effects[0])
    else:
        script = decode_large(decode_script, request.body)
        for statement, effects in zip(script, request.effects, strict=True):
            if not effects.is_query:
                _run(writer, statement.sql, [statement.parameters or ()], effects)
            writer.pinned.next_seed()


def _run(writer: Writer, sql: str, rows: Sequence[Any], effects: Effects) -> None:
    """Run a statement for each row of parameters."""
    statements = writer.statements
    statements.like.prepare(sql, statements.schema)
    statements.state.is_next_row = False
    run = statements.cursor.executemany
    # Large programs must not add up in the cache of prepared statements.
    can_cache = not effects.uses_views and writer.interrupter.kept_memory.has_room()
    for group in [rows] if effects.is_repeatable else [[row] for row in rows]:
        if not effects.continues_buffer:
            statements.state.flush()
        statements.start_statement(effects)
        if effects.changes_schema:
            with statements.foreign_keys.settings_for(sql):
                deque(run(sql, group, can_cache=False), maxlen=0)
        else:
            deque(run(sql, group, can_cache=can_cache), maxlen=0)
        statements.finish_statement(effects)


def _diverged(request: LoggedRequest, difference: str, detail: str = "") -> Diverged:
    """Return the error for a difference. Any client may see it, so the SQL is only logged."""
    sql = "; ".join(text for text, _ in texts_in(request.work, request.body))[:SHOWN_CHARACTERS]
    log.error("a statement %s: %s%s", difference, sql, detail and f" ({detail})")
    return Diverged(f"a statement {difference}")
