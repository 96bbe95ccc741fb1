"""Request handlers that run, cancel, validate, explain and export SQL, and manage transactions.

Each query outside a transaction uses a separate connection, so browser tabs don't interfere with
each other. Rows are fetched only as fast as the browser reads them, so memory use doesn't depend on
the size of the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing, suppress
from functools import partial
from itertools import islice
from time import monotonic, perf_counter
from typing import Annotated, Any, Final, Literal, TypeVar

import msgspec
from starlette.responses import Response

from raftsql.api.console import results
from raftsql.api.console.logins import OpenTransaction
from raftsql.api.console.service import ConsoleRequest
from raftsql.api.web.errors import HttpError, as_http_error, bad_request, busy
from raftsql.api.web.messages import (
    JsonResponse,
    Parameters,
    ResponseAborted,
    StreamedResponse,
    json_line,
    parameters,
    while_connected,
)
from raftsql.session.loopback import release
from raftsql.sql.admission import statement_info
from raftsql.sql.classify import (
    Deterministic,
    Mode,
    Pinned,
    Rejected,
    StatementKind,
    ValidationResult,
    rejection_message,
)
from raftsql_common.tokens import WORD, ScriptStatement, split, tokenize
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor
from raftsql_driver.conninfo import consistency_level
from raftsql_driver.errors import Error, TimedOut, Unavailable
from raftsql_driver.sql.statements import numbered_parameters, statement_traits
from raftsql_shell.output import find_position

T = TypeVar("T")

TIMEOUT_SECONDS: Final = 60.0
"""Default timeout for executing a statement, and for fetching each further page of its rows."""
MAX_TIMEOUT_SECONDS: Final = 3600.0
MAX_QUERIES_PER_LOGIN: Final = 16
"""Maximum number of running queries per login."""
MAX_QUERIES: Final = 64
"""Maximum number of running queries per node."""
MAX_HELD_RESULTS: Final = 6
"""Maximum number of partially read results across all logins. A node allows 64 open cursors for
all of its clients, and slow browsers must not use them up."""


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
    """The statements of one request, and the connection that they run on."""

    def __init__(self, request: ConsoleRequest, statements: list[ScriptStatement]) -> None:
        self.console, self.login = request.console, request.login
        self.options: QueryOptions = request.body
        self.statements = statements
        self._name = self.options.id or f"unnamed-{id(self)}"
        self._parameters = parameters(self.options.parameters)
        self._current = ScriptStatement("", 0, 0)
        """The statement that is currently running."""
        self._cursor: AsyncCursor | None = None
        self._is_canceled = self._is_closed = self._holds_result = False
        self._waiting: asyncio.Timeout | None = None
        """The timeout that wraps the current driver call. `cancel` interrupts the call by making
        this timeout expire immediately."""
        self._summary: dict[str, Any] = {"rows": 0, "changes": None, "seconds": 0.0}
        """The row count, change count and duration of the last statement."""
        self._transaction: OpenTransaction | None = None
        if self.options.transaction is not None:
            self._transaction = self.login.transaction(self.options.transaction)
            self._transaction.busy += 1
            self.connection = self._transaction.connection
        else:
            self.connection = self.login.connection()
        self.connection.timeout = self._timeout = min(self.options.timeout, MAX_TIMEOUT_SECONDS)
        self.connection.max_staleness = self.options.max_staleness or 0.0
        self.login.queries[self._name] = self
        self.console.queries += 1

    @classmethod
    async def begin(cls, request: ConsoleRequest) -> RunningQuery:
        """Create a query for a request. Raises HttpError if it is invalid or exceeds a limit."""
        options = request.body
        statements = await request.console.run_if_long(options.sql, _split_script)
        running = request.login.queries
        if len(running) >= MAX_QUERIES_PER_LOGIN or request.console.queries >= MAX_QUERIES:
            raise busy("too many queries are running; wait for one to finish, or cancel one")
        if options.parameters and len(statements) > 1:
            raise bad_request("parameters can be used only with a single statement")
        if options.id in running:
            raise HttpError(409, "conflict", "a query with this ID is already running")
        return cls(request, statements)

    async def lines(self) -> AsyncGenerator[bytes, None]:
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

    async def _result_lines(self, statement: ScriptStatement) -> AsyncGenerator[bytes, None]:
        """Run a statement, yield its columns and rows as JSON lines, and update `_summary`.

        Raises HttpError if the statement fails.
        """
        started, count = perf_counter(), 0
        cursor = await self.execute(statement)
        if cursor.description is not None:
            yield json_line({"columns": results.column_names(cursor)})
            while rows := await self.fetch(cursor):
                count += len(rows)
                encoding_started = perf_counter()
                for line in results.chunks(rows):
                    await self.console.throttle.pause(encoding_started)
                    yield line
                    encoding_started = perf_counter()
        self._summary = {
            "rows": count,
            "changes": cursor.rowcount if cursor.rowcount >= 0 else None,
            "seconds": round(perf_counter() - started, 6),
        }

    async def execute(self, statement: ScriptStatement) -> AsyncCursor:
        """Execute a statement, and return a cursor that holds the first page of rows."""
        cursor = self.connection.cursor()
        self._current, self._cursor = statement, cursor
        level, timeout = self.options.consistency, self._timeout
        consistency = consistency_level(level) if level else None
        await self._wait(
            cursor.execute(
                statement.text, self._parameters, consistency=consistency, timeout=timeout
            )
        )
        if (
            embedded.has_more_pages(cursor) and not self._holds_result
        ):  # The node keeps a read snapshot.
            if self.console.held_results >= MAX_HELD_RESULTS:
                raise busy(
                    "too many large results are being read; wait for one to finish, or cancel one"
                )
            self._holds_result = True
            self.console.held_results += 1
        return cursor

    async def fetch(self, cursor: AsyncCursor) -> list[Any]:
        """Return the next batch of rows, or an empty list at the end of the result."""
        return await self._wait(cursor.fetchmany(results.CHUNK_ROWS))

    async def _wait(self, step: Coroutine[Any, Any, T]) -> T:
        """Await a driver call. Raises HttpError if the call fails or the query is canceled."""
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
        if self.connection.transaction_lost:
            outcome = ", and its transaction was rolled back"
        elif self.connection.in_transaction:
            outcome = "; the transaction is still open"
        elif statement_traits(self._current.text).reads:
            outcome = ""
        else:
            outcome = ", but it may have been applied; check the data before retrying"
        return HttpError(409, "cancelled", f"the statement was canceled{outcome}")

    async def _open_transaction(self) -> str | None:
        """Return the ID of the open transaction.

        If this query began the transaction, register the transaction with the login first.
        """
        connection = self.connection
        if connection.transaction_lost or not connection.in_transaction:
            if self._transaction is not None:
                self.login.transactions.pop(self._transaction.name, None)
                if connection.transaction_lost:
                    with suppress(Error):
                        await connection.rollback()
            return None
        if self._transaction is None:
            try:
                self._transaction = self.login.adopt(connection)
            except HttpError:
                await connection.rollback()
                raise
            self._transaction.busy += 1
        return self._transaction.name

    async def close(self) -> None:
        """Release the query's resources. An open transaction stays open."""
        if self._is_closed:
            return
        self._is_closed = True
        self.console.queries -= 1
        self.console.held_results -= self._holds_result
        self.login.queries.pop(self._name, None)
        self.login.keep_bookmark(self.connection)
        if self._transaction is not None:
            self._transaction.busy -= 1
            self._transaction.touched = monotonic()
        try:
            if self._cursor is not None:
                await release(self._cursor)
        finally:
            if self._transaction is None or self._transaction.name not in self.login.transactions:
                await self.connection.close()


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

MAX_STATEMENTS: Final = 500
MAX_VALIDATED_LENGTH: Final = 512 << 10
"""Maximum length of SQL to validate or explain. Longer SQL is validated only when it runs."""
MAX_PLAN_ROWS: Final = 5_000
PLAN_SECONDS: Final = 10.0
STATUS_NAMES: Final = {Deterministic: "pure", Pinned: "pinned", Rejected: "rejected"}
PINNED: Final = "the time and random numbers are chosen once and replicated with the statement"


async def check(request: ConsoleRequest) -> Response:
    """Validate each statement in the request's SQL.

    For each statement, return the validation status and the ranges of SQL text that caused the
    status.
    """
    sql, mode = request.body.sql, Mode(request.console.host.settings.mode)
    if len(sql) > MAX_VALIDATED_LENGTH:
        raise HttpError(
            413,
            "too_large",
            f"the SQL is too long to validate in advance (limit: {MAX_VALIDATED_LENGTH:,} "
            "characters)",
        )
    validated = await request.console.run_if_long(sql, lambda text: validate_script(text, mode))
    return JsonResponse({"statements": validated})


def validate_script(sql: str, mode: Mode) -> list[dict[str, Any]]:
    validated = []
    for statement in islice(split(sql), MAX_STATEMENTS):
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
    return list(split(sql))


async def explain(request: ConsoleRequest) -> Response:
    """Return SQLite's query plan for a statement, in the open transaction if there is one."""
    console, options = request.console, request.body
    if len(options.sql) > MAX_VALIDATED_LENGTH:
        raise HttpError(
            413,
            "too_large",
            f"the SQL is too long to explain (limit: {MAX_VALIDATED_LENGTH:,} characters)",
        )
    statements = await console.run_if_long(options.sql, _split_script)
    if len(statements) != 1:
        raise bad_request("only one statement can be explained at a time")
    statement, prefix = statements[0], "EXPLAIN QUERY PLAN "
    values = parameters(options.parameters)
    if not values:  # A query plan doesn't need real values.
        values = [None] * len(await console.run_if_long(statement.text, numbered_parameters))
    try:
        async with request.login.lend(options.transaction) as connection:
            cursor = await read_recent(connection, prefix + statement.text, values, PLAN_SECONDS)
            rows = await cursor.fetchmany(MAX_PLAN_ROWS)
    except Error as error:
        if error.position >= 0:
            error.position -= len(prefix)
        http_error = locate_error(statement, error)
        mode = Mode(console.host.settings.mode)
        info = await console.run_if_long(statement.text, lambda text: statement_info(text, mode))
        if http_error.status == 400 and isinstance(info.validation, Rejected):
            # Rebuild the message, because the node's line and column include the prefix.
            http_error.args = (rejection_message(statement.text, info.validation),)
        raise http_error from error
    return JsonResponse(
        {"nodes": [{"id": row[0], "parent": row[1], "detail": row[3]} for row in rows]}
    )


async def read_recent(
    connection: AsyncConnection, sql: str, values: Any, seconds: float
) -> AsyncCursor:
    """Run a query with session consistency, falling back to a stale read if there is no leader."""
    try:
        return await connection.execute(sql, values, consistency="session", timeout=seconds)
    except (TimedOut, Unavailable):
        if connection.in_transaction:
            raise
        return await connection.execute(sql, values, consistency="stale", timeout=seconds)


# Transactions that span several requests.


async def begin(request: ConsoleRequest) -> Response:
    """Begin a transaction. Nothing is sent to the cluster until its first statement."""
    connection = request.login.connection()
    try:
        await connection.execute("BEGIN")
        transaction = request.login.adopt(connection)
    except BaseException:
        await connection.close()
        raise
    return JsonResponse({"transaction": transaction.name})


async def commit(request: ConsoleRequest) -> Response:
    """Commit a transaction. If a deferred constraint fails, the transaction stays open."""
    login, name = request.login, request.http.path_params["id"]
    async with login.lend(name) as connection:
        connection.timeout = TIMEOUT_SECONDS  # The last statement may have set a far longer one.
        try:
            await connection.commit()
        finally:
            login.keep_bookmark(connection)
            if connection.transaction_lost or not connection.in_transaction:
                await login.close_transaction(name)
    return JsonResponse({"transaction": None})


async def rollback(request: ConsoleRequest) -> Response:
    transaction = request.login.transaction(request.http.path_params["id"])
    await request.login.close_transaction(transaction.name)
    return JsonResponse({"transaction": None})


# Export of a complete result as a file.

EXPORT_MEDIA_TYPES: Final = {"csv": "text/csv; charset=utf-8", "json": "application/json"}


class ExportOptions(QueryOptions, kw_only=True):
    format: Literal["csv", "json"]


async def export(request: ConsoleRequest) -> Response:
    """Run one statement that returns rows, and send all of them as a file."""
    kind, query = request.body.format, await RunningQuery.begin(request)
    try:
        cursor = await while_connected(request.http.receive, _exported_cursor(query))
    except BaseException:
        await query.close()
        raise
    headers = {"content-disposition": f'attachment; filename="result.{kind}"'}
    content = _file(query, cursor, kind)
    return StreamedResponse(
        content, EXPORT_MEDIA_TYPES[kind], headers, until=query.login.ended, done=query.close
    )


async def _exported_cursor(query: RunningQuery) -> AsyncCursor:
    """Execute the statement to export, and return its cursor.

    Execution happens before the response starts, so an error can still set the HTTP status.
    """
    if len(query.statements) != 1:
        raise bad_request("only one statement can be exported at a time")
    if await query.console.run_if_long(query.statements[0].text, _returns_no_rows):
        raise bad_request("cannot export a statement that returns no rows; it was not run")
    cursor = await query.execute(query.statements[0])
    if cursor.description is None:
        raise bad_request("cannot export a statement that returns no rows")
    return cursor


def _returns_no_rows(sql: str) -> bool:
    tokens = tokenize(sql)
    returns = any(token.kind is WORD and token.key == "RETURNING" for token in tokens)
    kind = statement_info(sql).kind
    return kind in _WITHOUT_ROWS or (kind is StatementKind.WRITE and not returns)


_WITHOUT_ROWS: Final = (StatementKind.DDL, StatementKind.MAINTENANCE, StatementKind.TRANSACTION)


async def _file(query: RunningQuery, cursor: AsyncCursor, kind: str) -> AsyncGenerator[bytes, None]:
    """Yield the file's content. On an error, abort the response so that the download fails."""
    console = query.console
    file = results.ResultFile([column[0] for column in cursor.description or ()], kind)
    try:
        yield file.head
        while rows := await query.fetch(cursor):
            started = perf_counter()
            part = await console.run_in_thread(partial(file.write, rows))
            await console.throttle.pause(started)
            yield part
        yield file.end()
    except HttpError as error:
        raise ResponseAborted from error
