"""`POST /query` and `GET /watch`: SQL as plain JSON, for curl and small applications.

With an `Idempotency-Key` header, a write is applied exactly once, even if the request is repeated
or sent to a different node. Each key identifies a client session whose only write is the request
carrying that key. A retry receives the original result.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncGenerator
from itertools import chain
from typing import Any, Final, Literal
from urllib.parse import parse_qs

import msgspec
from starlette.types import ASGIApp

from raftsql.api.http.exchange import (
    CHUNK_CELLS,
    Exchange,
    check_count,
    effects,
    single_statement_traits,
)
from raftsql.api.web.errors import HttpError, bad_request, error_body
from raftsql.api.web.messages import JsonResponse, StreamedResponse, parameters
from raftsql.session.loopback import LoopbackConnection, encode_script, execute_encoded
from raftsql_common.frames import Statement
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor, AsyncWatch
from raftsql_driver.connection.watch import Changes
from raftsql_driver.errors import Error, OutcomeUnknown, ResultLost
from raftsql_driver.sql.statements import Control, StatementTraits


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


async def query(exchange: Exchange, body: Query | list[Query]) -> ASGIApp:
    """Run one statement, or a list of them as one transaction."""
    queries = body if isinstance(body, list) else [body]
    check_count(len(queries))
    if sum(len(statement.params or ()) for statement in queries) > CHUNK_CELLS:
        await asyncio.to_thread(_convert_parameters, queries)
    else:
        _convert_parameters(queries)
    key = exchange.headers.get(b"idempotency-key")
    clusters, caller = exchange.api.clusters, exchange.caller
    if key is None:
        cluster = clusters[caller]
    else:
        cluster = exchange.api.keys.new_cluster(clusters, caller, key)
    connection = cluster.connection()
    try:
        traits = [
            await _validate(connection, statement, has_key=key is not None) for statement in queries
        ]
        if isinstance(body, Query):
            cursor = await exchange.execute(connection, body.sql, body.params, body.consistency)
            return JsonResponse(await _result(exchange, traits[0], cursor))
        if any(statement.consistency is not None for statement in body):
            raise bad_request(
                "consistency cannot be set in a list of statements; remove the field, or send the "
                "statement in a request of its own"
            )
        exchange.may_write = True
        if key is None:
            return JsonResponse(await _transaction(exchange, connection, body, traits))
        return JsonResponse(await _script(connection, body))
    except OutcomeUnknown as error:
        if key is None or isinstance(error, ResultLost):
            raise
        hint = "Retry with the same Idempotency-Key. The write is applied at most once."
        raise HttpError(500, "outcome_unknown", str(error), hint=hint) from error
    finally:
        await connection.close()
        if key is not None:
            await cluster.close()


def _convert_parameters(queries: list[Query]) -> None:
    for statement in queries:
        statement.params = parameters(statement.params)


async def _validate(
    connection: LoopbackConnection, query: Query, *, has_key: bool
) -> StatementTraits:
    """Classify a statement and return its traits.

    Raises HttpError if the statement is not allowed in this request.
    """
    traits = await single_statement_traits(connection, query.sql)
    if has_key and traits.control is Control.SETTING:
        raise bad_request("a PRAGMA setting cannot be used with an Idempotency-Key")
    if traits.control not in (Control.NONE, Control.SETTING):
        raise bad_request(
            "a transaction cannot span requests to /query; send its statements as a list, or use "
            "/v3/pipeline"
        )
    return traits


async def _transaction(
    exchange: Exchange,
    connection: AsyncConnection,
    queries: list[Query],
    traits: list[StatementTraits],
) -> QueryResults:
    """Run the statements as one transaction, retrying it if a failover rolls it back."""

    async def work(connection: AsyncConnection) -> list[QueryResult]:
        async with connection.pipeline():
            cursors = [
                await connection.execute(statement.sql, statement.params) for statement in queries
            ]
        return [await _result(exchange, *pair) for pair in zip(traits, cursors, strict=True)]

    return QueryResults(await connection.run_transaction(work))


async def _script(connection: AsyncConnection, queries: list[Query]) -> QueryResult:
    """Run the statements as a single atomic write, and return the total number of changes."""
    script = encode_script([Statement(statement.sql, statement.params) for statement in queries])
    await execute_encoded(connection, script)
    return QueryResult(changes=connection.total_changes)


async def _result(exchange: Exchange, traits: StatementTraits, cursor: AsyncCursor) -> QueryResult:
    rows = await exchange.rows(cursor, rows_json)
    columns = embedded.result_columns(cursor)
    changes, rowid = effects(traits, cursor)
    return QueryResult(
        None if columns is None else [column.name for column in columns],
        None if columns is None else rows,
        None if changes < 0 else changes,
        rowid,
    )


def rows_json(rows: list[Any]) -> bytes:
    """Encode rows as a JSON array. Integers keep their full 64-bit precision."""
    if bytes in set(map(type, chain.from_iterable(rows))):
        rows = [[_value_json(value) for value in row] for row in rows]
    return msgspec.json.encode(rows)


def _value_json(value: Any) -> Any:
    return {"blob": base64.b64encode(value).decode()} if type(value) is bytes else value


# `GET /watch?table=person` streams changes as server-sent events. Each event's ID is its position.
#
# A browser's EventSource reconnects automatically, possibly to another node behind a load balancer,
# and resumes after the last ID that it received.

PARAMETERS: Final = ("table", "column", "since")

KEEPALIVE_SECONDS: Final = 15.0
"""The idle time after which a comment line is sent on an event stream, so that proxies keep the
connection open."""


async def watch(exchange: Exchange, _: None) -> ASGIApp:
    """Stream changes to tables.

    The stream starts after the position in the Last-Event-ID header or the `since` parameter. If
    neither is given, the stream starts at the current position.
    """
    arguments = parse_qs(exchange.scope["query_string"].decode("latin-1"), keep_blank_values=True)
    if unknown := arguments.keys() - set(PARAMETERS):
        raise bad_request(f"unknown parameter: {min(unknown)}; expected {', '.join(PARAMETERS)}")
    last = exchange.headers.get(b"last-event-id", b"").decode("latin-1")
    since = last or arguments.get("since", [None])[0]
    connection = exchange.api.clusters[exchange.caller].connection()
    changes = connection.watch(
        *arguments.get("table", ()), since=since, columns=arguments.get("column")
    )
    if since is None:  # Start now, so that an invalid table is reported with an HTTP error status.
        try:
            await changes.begin()
        except BaseException:
            await connection.close()
            raise
    return StreamedResponse(
        _events(changes), "text/event-stream", until=exchange.api.ended, done=connection.close
    )


async def _events(watch: AsyncWatch) -> AsyncGenerator[bytes, None]:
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
