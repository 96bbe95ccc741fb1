"""`POST /query` and `GET /watch`: SQL as plain JSON, for curl and small programs.

With an `Idempotency-Key`, a write happens once however often the request is sent, to any node: the
key names a session of the cluster, and the request is its first and only write. A retry gets the
first answer.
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

from raftsql.http.errors import HttpError, bad_request, error_of
from raftsql.http.exchange import CHUNK_CELLS, Exchange, check_count, effects, traits_of_one
from raftsql.http.messages import JsonResponse, StreamedResponse, parameters
from raftsql.net.loopback import LoopbackConnection, encode_script, execute_encoded
from raftsql_common.frames import Statement
from raftsql_driver.connection_async import AsyncConnection, AsyncCursor, AsyncWatch
from raftsql_driver.errors import AnswerLost, Error, OutcomeUnknown
from raftsql_driver.statements import Control, StatementTraits
from raftsql_driver.watch import Changes


class Query(msgspec.Struct):
    """One statement."""

    sql: str
    params: list[Any] | dict[str, Any] | None = None
    level: Literal["linearizable", "quorum", "stale"] | None = None
    """The consistency of a read; see docs/concepts/consistency.md."""


class QueryResult(msgspec.Struct, omit_defaults=True):
    """The rows that a statement has read, and its changes."""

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
    if sum(len(each.params or ()) for each in queries) > CHUNK_CELLS:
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
        traits = [await _validate(connection, each, has_key=key is not None) for each in queries]
        if isinstance(body, Query):
            cursor = await exchange.execute(connection, body.sql, body.params, body.level)
            return JsonResponse(await _result(exchange, traits[0], cursor))
        if any(each.level is not None for each in body):
            raise bad_request("level is for a single read, not for a transaction")
        exchange.may_write = True
        if key is None:
            return JsonResponse(await _transaction(exchange, connection, body, traits))
        return JsonResponse(await _script(connection, body))
    except OutcomeUnknown as error:
        if key is None or isinstance(error, AnswerLost):
            raise
        hint = "Send it again with the same key: it happens once."
        raise HttpError(500, "outcome_unknown", str(error), hint=hint) from error
    finally:
        await connection.close()
        if key is not None:
            await cluster.close()


def _convert_parameters(queries: list[Query]) -> None:
    for each in queries:
        each.params = parameters(each.params)


async def _validate(
    connection: LoopbackConnection, query: Query, *, has_key: bool
) -> StatementTraits:
    """Return the traits of a statement. Raises HttpError if it can't run in this request."""
    traits = await traits_of_one(connection, query.sql)
    if has_key and traits.control is Control.SETTING:
        raise bad_request("a PRAGMA has no effect in a request with a key")
    if traits.control not in (Control.NONE, Control.SETTING):
        raise bad_request(
            "a transaction does not outlive its request: send its statements as a list, or use "
            "/v3/pipeline"
        )
    return traits


async def _transaction(
    exchange: Exchange,
    connection: AsyncConnection,
    queries: list[Query],
    traits: list[StatementTraits],
) -> QueryResults:
    """Run the statements as one transaction, again after a failover: then nothing has happened."""

    async def work(connection: AsyncConnection) -> list[QueryResult]:
        async with connection.pipeline():
            cursors = [await connection.execute(each.sql, each.params) for each in queries]
        return [await _result(exchange, *one) for one in zip(traits, cursors, strict=True)]

    return QueryResults(await connection.run_transaction(work))


async def _script(connection: AsyncConnection, queries: list[Query]) -> QueryResult:
    """Run the statements as one write. It has one answer."""
    script = encode_script([Statement(each.sql, each.params) for each in queries])
    await execute_encoded(connection, script)
    return QueryResult(changes=connection.total_changes)


async def _result(exchange: Exchange, traits: StatementTraits, cursor: AsyncCursor) -> QueryResult:
    rows = await exchange.rows(cursor, rows_json)
    columns = cursor._columns
    changes, rowid = effects(traits, cursor)
    return QueryResult(
        None if columns is None else [column.name for column in columns],
        None if columns is None else rows,
        None if changes < 0 else changes,
        rowid,
    )


def rows_json(rows: list[Any]) -> bytes:
    """Return rows as JSON. Integers keep all their digits."""
    if bytes in set(map(type, chain.from_iterable(rows))):
        rows = [[_value_json(value) for value in row] for row in rows]
    return msgspec.json.encode(rows)


def _value_json(value: Any) -> Any:
    return {"blob": base64.b64encode(value).decode()} if type(value) is bytes else value


# `GET /watch?table=person`: changes as server-sent events, whose ids are positions.
#
# A browser's EventSource connects again by itself, to any node behind the address, and goes on
# after the last id that it has seen.

PARAMETERS: Final = ("table", "column", "since")

QUIET_SECONDS: Final = 15.0
"""After so long a comment is sent, so that proxies keep the connection open."""


async def watch(exchange: Exchange, _: None) -> ASGIApp:
    """Send the changes of tables from now on, or after `since` or the last event's id."""
    given = parse_qs(exchange.scope["query_string"].decode("latin-1"), keep_blank_values=True)
    if unknown := given.keys() - set(PARAMETERS):
        raise bad_request(f"{min(unknown)}: expected {', '.join(PARAMETERS)}")
    last = exchange.headers.get(b"last-event-id", b"").decode("latin-1")
    since = last or given.get("since", [None])[0]
    connection = exchange.api.clusters[exchange.caller].connection()
    changes = connection.watch(*given.get("table", ()), since=since, columns=given.get("column"))
    if since is None:  # An error about the tables then has a status of its own.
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
            await asyncio.wait({waiting}, timeout=QUIET_SECONDS)
            if not waiting.done():
                yield b":\n\n"
                continue
            changes, waiting = waiting.result(), None
            data = b"data: %s\n" % changes.json() if changes else b""
            yield b"id: %s\n%s\n" % (changes.position.encode(), data)
    except Error as error:
        yield b"event: problem\ndata: %s\n\n" % msgspec.json.encode(error_of(error))
    finally:
        if waiting is not None:
            waiting.cancel()
