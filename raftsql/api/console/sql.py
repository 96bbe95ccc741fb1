"""Request handlers that run, cancel, validate, explain and export SQL, and manage transactions.

Each query outside a transaction uses a separate session, so browser tabs don't interfere with
each other. Rows are fetched only as fast as the browser reads them, so memory use doesn't depend on
the size of the result.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from time import perf_counter
from typing import Annotated, Any, Final, Literal

import msgspec
from starlette.responses import Response

from raftsql.api.common.errors import HttpError, as_http_error, bad_request
from raftsql.api.common.messages import (
    JsonResponse,
    Parameters,
    ResponseAborted,
    StreamedResponse,
    json_line,
    parameters,
    while_connected,
)
from raftsql.api.console import results
from raftsql.api.console.service import ConsoleRequest
from raftsql.session.sql import limits
from raftsql.session.sql.results import Rows, RowStream
from raftsql.session.sql.session import SqlSession
from raftsql.sql.classify import (
    DeterminismMode,
    Deterministic,
    Pinned,
    Rejected,
    StatementKind,
    ValidationResult,
    rejection_message,
)
from raftsql.sql.request_checks import statement_info
from raftsql_common.tokens import WORD, ScriptStatement, split, tokenize
from raftsql_driver.conninfo import consistency_level
from raftsql_driver.errors import Error, TimedOut, Unavailable
from raftsql_driver.sql.statements import numbered_parameters
from raftsql_shell.output import find_position

TIMEOUT_SECONDS: Final = 60.0
"""Default timeout for executing a statement, and for fetching each further page of its rows."""
MAX_TIMEOUT_SECONDS: Final = 3600.0


Seconds = Annotated[float, msgspec.Meta(gt=0, lt=1e9)]


class QueryOptions(msgspec.Struct):
    sql: str
    id: Annotated[str, msgspec.Meta(max_length=100)] = ""
    """An ID, chosen by the browser, with which another request can cancel the query."""
    parameters: Parameters = None
    consistency: str | None = None
    max_staleness: Seconds | None = None
    transaction: str | None = None
    timeout: Seconds = TIMEOUT_SECONDS


async def run(request: ConsoleRequest) -> Response:
    query = await RunningQuery.begin(request)
    ended = query.login.ended
    return StreamedResponse(query.lines(), "application/x-ndjson", until=ended, done=query.close)


async def cancel(request: ConsoleRequest) -> Response:
    query_id = request.http.path_params["id"]
    query = request.login.queries.get(query_id)
    if query is None:
        raise HttpError(
            404, "not_found", f"cannot cancel query {query_id!r}: it has finished or does not exist"
        )
    query.cancel()
    return JsonResponse({})


class RunningQuery:
    """The statements of one request, and the session that they run in."""

    def __init__(self, request: ConsoleRequest, statements: list[ScriptStatement]) -> None:
        self.login = request.login
        self.options: QueryOptions = request.body
        self.statements = statements
        self._name = self.options.id or f"unnamed-{id(self)}"
        self._parameters = parameters(self.options.parameters)
        self._current = ScriptStatement("", 0, 0)
        """The statement that is currently running."""
        self._rows: RowStream | None = None
        self._is_canceled = self._is_closed = False
        self._waiting: asyncio.Timeout | None = None
        """The timeout that wraps the current driver call. `cancel` interrupts the call by making
        this timeout expire immediately."""
        self._summary: dict[str, Any] = {"rows": 0, "changes": None, "seconds": 0.0}
        """The row count, change count and duration of the last statement."""
        self._transaction: str | None = self.options.transaction
        self._timeout = min(self.options.timeout, MAX_TIMEOUT_SECONDS)
        self._session = self.login.borrow(self._transaction)
        staleness = self.options.max_staleness or 0.0
        self._session.configure(timeout=self._timeout, max_staleness=staleness)
        self.login.queries[self._name] = self

    @classmethod
    async def begin(cls, request: ConsoleRequest) -> RunningQuery:
        """Create a query for a request. Raises an error if it is invalid or exceeds a limit."""
        options = request.body
        statements = await _parse(request, options.sql, _split_script)
        if options.parameters and len(statements) > 1:
            raise bad_request("parameters can be used only with a single statement")
        if options.id in request.login.queries:
            raise HttpError(409, "conflict", "a query with this ID is already running")
        return cls(request, statements)

    async def lines(self) -> AsyncGenerator[bytes]:
        """Run the statements, and yield the results as newline-delimited JSON.

        The query's ID and resources are released before the last line is sent.
        """
        end = {"end": self._summary | {"transaction": self.options.transaction}}
        for number, statement in enumerate(self.statements):
            if number:
                yield json_line(end)
            if len(self.statements) > 1:
                yield json_line(
                    {"statement": number, "sql": statement.text[: results.MAX_TEXT_LENGTH]}
                )
            try:
                async with aclosing(self._result_lines(statement)) as lines:
                    async for line in lines:
                        yield line
                end = {"end": self._summary | {"transaction": await self._open_transaction()}}
            except HttpError as error:
                end = {"error": error.as_json() | {"transaction": await self._open_transaction()}}
                break
        await self.close()
        yield json_line(end)

    async def _result_lines(self, statement: ScriptStatement) -> AsyncGenerator[bytes]:
        """Run a statement, yield its columns and rows as JSON lines, and update `_summary`.

        Raises HttpError if the statement fails.
        """
        started, count = perf_counter(), 0

        def encode(rows: Rows) -> bytes:
            nonlocal count
            count += len(rows)
            return results.rows_line(rows)

        async with await self.execute(statement) as rows:
            if rows.summary.columns is not None:
                yield json_line({"columns": results.column_names(rows.summary)})
                while line := await self.wait(rows.next(encode)):
                    yield line
        seconds = round(perf_counter() - started, 6)
        self._summary = {"rows": count, "changes": rows.summary.changes, "seconds": seconds}

    async def execute(self, statement: ScriptStatement) -> RowStream:
        """Execute a statement, and return its result, which stays open until `close` at most."""

        async def start() -> RowStream:
            level = self.options.consistency
            consistency = consistency_level(level) if level else None
            prepared = await self._session.prepare(statement.text, self._parameters)
            return await self._session.stream(prepared, consistency, self._timeout)

        self._current, self._session.may_have_written = statement, False
        self._rows = await self.wait(start())
        return self._rows

    async def wait[T](self, step: Coroutine[Any, Any, T]) -> T:
        """Await a session's call. Raises HttpError if the call fails or the query is canceled."""
        if self._is_canceled:
            step.close()
            raise self._canceled_error()
        try:
            async with asyncio.timeout(None) as self._waiting:
                return await step
        except Error as error:
            raise locate_error(self._current, error) from error
        except TimeoutError:
            if self._is_canceled:
                raise self._canceled_error() from None
            raise
        finally:
            self._waiting = None

    def cancel(self) -> None:
        """Cancel the query, interrupting the current statement on whichever node is running it."""
        if self._waiting is not None and not self._is_canceled:
            self._waiting.reschedule(0.0)
        self._is_canceled = True

    def _canceled_error(self) -> HttpError:
        if self._session.transaction_lost:
            outcome = ", and its transaction was rolled back"
        elif self._session.in_transaction:
            outcome = "; the transaction is still open"
        elif not self._session.may_have_written:
            outcome = ""
        else:
            outcome = ", but it may have been applied; check the data before retrying"
        return HttpError(409, "cancelled", f"the statement was canceled{outcome}")

    async def _open_transaction(self) -> str | None:
        """Return the ID of the open transaction.

        If this query began the transaction, register the transaction with the login first.
        """
        session = self._session
        if session.transaction_lost:
            with suppress(Error):
                await session.run("ROLLBACK")
        if not session.in_transaction or self.login.ended.is_set():
            return None
        if self._transaction is None:
            self._transaction = self.login.keep(session)
            self.login.borrow(self._transaction)
        return self._transaction

    async def close(self) -> None:
        """Release the query's resources. An open transaction stays open."""
        if self._is_closed:
            return
        self._is_closed = True
        self.login.queries.pop(self._name, None)
        try:
            if self._rows is not None:
                await self._rows.close()
        finally:
            await self.login.give_back(self._session, self._transaction)


def locate_error(statement: ScriptStatement, error: Error) -> HttpError:
    """Convert a statement's error to an HttpError with the range of the offending token."""
    http_error, sql = as_http_error(error), statement.text
    position = error.position if error.position >= 0 else find_position(str(error), sql)
    if 0 <= position <= len(sql):
        tokens = tokenize(sql[position : position + 1000])  # The statement may be megabytes long.
        length = tokens[0].end if tokens and not tokens[0].start else 1
        http_error.start = statement.start + position
        http_error.end = statement.start + min(position + length, len(sql))
    return http_error


# Validation and query plans, neither of which runs the statement.

MAX_VALIDATED_STATEMENTS: Final = 500
MAX_VALIDATED_LENGTH: Final = 512 << 10
"""Maximum length of SQL to validate or explain. Longer SQL is validated only when it runs."""
MAX_PLAN_ROWS: Final = 5_000
PLAN_SECONDS: Final = 10.0
STATUS_NAMES: Final = {Deterministic: "deterministic", Pinned: "pinned", Rejected: "rejected"}
PINNED: Final = "the time and random numbers are chosen once and replicated with the statement"


async def check(request: ConsoleRequest) -> Response:
    """Validate each statement in the request's SQL.

    For each statement, return the validation status and the ranges of SQL text that caused the
    status.
    """
    sql, mode = request.body.sql, DeterminismMode(request.console.host.settings.nondeterminism)
    if len(sql) > MAX_VALIDATED_LENGTH:
        raise HttpError(
            413,
            "too_large",
            f"the SQL is too long to validate in advance (limit: {MAX_VALIDATED_LENGTH:,} "
            "characters)",
        )
    validated = await _parse(request, sql, lambda text: validate_script(text, mode))
    return JsonResponse({"statements": validated})


def validate_script(sql: str, mode: DeterminismMode) -> list[dict[str, Any]]:
    validated = []
    for statement in islice(split(sql), MAX_VALIDATED_STATEMENTS):
        info = statement_info(statement.text, mode)
        validation = info.validation
        if isinstance(validation, Pinned) and info.kind is StatementKind.READ:
            validation = Deterministic()  # A query runs on one node, and is never replicated.
        validated.append(
            {
                "start": statement.start,
                "end": statement.end,
                "kind": info.kind.value,
                "status": STATUS_NAMES[type(validation)],
                "spans": _spans(validation, statement),
            }
        )
    return validated


def _spans(validation: ValidationResult, statement: ScriptStatement) -> list[dict[str, Any]]:
    match validation:
        case Pinned(calls):
            spans = [(c.position, len(c.name), PINNED, "") for c in calls]
        case Rejected(_, position, length, reason, hint):
            spans = [(position, length, reason, hint)]
        case _:
            spans = []
    return [
        {
            "start": statement.start + position,
            "end": statement.start + position + length,
            "text": statement.text[position : position + length][:200],
            "reason": reason,
            "hint": hint,
        }
        for position, length, reason, hint in spans
    ]


def _split_script(sql: str) -> list[ScriptStatement]:
    statements = list(islice(split(sql), limits.MAX_STATEMENTS + 1))
    limits.check_statement_count(len(statements))
    return statements


async def _parse[T](request: ConsoleRequest, sql: str, work: Callable[[str], T]) -> T:
    """Return `work(sql)`, without blocking the event loop."""
    return await request.login.parser.run(len(sql), partial(work, sql))


async def explain(request: ConsoleRequest) -> Response:
    """Return SQLite's query plan for a statement, in the open transaction if there is one."""
    console, options = request.console, request.body
    if len(options.sql) > MAX_VALIDATED_LENGTH:
        raise HttpError(
            413,
            "too_large",
            f"the SQL is too long to explain (limit: {MAX_VALIDATED_LENGTH:,} characters)",
        )
    statements = await _parse(request, options.sql, _split_script)
    if len(statements) != 1:
        raise bad_request("only one statement can be explained at a time")
    statement, prefix = statements[0], "EXPLAIN QUERY PLAN "
    values = parameters(options.parameters)
    if not values:  # A query plan doesn't need real values.
        values = [None] * len(await _parse(request, statement.text, numbered_parameters))
    try:
        async with request.login.lend(options.transaction) as session:
            rows = await read_recent(session, prefix + statement.text, values, PLAN_SECONDS)
    except Error as error:
        if error.position >= 0:
            error.position -= len(prefix)
        http_error = locate_error(statement, error)
        mode = DeterminismMode(console.host.settings.nondeterminism)
        info = await _parse(request, statement.text, lambda text: statement_info(text, mode))
        if http_error.status == 400 and isinstance(info.validation, Rejected):
            # Rebuild the message, because the node's line and column include the prefix.
            http_error.args = (rejection_message(statement.text, info.validation),)
        raise http_error from error
    nodes = [{"id": row[0], "parent": row[1], "detail": row[3]} for row in rows[:MAX_PLAN_ROWS]]
    return JsonResponse({"nodes": nodes})


async def read_recent(session: SqlSession, sql: str, values: Any, seconds: float) -> Rows:
    """Run a query with session consistency, falling back to a stale read if there is no leader."""
    try:
        return await session.read(sql, values, "session", seconds)
    except TimedOut, Unavailable:
        if session.in_transaction:
            raise
        return await session.read(sql, values, "stale", seconds)


# Transactions that span several requests.


async def begin(request: ConsoleRequest) -> Response:
    """Begin a transaction. Nothing is sent to the cluster until its first statement."""
    session = request.login.borrow(None)
    try:
        await session.run("BEGIN")
        return JsonResponse({"transaction": request.login.keep(session)})
    except BaseException:
        await session.close()
        raise


async def commit(request: ConsoleRequest) -> Response:
    """Commit a transaction. If a deferred constraint fails, the transaction stays open."""
    async with request.login.lend(request.http.path_params["id"]) as session:
        session.configure(timeout=TIMEOUT_SECONDS)  # The last statement may have set a longer one.
        await session.run("COMMIT")
    return JsonResponse({"transaction": None})


async def rollback(request: ConsoleRequest) -> Response:
    async with request.login.lend(request.http.path_params["id"]) as session:
        await session.close()
    return JsonResponse({"transaction": None})


# Export of a complete result as a file.

EXPORT_MEDIA_TYPES: Final = {"csv": "text/csv; charset=utf-8", "json": "application/json"}


class ExportOptions(QueryOptions, kw_only=True):
    format: Literal["csv", "json"]


async def export(request: ConsoleRequest) -> Response:
    """Run one statement that returns rows, and send all of them as a file."""
    kind, query = request.body.format, await RunningQuery.begin(request)
    try:
        rows = await while_connected(request.http.receive, _exported_rows(request, query))
    except BaseException:
        await query.close()
        raise
    headers = {"content-disposition": f'attachment; filename="result.{kind}"'}
    content = _file(query, rows, kind)
    return StreamedResponse(
        content, EXPORT_MEDIA_TYPES[kind], headers, until=query.login.ended, done=query.close
    )


async def _exported_rows(request: ConsoleRequest, query: RunningQuery) -> RowStream:
    """Execute the statement to export, and return its result.

    Execution happens before the response starts, so an error can still set the HTTP status.
    """
    if len(query.statements) != 1:
        raise bad_request("only one statement can be exported at a time")
    if await _parse(request, query.statements[0].text, _returns_no_rows):
        raise bad_request("cannot export a statement that returns no rows; it was not run")
    rows = await query.execute(query.statements[0])
    if rows.summary.columns is None:
        raise bad_request("cannot export a statement that returns no rows")
    return rows


def _returns_no_rows(sql: str) -> bool:
    tokens = tokenize(sql)
    returns = any(token.kind is WORD and token.key == "RETURNING" for token in tokens)
    kind = statement_info(sql).kind
    return kind in _WITHOUT_ROWS or (kind is StatementKind.WRITE and not returns)


_WITHOUT_ROWS: Final = (StatementKind.DDL, StatementKind.MAINTENANCE, StatementKind.TRANSACTION)


async def _file(query: RunningQuery, rows: RowStream, kind: str) -> AsyncGenerator[bytes]:
    """Yield the file's content. On an error, abort the response so that the download fails."""
    file = results.ResultFile([column.name for column in rows.summary.columns or ()], kind)
    try:
        yield file.head
        while chunk := await query.wait(rows.fetch(list)):
            part = await query.login.parser.in_thread(partial(file.write, chunk))
            rows.hold(len(part))
            yield part
        yield file.end()
    except (Error, HttpError) as error:
        raise ResponseAborted from error
