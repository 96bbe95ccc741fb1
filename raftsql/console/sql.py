"""SQL from the page: run, check, explain, export and cancel statements; transactions of a page.

Each query has a connection of its own, so that two tabs of a browser don't share one. Rows are
fetched as the page reads them, whatever the length of the result.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing, asynccontextmanager, suppress
from functools import partial
from itertools import islice
from time import monotonic, perf_counter
from typing import Any, Final, Literal, TypeVar

import msgspec
from starlette.responses import Response

from raftsql.console import results
from raftsql.console.login import QUERIES_MAX, ConsoleRequest, OpenTransaction
from raftsql.http.errors import (
    Problem,
    as_problem,
    bad_request,
    busy,
)
from raftsql.http.messages import (
    JsonResponse,
    ResponseAborted,
    StreamedResponse,
    json_line,
    parameters,
    while_connected,
)
from raftsql.sql.admission import StatementInfo, statement_info
from raftsql.sql.classify import (
    Deterministic,
    Mode,
    Pinned,
    Rejected,
    StatementKind,
    refusal_message,
)
from raftsql_driver.connection_async import AsyncConnection, AsyncCursor
from raftsql_driver.errors import Error, TimedOut, Unavailable
from raftsql_driver.statements import numbered_parameters, traits_of
from raftsql_proto.tokens import WORD, Piece, split, tokenize
from raftsql_shell.output import find_position

T = TypeVar("T")

TIMEOUT_SECONDS: Final = 60.0
"""For a statement until its first rows, and for each further page of rows."""
TIMEOUT_SECONDS_MAX: Final = 3600.0
ALL_QUERIES_MAX: Final = 64
"""For all sessions of a node at the same time."""
HELD_MAX: Final = 6
"""Results with more rows to come, for all sessions. The node keeps 64 for all of its clients, and
slow pages must not take them all."""
LONG_CHARACTERS: Final = 8 << 10
"""A longer text is parsed in a thread."""


class QueryOptions(msgspec.Struct):
    sql: str
    id: str = ""
    parameters: list[Any] | dict[str, Any] | None = None
    consistency: str | None = None
    max_staleness: float | None = None
    transaction: str | None = None
    limit: int | None = None
    timeout: float | None = None


class Cancelled(Exception):
    """The page cancelled the query."""


class Running:
    """A query that another request can cancel."""

    def __init__(self) -> None:
        self._step: asyncio.Timeout | None = None
        self.cancelled = False

    async def do(self, step: Coroutine[Any, Any, T]) -> T:
        """Run one step; raise Cancelled if the query was cancelled."""
        if self.cancelled:
            step.close()
            raise Cancelled
        try:
            async with asyncio.timeout(None) as self._step:
                return await step
        except TimeoutError:
            if self.cancelled:
                raise Cancelled from None
            raise
        finally:
            self._step = None

    def cancel(self) -> None:
        """Cancel the query, on the node that runs it too."""
        if self._step is not None and not self.cancelled:
            self._step.reschedule(0.0)
        self.cancelled = True


async def run(request: ConsoleRequest) -> Response:
    query = await Query.begin(request, request.body)
    ended = query.session.ended
    return StreamedResponse(query.lines(), "application/x-ndjson", until=ended, done=query.close)


async def cancel(request: ConsoleRequest) -> Response:
    running = request.session.queries.get(str(request.http.path_params["id"]))
    if running is None:
        raise Problem(404, "not_found", "no such query is running")
    running.cancel()
    return JsonResponse({})


class Query:
    """The statements of one request, and the connection that they run on."""

    def __init__(self, request: ConsoleRequest, given: QueryOptions, pieces: list[Piece]) -> None:
        self.console, self.session, self.given = request.console, request.session, given
        self.pieces = pieces
        self.running = Running()
        self._closed = self._holds = False
        self._ended = {"rows": 0, "changes": None, "last_row": None, "seconds": 0.0}
        self.name = given.id or f"unnamed-{id(self)}"
        self.open: OpenTransaction | None = None
        self.parameters = parameters(given.parameters)
        self.timeout = min(given.timeout or TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX)
        if given.transaction is not None:
            self.open = self.session.transaction(given.transaction)
            self.open.busy += 1
            self.connection = self.open.connection
        else:
            self.connection = self.session.connection()
        self.connection.timeout = self.timeout
        self.connection.max_staleness = given.max_staleness or 0.0

    @classmethod
    async def begin(cls, request: ConsoleRequest, given: QueryOptions) -> Query:
        """Start a query, or raise the reason why it can't run."""
        if given.limit is not None and given.limit < 1:
            raise bad_request("limit is a number from 1 on")
        for value in (given.timeout, given.max_staleness):
            if value is not None and not 0 < value < 1e9:
                message = "timeout and max_staleness are seconds, more than 0"
                raise bad_request(message)
        if len(given.id) > 100:
            raise bad_request("the id is too long")
        pieces = await request.console.run_if_long(given.sql, _pieces)
        running = request.session.queries
        if len(running) >= QUERIES_MAX or request.console.queries >= ALL_QUERIES_MAX:
            raise busy("too many queries are running: wait for one, or cancel it")
        if given.parameters and len(pieces) > 1:
            raise bad_request("parameters go with one statement, not with several")
        if given.id in running:
            raise Problem(409, "conflict", "a query of this name is running")
        query = cls(request, given, pieces)
        query.session.queries[query.name] = query.running
        query.console.queries += 1
        return query

    async def lines(self) -> AsyncGenerator[bytes, None]:
        """Yield lines of JSON for the page.

        Before the last line is sent, the query's name and its resources are free again.
        """
        end = {"end": self._ended | {"transaction": self.given.transaction}}
        for number, piece in enumerate(self.pieces):
            if number:
                yield json_line(end)
            if len(self.pieces) > 1:
                shown = piece.text[: results.TEXT_MAX]
                yield json_line({"statement": number, "sql": shown})
            try:
                async with aclosing(self.statement(piece)) as lines:
                    async for line in lines:
                        yield line
                end = {"end": self._ended | {"transaction": await self._state()}}
            except Problem as problem:
                end = {"error": problem.as_json() | {"transaction": await self._state()}}
                break
        await self.close()
        yield json_line(end)

    async def statement(self, piece: Piece) -> AsyncGenerator[bytes, None]:
        """Yield a statement's columns and rows and set `_ended`, or raise its Problem."""
        began = perf_counter()
        cursor, count = self.connection.cursor(), 0
        try:
            await self.execute(cursor, piece)
            if cursor.description is not None:
                names = [results.cut(column[0], results.NAME_MAX) for column in cursor.description]
                yield json_line({"columns": names})
                async with aclosing(self.pages(cursor)) as pages:
                    async for rows in pages:
                        count += len(rows)
                        async for line in self._encoded(rows):
                            yield line
        except Cancelled:
            raise self._cancelled(piece) from None
        except Error as error:
            raise problem_in(piece, error) from error
        finally:
            await _close(cursor)
        has_changed = cursor.rowcount >= 0
        self._ended = {
            "rows": count,
            "changes": cursor.rowcount if has_changed else None,
            "last_row": results.cell(cursor.lastrowid) if has_changed else None,
            "seconds": round(perf_counter() - began, 6),
        }
        if self.given.limit is not None and count >= self.given.limit:
            self._ended["more"] = True

    async def _encoded(self, rows: list[Any]) -> AsyncGenerator[bytes, None]:
        began = perf_counter()
        for line in results.chunks(rows):
            await self.console.throttle.pause(began)
            yield line
            began = perf_counter()

    async def execute(self, cursor: AsyncCursor, piece: Piece) -> None:
        """Run a statement. Its first rows wait in the cursor."""
        step = cursor.execute(
            piece.text, self.parameters, consistency=self.given.consistency, timeout=self.timeout
        )
        await self.running.do(step)

    async def pages(self, cursor: AsyncCursor) -> AsyncGenerator[list[Any], None]:
        """Yield the rows in batches, up to the limit."""
        self.hold(cursor)
        left = self.given.limit
        while left is None or left > 0:
            want = results.CHUNK_ROWS if left is None else min(results.CHUNK_ROWS, left)
            rows = await self.running.do(cursor.fetchmany(want))
            if not rows:
                return
            self.session.touched = monotonic()
            yield rows
            left = None if left is None else left - len(rows)

    def hold(self, cursor: AsyncCursor) -> None:
        """Count a result with more rows to come, for which the node keeps a snapshot."""
        if not cursor._has_more_pages or self._holds:
            return
        if self.console.held >= HELD_MAX:
            raise busy("too many large results are being read: wait for one, or cancel it")
        self._holds = True
        self.console.held += 1

    def _cancelled(self, piece: Piece) -> Problem:
        if self.connection.transaction_lost:
            return Problem(409, "cancelled", "it was cancelled, and its transaction rolled back")
        if self.connection.in_transaction:
            return Problem(409, "cancelled", "it was cancelled; the transaction goes on")
        if traits_of(piece.text).reads:
            return Problem(409, "cancelled", "it was cancelled")
        return Problem(
            409, "cancelled",
            "it was cancelled, and may have been carried out all the same: look at the data",
        )  # fmt: skip

    async def _state(self) -> str | None:
        """Return the name of the open transaction; one that the text began gets its name here."""
        connection = self.connection
        if connection.transaction_lost or not connection.in_transaction:
            if self.open is not None:
                self.session.transactions.pop(self.open.name, None)
                if connection.transaction_lost:
                    with suppress(Error):
                        await connection.rollback()
            return None
        if self.open is None:
            try:
                self.open = self.session.adopt(connection, monotonic())
            except Problem:
                await connection.rollback()
                raise
            self.open.busy += 1
        return self.open.name

    async def close(self) -> None:
        """Release everything except an open transaction."""
        if self._closed:
            return
        self._closed = True
        self.console.queries -= 1
        self.console.held -= self._holds
        self._holds = False
        self.session.queries.pop(self.name, None)
        self.session.seen(self.connection)
        if self.open is not None:
            self.open.busy -= 1
            self.open.touched = monotonic()
        if self.open is None or self.open.name not in self.session.transactions:
            await self.connection.close()


async def _close(cursor: AsyncCursor) -> None:
    """Release the rest of the rows."""
    with suppress(Error):
        await cursor.close()


def problem_in(piece: Piece, error: Error) -> Problem:
    """Return the problem for a statement's error, with the token that it is about."""
    problem, sql = as_problem(error), piece.text
    position = error.position if error.position >= 0 else find_position(str(error), sql)
    if 0 <= position <= len(sql):
        found = tokenize(sql[position : position + 1000])  # It may have millions of characters.
        length = found[0].end if found and not found[0].start else 1
        problem.start = piece.start + position
        problem.end = piece.start + min(position + length, len(sql))
    return problem


# Checks: each statement's verdict and plan, before it runs.

STATEMENTS_MAX: Final = 500
CHARACTERS_MAX: Final = 512 << 10
"""A text is checked while it is typed; a longer one is checked when it runs."""
PLAN_ROWS_MAX: Final = 5_000
PLAN_SECONDS: Final = 10.0
VERDICTS: Final = {Deterministic: "pure", Pinned: "pinned", Rejected: "refused"}

KINDS: Final = {StatementKind.DDL: "schema"}
PINNED: Final = (
    "the time and random numbers are chosen once and sent to every node with the statement"
)


async def check(request: ConsoleRequest) -> Response:
    """Return the verdict on each statement, with the words that it is about."""
    sql, mode = request.body.sql, Mode(request.console.host.settings.mode)
    if len(sql) > CHARACTERS_MAX:
        raise Problem(413, "too_large", "the text is too long to be checked before it runs")
    found = await request.console.run_if_long(sql, lambda text: verdicts(text, mode))
    return JsonResponse({"statements": found})


def verdicts(sql: str, mode: Mode) -> list[dict[str, Any]]:
    found = []
    for piece in islice(split(sql), STATEMENTS_MAX):
        decided = statement_info(piece.text, mode)
        found.append(
            {
                "start": piece.start,
                "end": piece.end,
                "kind": KINDS.get(decided.kind, decided.kind.value),
                "verdict": VERDICTS[type(decided.verdict)],
                "words": _words(decided, piece.start),
            }
        )
    return found


def _words(decided: StatementInfo, start: int) -> list[dict[str, Any]]:
    match decided.verdict:
        case Pinned(calls):
            places = [(c.position, len(c.name), PINNED, "") for c in calls]
        case Rejected(_, position, length, why, instead):
            places = [(position, length, why, instead)]
        case _:
            places = []
    return [
        {
            "start": start + position,
            "end": start + position + length,
            "text": decided.text[position : position + length][:200],
            "why": why,
            "instead": instead,
        }
        for position, length, why, instead in places
    ]


def _pieces(sql: str) -> list[Piece]:
    return list(split(sql))


async def explain(request: ConsoleRequest) -> Response:
    """Return SQLite's query plan for a statement, in the open transaction if there is one."""
    console, given = request.console, request.body
    if len(given.sql) > CHARACTERS_MAX:
        raise Problem(413, "too_large", "the text is too long to be explained")
    pieces = await console.run_if_long(given.sql, _pieces)
    if len(pieces) != 1:
        raise bad_request("only one statement can be explained at a time")
    piece, prefix = pieces[0], "EXPLAIN QUERY PLAN "
    values = parameters(given.parameters)
    if not values:  # A plan needs none.
        values = [None] * len(await console.run_if_long(piece.text, numbered_parameters))
    try:
        async with _reading(request, given.transaction) as connection:
            cursor = await read_recent(connection, prefix + piece.text, values, PLAN_SECONDS)
            rows = await cursor.fetchmany(PLAN_ROWS_MAX)
    except Error as error:
        if error.position >= 0:
            error.position -= len(prefix)
        problem = problem_in(piece, error)
        mode = Mode(console.host.settings.mode)
        decided = await console.run_if_long(piece.text, lambda text: statement_info(text, mode))
        if problem.status == 400 and isinstance(decided.verdict, Rejected):
            # The node's message has a position in the text with the prefix.
            problem.args = (refusal_message(piece.text, decided.verdict),)
        raise problem from error
    return JsonResponse(
        {"nodes": [{"id": row[0], "parent": row[1], "detail": row[3]} for row in rows]}
    )


@asynccontextmanager
async def _reading(
    request: ConsoleRequest, transaction: str | None
) -> AsyncGenerator[AsyncConnection, None]:
    """Lend the connection of an open transaction, or a new one."""
    if transaction is None:
        connection = request.session.connection()
        try:
            yield connection
        finally:
            await connection.close()
        return
    found = request.session.transaction(transaction)
    found.busy += 1
    try:
        yield found.connection
    finally:
        found.busy -= 1
        found.touched = monotonic()


async def read_recent(
    connection: AsyncConnection, sql: str, values: Any, seconds: float
) -> AsyncCursor:
    """Read what this session has last seen, or the node's own state if there is no leader."""
    try:
        return await connection.execute(sql, values, consistency="session", timeout=seconds)
    except (TimedOut, Unavailable):
        if connection.in_transaction:
            raise
        return await connection.execute(sql, values, consistency="stale", timeout=seconds)


# Transactions that a page begins, and ends some time later.


async def begin(request: ConsoleRequest) -> Response:
    """Begin a transaction; the cluster learns of it with its first statement."""
    connection = request.session.connection()
    try:
        await connection.execute("BEGIN")
        found = request.session.adopt(connection, monotonic())
    except BaseException:
        await connection.close()
        raise
    return JsonResponse({"transaction": found.name})


async def commit(request: ConsoleRequest) -> Response:
    """Commit a transaction. It is over then, unless a constraint keeps it open."""
    found = _named(request)
    found.connection.timeout = TIMEOUT_SECONDS  # The last statement may have had an hour.
    found.busy += 1
    try:
        await found.connection.commit()
    finally:
        found.busy -= 1
        found.touched = monotonic()
        request.session.seen(found.connection)
        if found.connection.transaction_lost or not found.connection.in_transaction:
            await request.session.close_transaction(found.name)
    return JsonResponse({"transaction": None})


async def rollback(request: ConsoleRequest) -> Response:
    found = _named(request)
    with suppress(Error):
        await found.connection.rollback()
    await request.session.close_transaction(found.name)
    return JsonResponse({"transaction": None})


def _named(request: ConsoleRequest) -> OpenTransaction:
    return request.session.transaction(str(request.http.path_params["id"]))


# Exports: a whole result as a file.

FILE_KINDS: Final = {"csv": "text/csv; charset=utf-8", "json": "application/json"}


class ExportOptions(QueryOptions, kw_only=True):
    """How to export a result; `limit` is ignored."""

    format: Literal["csv", "json"]


async def export(request: ConsoleRequest) -> Response:
    """Run one statement that returns rows, and send all of them as a file."""
    given = request.body
    given.limit = None
    query = await Query.begin(request, given)
    try:
        cursor = await while_connected(request.http.receive, _exported_cursor(query))
    except BaseException:
        await query.close()
        raise
    headers = {"content-disposition": f'attachment; filename="result.{given.format}"'}
    content = _file(query, cursor, given.format)
    return StreamedResponse(
        content, FILE_KINDS[given.format], headers, until=query.session.ended, done=query.close
    )


async def _exported_cursor(query: Query) -> AsyncCursor:
    """Run the statement before the file begins, so that its error can be reported."""
    if len(query.pieces) != 1:
        raise bad_request("only one statement can be exported at a time")
    if await query.console.run_if_long(query.pieces[0].text, _only_writes):
        raise bad_request("the statement returns no rows to export; it was not run")
    cursor = query.connection.cursor()
    try:
        await query.execute(cursor, query.pieces[0])
    except Cancelled:
        raise Problem(409, "cancelled", "it was cancelled") from None
    except Error as error:
        raise problem_in(query.pieces[0], error) from error
    if cursor.description is None:
        raise bad_request("the statement returns no rows to export")
    try:
        query.hold(cursor)
    except Problem:
        await _close(cursor)
        raise
    return cursor


def _only_writes(sql: str) -> bool:
    """Whether a statement returns no rows for a file."""
    tokens = tokenize(sql)
    returns = any(token.kind is WORD and token.key == "RETURNING" for token in tokens)
    kind = statement_info(sql).kind
    return kind in _WITHOUT_ROWS or (kind is StatementKind.WRITE and not returns)


_WITHOUT_ROWS: Final = (StatementKind.DDL, StatementKind.MAINTENANCE, StatementKind.TRANSACTION)


async def _file(query: Query, cursor: AsyncCursor, kind: str) -> AsyncGenerator[bytes, None]:
    """Yield the file. If the rows end early, so does the response, and the browser notices."""
    console = query.console
    file = results.ResultFile([column[0] for column in cursor.description or ()], kind)
    try:
        async with aclosing(query.pages(cursor)) as pages:
            yield file.head
            async for rows in pages:
                began = perf_counter()
                part = await console.run_in_thread(partial(file.write, rows))
                await console.throttle.pause(began)
                yield part
            yield file.end()
    except (Error, Cancelled, Problem) as error:
        raise ResponseAborted from error
    finally:
        await _close(cursor)
