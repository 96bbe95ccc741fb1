"""`POST /query`, `POST /` and `GET /watch`: SQL as plain JSON, for curl and small applications.

With an `Idempotency-Key` header, a write to `/query` is applied exactly once, even if the request
is repeated or sent to a different node. Each key identifies a client session whose only write is
the request carrying that key. A retry receives the original result.
"""

import asyncio
import base64
from collections.abc import AsyncGenerator
from functools import partial
from itertools import chain
from typing import Any, Final, Literal
from urllib.parse import parse_qs

import msgspec
from starlette.types import ASGIApp

from raftsql.api.common.errors import HttpError, bad_request, error_body
from raftsql.api.common.messages import JsonResponse, StreamedResponse, parameters
from raftsql.api.http.exchange import HttpExchange, json_array
from raftsql.session.sql import statements
from raftsql.session.sql.limits import check_statement_count
from raftsql.session.sql.results import SqlResult
from raftsql.session.sql.session import SqlSession
from raftsql_common.stored_types import Statement
from raftsql_driver.connection.aio import AsyncWatch
from raftsql_driver.connection.watch import Changes
from raftsql_driver.embedded import Prepared
from raftsql_driver.errors import Error, OutcomeUnknown, ResultLost


class Query(msgspec.Struct):
    """One statement and its parameters."""

    sql: str
    params: list[Any] | dict[str, Any] | None = None
    consistency: Literal["linearizable", "quorum", "stale"] | None = None
    """The consistency level of a read. See docs/concepts/consistency.md."""


class QueryResult(msgspec.Struct, omit_defaults=True):
    """The result of one statement: its rows, and the number of rows that it changed."""

    columns: list[str] | None = None
    rows: list[list[Any]] | None = None
    changes: int | None = None
    last_insert_rowid: int | None = None


class QueryResults(msgspec.Struct):
    """The results of a list of statements."""

    results: list[QueryResult]


async def query(exchange: HttpExchange, body: Query | list[Query]) -> ASGIApp:
    """Run one statement, or a list of them as one transaction."""
    key = exchange.headers.get(b"idempotency-key")
    try:
        async with exchange.open_session(key) as session:
            if isinstance(body, Query):
                return JsonResponse(await _single(exchange, session, body, has_key=key is not None))
            check_statement_count(len(body))
            if any(item.consistency is not None for item in body):
                raise bad_request(
                    "consistency cannot be set in a list of statements; remove the field, or send "
                    "the statement in a request of its own"
                )
            if key is None:
                return JsonResponse(await _transaction(exchange, session, body))
            return JsonResponse(await _script(session, body))
    except OutcomeUnknown as error:
        if key is None or isinstance(error, ResultLost):
            raise
        hint = "Retry with the same Idempotency-Key. The write is applied at most once."
        raise HttpError(500, "outcome_unknown", str(error), hint=hint) from error


def _size(query: Query) -> int:
    return len(query.sql) + len(query.params or ())


def _prepare(query: Query) -> Prepared:
    statement = statements.prepare(query.sql, parameters(query.params))
    statements.check_no_transaction_control(statement.traits)
    return statement


async def _single(
    exchange: HttpExchange, session: SqlSession, query: Query, *, has_key: bool
) -> QueryResult:
    statement = await session.parser.run(_size(query), partial(_prepare, query))
    if has_key:
        statements.check_stateless(statement.traits)
    return _result(await session.execute(statement, rows_json, exchange.memory, query.consistency))


async def _transaction(
    exchange: HttpExchange, session: SqlSession, queries: list[Query]
) -> QueryResults:
    size = sum(map(_size, queries))
    prepared = await session.parser.run(size, lambda: [_prepare(item) for item in queries])
    results = await session.execute_transaction(prepared, rows_json, exchange.memory)
    return QueryResults([_result(result) for result in results])


async def _script(session: SqlSession, queries: list[Query]) -> QueryResult:
    """Run the statements as a single atomic write, and return the total number of changes."""

    def prepare() -> Prepared:
        script = [Statement(item.sql, parameters(item.params)) for item in queries]
        return statements.prepare_script(script)

    script = await session.parser.run(sum(map(_size, queries)), prepare)
    async with await session.stream(script):
        return QueryResult(changes=session.counters.total_changes)


def _result(result: SqlResult) -> QueryResult:
    columns, changes, rowid = result.summary
    if columns is None:
        return QueryResult(None, None, changes, rowid)
    names = [column.name for column in columns]
    return QueryResult(names, json_array(result.chunks), changes, rowid)


def rows_json(rows: list[Any]) -> bytes:
    """Encode rows as a JSON array. Integers keep their full 64-bit precision."""
    if bytes in set(map(type, chain.from_iterable(rows))):
        rows = [[_value_json(value) for value in row] for row in rows]
    return msgspec.json.encode(rows)


def _value_json(value: Any) -> Any:
    return {"blob": base64.b64encode(value).decode()} if type(value) is bytes else value


# `POST /` is the protocol that libSQL had before Hrana. DBeaver's JDBC driver speaks only this one.
# It is a list of queries under other field names.


class StatementWithParameters(msgspec.Struct):
    """One statement and its parameters."""

    q: str
    params: list[Any] | dict[str, Any] | None = None


class StatementsBody(msgspec.Struct):
    """The statements to run as one transaction."""

    statements: list[str | StatementWithParameters]


class StatementResult(msgspec.Struct):
    """The rows of one statement, and the number of rows that it changed."""

    columns: list[str]
    rows: list[list[Any]]
    rows_written: int


class StatementResponse(msgspec.Struct):
    """The response to one statement."""

    results: StatementResult


async def run_statements(exchange: HttpExchange, body: StatementsBody) -> ASGIApp:
    """Run one statement, or several as one transaction."""
    check_statement_count(len(body.statements))
    queries = [
        Query(item) if isinstance(item, str) else Query(item.q, item.params)
        for item in body.statements
    ]
    async with exchange.open_session() as session:
        if len(queries) == 1:
            results = [await _single(exchange, session, queries[0], has_key=False)]
        else:
            results = (await _transaction(exchange, session, queries)).results
    return JsonResponse([_statement_response(result) for result in results])


def _statement_response(result: QueryResult) -> StatementResponse:
    columns, rows = result.columns or [], result.rows or []
    return StatementResponse(StatementResult(columns, rows, result.changes or 0))


# `GET /watch?table=person` streams changes as server-sent events. Each event's ID is its position.
#
# A browser's EventSource reconnects automatically, possibly to another node behind a load balancer,
# and resumes after the last ID that it received.

PARAMETERS: Final = ("table", "column", "since")

KEEPALIVE_SECONDS: Final = 15.0
"""The idle time after which a comment line is sent on an event stream, so that proxies keep the
connection open."""


async def watch(exchange: HttpExchange, _: None) -> ASGIApp:
    """Stream changes to tables.

    The stream starts after the position in the Last-Event-ID header or the `since` parameter. If
    neither is given, the stream starts at the current position.
    """
    arguments = parse_qs(exchange.scope["query_string"].decode("latin-1"), keep_blank_values=True)
    if unknown := arguments.keys() - set(PARAMETERS):
        raise bad_request(f"unknown parameter: {min(unknown)}; expected {', '.join(PARAMETERS)}")
    last = exchange.headers.get(b"last-event-id", b"").decode("latin-1")
    since = last or arguments.get("since", [None])[0]
    session = exchange.open_session()
    try:
        tables = arguments.get("table", ())
        changes = session.watch(*tables, since=since, columns=arguments.get("column"))
        if since is None:  # Start now, so that an invalid table is reported with an error status.
            await changes.begin()
    except BaseException:
        await session.close()
        raise
    return StreamedResponse(
        _events(changes), "text/event-stream", until=exchange.ended, done=session.close
    )


async def _events(watch: AsyncWatch) -> AsyncGenerator[bytes]:
    if watch.position:
        yield b"id: %s\n\n" % watch.position.encode()
    waiting: asyncio.Task[Changes] | None = None
    try:
        while True:
            waiting = waiting or asyncio.ensure_future(anext(watch))
            await asyncio.wait({waiting}, timeout=KEEPALIVE_SECONDS)
            if not waiting.done():
                yield b":\n\n"
                continue
            changes, waiting = waiting.result(), None
            data = b"data: %s\n" % changes.json() if changes else b""
            yield b"id: %s\n%s\n" % (changes.position.encode(), data)
    except Error as error:
        yield b"event: problem\ndata: %s\n\n" % msgspec.json.encode(error_body(error))
    finally:
        if waiting is not None:
            waiting.cancel()
