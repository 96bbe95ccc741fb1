"""Hrana, the HTTP protocol of libSQL and Turso: `/v2/pipeline`, `/v3/pipeline` and `/v3/cursor`.

A client's requests run in order on one connection, which Hrana calls a *stream*. If a stream has
state (a transaction, stored SQL or settings), the node keeps it open and returns a single-use token
called a *baton*. The client sends the baton with its next request to continue the stream. A request
is validated as a whole before any part of it runs.
"""

from __future__ import annotations

import asyncio
import base64
import secrets
from collections import deque
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from time import monotonic
from typing import TYPE_CHECKING, Annotated, Any, Final, assert_never

import msgspec
from starlette.types import ASGIApp

from raftsql.api.http.exchange import Exchange, check_count, effects, single_statement_traits
from raftsql.api.web.errors import HttpError, bad_request, busy, error_body
from raftsql.api.web.messages import JsonResponse, StreamedResponse, decode_blob, json_line
from raftsql.auth.authenticator import Caller
from raftsql.session.loopback import LoopbackConnection, release
from raftsql_common.frames import Column
from raftsql_common.tokens import OPERATOR, WORD, tokenize
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncCursor
from raftsql_driver.errors import Error
from raftsql_driver.sql import statements
from raftsql_driver.sql.conversion import MAX_INTEGER, MIN_INTEGER
from raftsql_driver.sql.statements import StatementTraits, numbered_parameters

if TYPE_CHECKING:
    from raftsql.api.http.api import Api

MAX_STREAMS: Final = 1_000
"""Maximum number of streams that a node keeps open between requests."""
MAX_STREAMS_PER_USER: Final = 500
"""Maximum number of open streams per user, so that one user cannot use up the node's streams."""
TRANSACTION_IDLE_SECONDS: Final = 60.0
"""The idle timeout of a stream with state, such as an open transaction. The leader aborts a
transaction sooner if the transaction holds the write lock and other writers are waiting."""
IDLE_SECONDS: Final = 10.0
"""The idle timeout of a stream without state."""
STATELESS: Final = "stateless"
"""The baton of a stream without state. The node keeps no connection for such a stream, and every
node accepts this baton. The baton is needed because the Go client treats a response without a baton
as a broken connection."""
MAX_CONDITION_DEPTH: Final = 32
MAX_STORED_STATEMENTS: Final = 1_000
MAX_STORED_SQL_BYTES: Final = 512 << 10
"""Maximum total length of the SQL that one stream may store."""
MAX_STREAMED_RESULTS: Final = 16
"""Maximum number of large results that are streamed concurrently. Each result uses one of the 64
cursors that a node allows for all of its clients."""

# Request messages. Unknown fields are ignored.


class Null(msgspec.Struct, tag="null"):
    def plain(self) -> None:
        return None


class Integer(msgspec.Struct, tag="integer"):
    value: Annotated[str, msgspec.Meta(pattern=r"^-?[0-9]{1,19}$")]
    """The integer as a decimal string, because JavaScript numbers cannot hold 64 bits."""

    def plain(self) -> int:
        number = int(self.value)
        if not MIN_INTEGER <= number <= MAX_INTEGER:
            raise bad_request(f"integer out of the 64-bit range: {number}")
        return number


class Float(msgspec.Struct, tag="float"):
    value: float

    def plain(self) -> float:
        return self.value


class TextValue(msgspec.Struct, tag="text"):
    value: str

    def plain(self) -> str:
        return self.value


class Blob(msgspec.Struct, tag="blob"):
    base64: str

    def plain(self) -> bytes:
        return decode_blob(self.base64 + "=" * (-len(self.base64) % 4))


Value = Null | Integer | Float | TextValue | Blob


class NamedValue(msgspec.Struct):
    name: str
    value: Value


class Stmt(msgspec.Struct):
    sql: str | None = None
    sql_id: int | None = None
    args: list[Value] | None = None
    named_args: list[NamedValue] | None = None
    want_rows: bool | None = None

    def check(self) -> None:
        """Raise HttpError if the statement is malformed."""
        _check_sql(self)
        if self.args and self.named_args:
            raise bad_request("a statement cannot have both args and named_args")
        for arg in (*(self.args or ()), *(item.value for item in self.named_args or ())):
            if type(arg) in (Integer, Blob):
                arg.plain()

    def parameters(self, sql: str) -> list[Any]:
        """Return the values in the order of SQLite's parameter numbers."""
        if not self.named_args:
            return [arg.plain() for arg in self.args or ()]
        values = {_bare(item.name): item.value.plain() for item in self.named_args}
        names = numbered_parameters(sql)
        for name in names:
            if _bare(name) not in values:
                label = f"parameter {name}" if name else "an unnamed parameter"
                raise HttpError(400, "sql_input_error", f"missing value for {label}")
        return [values[_bare(name)] for name in names]


class Ok(msgspec.Struct, tag="ok"):
    step: int


class Failed(msgspec.Struct, tag="error"):
    step: int


class Not(msgspec.Struct, tag="not"):
    cond: Condition


class And(msgspec.Struct, tag="and"):
    conds: list[Condition]


class Or(msgspec.Struct, tag="or"):
    conds: list[Condition]


class IsAutocommit(msgspec.Struct, tag="is_autocommit"):
    """The condition that no transaction is open."""


Condition = Ok | Failed | Not | And | Or | IsAutocommit


class Step(msgspec.Struct):
    stmt: Stmt
    condition: Condition | None = None


class Steps(msgspec.Struct):
    """A batch of statements, each of which may be conditional on the outcome of earlier ones."""

    steps: list[Step]

    def check(self) -> None:
        for number, step in enumerate(self.steps):
            step.stmt.check()
            _check_condition(step.condition, number, MAX_CONDITION_DEPTH)


class Execute(msgspec.Struct, tag="execute"):
    stmt: Stmt


class Batch(msgspec.Struct, tag="batch"):
    batch: Steps


class Script(msgspec.Struct, tag="sequence"):
    sql: str | None = None
    sql_id: int | None = None


class Describe(msgspec.Struct, tag="describe"):
    sql: str | None = None
    sql_id: int | None = None


class StoreSql(msgspec.Struct, tag="store_sql"):
    sql_id: int
    sql: str


class CloseSql(msgspec.Struct, tag="close_sql"):
    sql_id: int


class GetAutocommit(msgspec.Struct, tag="get_autocommit"):
    """A request to report whether the stream is outside of a transaction."""


class Close(msgspec.Struct, tag="close"):
    """A request to close the stream."""


Request = Execute | Batch | Script | Describe | StoreSql | CloseSql | GetAutocommit | Close


class PipelineBody(msgspec.Struct):
    requests: list[Request]
    baton: str | None = None

    def check(self) -> None:
        """Raise HttpError if any request in the pipeline is malformed."""
        count = len(self.requests)
        for number, request in enumerate(self.requests, 1):
            match request:
                case Execute():
                    request.stmt.check()
                case Batch():
                    count += len(request.batch.steps)
                    request.batch.check()
                case Script() | Describe():
                    _check_sql(request)
                    count += (request.sql or "").count(";")
                case StoreSql():
                    count += request.sql.count(";")
                case Close() if number < len(self.requests):
                    raise bad_request("close must be the last request of a pipeline")
        check_count(count)


class CursorBody(msgspec.Struct):
    batch: Steps
    baton: str | None = None

    def check(self) -> None:
        self.batch.check()
        check_count(len(self.batch.steps))


def _check_sql(source: Stmt | Script | Describe) -> None:
    if (source.sql is None) == (source.sql_id is None):
        raise bad_request("a statement must have exactly one of the fields sql and sql_id")


def _check_condition(condition: Condition | None, step: int, depth: int) -> None:
    if not depth:
        raise bad_request("a condition is nested too deeply")
    match condition:
        case Ok() | Failed():
            if not 0 <= condition.step < step:
                raise bad_request("a condition must refer to an earlier step")
        case Not():
            _check_condition(condition.cond, step, depth - 1)
        case And() | Or():
            for item in condition.conds:
                _check_condition(item, step, depth - 1)
        case IsAutocommit() | None:
            pass
        case _:
            assert_never(condition)


def _bare(name: str) -> str:
    """Return a parameter's name without its prefix."""
    return name[1:] if name[:1] in (":", "@", "$") else name


# Streams.


class Stream:
    """A Hrana stream: one client's connection and its stored SQL."""

    def __init__(self, connection: LoopbackConnection, caller: Caller | None) -> None:
        self.connection = connection
        self.caller = caller
        self.texts: dict[int, str] = {}
        self.last_used = monotonic()
        self.is_busy = False
        """Whether a cursor response is still being sent on this stream."""

    @property
    def has_state(self) -> bool:
        """Whether the stream has state that would be lost if its connection were closed."""
        connection = self.connection
        has_settings = embedded.has_custom_settings(connection)
        return connection.in_transaction or bool(self.texts) or has_settings

    def text(self, source: Stmt | Script | Describe) -> str:
        """Return the SQL of a request, looking it up if the request refers to stored SQL."""
        if source.sql is not None:
            return source.sql
        assert source.sql_id is not None, "validation requires either sql or sql_id"
        if source.sql_id not in self.texts:
            raise HttpError(400, "sql_not_found", f"unknown sql_id: {source.sql_id}")
        return self.texts[source.sql_id]

    def store(self, request: StoreSql) -> None:
        others = sum(len(text) for number, text in self.texts.items() if number != request.sql_id)
        if (
            others + len(request.sql) > MAX_STORED_SQL_BYTES
            or len(self.texts) >= MAX_STORED_STATEMENTS
        ):
            raise HttpError(
                400, "sql_store_full", "too much SQL is stored; free some with close_sql"
            )
        self.texts[request.sql_id] = request.sql

    async def start(
        self, exchange: Exchange, statement: Stmt
    ) -> tuple[StatementTraits, AsyncCursor]:
        """Execute a statement, and return its traits and a cursor for its rows."""
        sql = self.text(statement)
        traits = await single_statement_traits(self.connection, sql)
        values = await self.connection.scan(sql, statement.parameters)
        return traits, await exchange.execute(self.connection, sql, values)

    def evaluate(self, condition: Condition | None, succeeded: Sequence[bool]) -> bool:
        """Evaluate the condition of a batch step.

        `succeeded` records whether each earlier step succeeded.
        """
        match condition:
            case None:
                return True
            case Ok():
                return succeeded[condition.step]
            case Failed():
                return not succeeded[condition.step]
            case Not():
                return not self.evaluate(condition.cond, succeeded)
            case And():
                return all(self.evaluate(item, succeeded) for item in condition.conds)
            case Or():
                return any(self.evaluate(item, succeeded) for item in condition.conds)
            case IsAutocommit():
                return not self.connection.in_transaction
            case _:
                assert_never(condition)


def baton_counters(baton: str) -> tuple[int, int, int]:
    """Return the last rowid, changes and total changes that a stateless baton carries."""
    counters = baton.split(".")[1:]
    if not counters:
        return 0, 0, 0
    try:
        rowid, changes, total = map(int, counters)
        if max(abs(rowid), changes, total) >= 1 << 63 or min(changes, total) < 0:
            raise ValueError
    except ValueError:
        raise bad_request("invalid baton") from None
    return rowid, changes, total


def stateless_baton(rowid: int, changes: int, total: int) -> str:
    """Return the baton of a stream without state, which encodes the connection's counters."""
    return f"{STATELESS}.{rowid}.{changes}.{total}" if total else STATELESS


class Streams:
    """The streams that are open between requests, keyed by baton."""

    def __init__(self, api: Api) -> None:
        self._api = api
        self._waiting: dict[str, Stream] = {}
        self._expired: deque[str] = deque(maxlen=MAX_STREAMS)
        """The batons of recently expired streams, whose transactions were rolled back."""

    def __len__(self) -> int:
        return len(self._waiting)

    def take(self, baton: str | None, caller: Caller | None) -> Stream:
        """Consume a baton and return its stream.

        If `baton` is None or stateless, open a new stream.
        """
        if baton is None or baton.startswith(STATELESS):
            if len(self._waiting) >= MAX_STREAMS or (
                sum(stream.caller == caller for stream in self._waiting.values())
                >= MAX_STREAMS_PER_USER
            ):
                raise busy("too many streams are open; close some of them")
            counters = baton_counters(baton or STATELESS)
            connection = self._api.clusters[caller].connection()
            embedded.restore_counters(connection, counters)
            return Stream(connection, caller)
        stream = self._waiting.get(baton)
        if baton in self._expired:
            message = "the stream has expired, and its transaction was rolled back"
            raise HttpError(404, "stream_expired", message)
        if stream is None or stream.caller != caller:
            raise HttpError(404, "stream_not_found", self._unknown_baton_message(baton))
        if stream.is_busy:
            raise HttpError(409, "stream_busy", "the stream's cursor has not been fully read yet")
        del self._waiting[baton]
        return stream

    def _unknown_baton_message(self, baton: str) -> str:
        node, dot, _ = baton.partition(".")
        if dot and node.isdecimal() and node != str(self._api.node_id):
            return (
                f"the stream is on node {node[:10]}, but this is node {self._api.node_id}; send "
                "all requests of a transaction to the same node"
            )
        return (
            "the stream was closed, or this baton was already used. If an earlier request with this"
            " baton contained a COMMIT, the transaction may have been committed"
        )

    def keep(self, stream: Stream) -> str:
        """Keep a stream for its client's next request, and return its new baton."""
        baton = f"{self._api.node_id}.{secrets.token_urlsafe(24)}"
        stream.last_used = monotonic()
        self._waiting[baton] = stream
        return baton

    async def drop(self, baton: str) -> None:
        stream = self._waiting.pop(baton, None)
        if stream is not None:
            await stream.connection.close()

    async def sweep(self) -> None:
        for baton, stream in list(self._waiting.items()):
            idle = TRANSACTION_IDLE_SECONDS if stream.has_state else IDLE_SECONDS
            if not stream.is_busy and monotonic() - stream.last_used > idle:
                self._expired.append(baton)
                await self.drop(baton)

    async def close(self) -> None:
        await asyncio.gather(*(self.drop(baton) for baton in list(self._waiting)))


# Pipelines.


class PipelineResponse(msgspec.Struct):
    """The response to a pipeline, with one Hrana result for each request."""

    baton: str | None
    base_url: str | None
    results: list[dict[str, Any]]


async def pipeline(exchange: Exchange, body: PipelineBody) -> ASGIApp:
    """Run the requests of a pipeline in order. Each request succeeds or fails independently."""
    body.check()
    streams = exchange.api.streams
    stream = streams.take(body.baton, exchange.caller)
    try:
        results = await _run(exchange, stream, body.requests)
    except BaseException:
        await stream.connection.close()
        raise
    is_closed = bool(body.requests) and type(body.requests[-1]) is Close
    connection, baton = stream.connection, None
    if stream.has_state and not is_closed:
        baton = streams.keep(stream)
    else:
        if not is_closed:
            baton = stateless_baton(*embedded.counters(connection))
        await connection.close()
    return JsonResponse(PipelineResponse(baton, None, results))


async def _run(exchange: Exchange, stream: Stream, requests: list[Request]) -> list[Any]:
    results = []
    for request in requests:
        kind = request.__struct_config__.tag
        try:
            response = {"type": kind} | await _handle(exchange, stream, request)
            result: dict[str, Any] = {"type": "ok", "response": response}
        except (Error, HttpError) as error:
            result = {"type": "error", "error": error_body(error)}
        results.append(result)
    return results


async def _handle(exchange: Exchange, stream: Stream, request: Request) -> dict[str, Any]:
    match request:
        case Execute():
            return {"result": await _execute(exchange, stream, request.stmt)}
        case Batch():
            return {"result": await _batch(exchange, stream, request.batch.steps)}
        case Script():
            exchange.may_write = True
            # Splitting a long script takes seconds.
            for sql in await asyncio.to_thread(statements.split, stream.text(request)):
                await release(await stream.connection.execute(sql))
        case Describe():
            return {"result": await _describe(stream, stream.text(request))}
        case StoreSql():
            stream.store(request)
        case CloseSql():
            stream.texts.pop(request.sql_id, None)
        case GetAutocommit():
            return {"is_autocommit": not stream.connection.in_transaction}
        case Close():
            pass
        case _:
            assert_never(request)
    return {}


async def _execute(exchange: Exchange, stream: Stream, statement: Stmt) -> dict[str, Any]:
    traits, cursor = await stream.start(exchange, statement)
    try:
        rows = msgspec.Raw(b"[]")
        if statement.want_rows is not False:
            rows = await exchange.rows(cursor, rows_json)
    finally:
        await release(cursor)
    return _result(embedded.result_columns(cursor), rows, *effects(traits, cursor))


async def _batch(exchange: Exchange, stream: Stream, steps: list[Step]) -> dict[str, Any]:
    results: list[Any] = []
    failures: list[Any] = []
    succeeded: list[bool] = []
    for step in steps:
        result = failure = None
        if stream.evaluate(step.condition, succeeded):
            try:
                result = await _execute(exchange, stream, step.stmt)
            except (Error, HttpError) as error:
                failure = error_body(error)
        results.append(result)
        failures.append(failure)
        succeeded.append(result is not None)
    return {"step_results": results, "step_errors": failures}


def value_json(value: Any) -> dict[str, Any]:
    """Convert a value to its Hrana representation. An infinite float is encoded as null."""
    kind = type(value)
    if kind is int:
        return {"type": "integer", "value": str(value)}
    if kind is str:
        return {"type": "text", "value": value}
    if kind is float:
        return {"type": "float", "value": value}
    if kind is bytes:
        return {"type": "blob", "base64": base64.b64encode(value).decode().rstrip("=")}
    return {"type": "null"}


def rows_json(rows: list[Any]) -> bytes:
    return msgspec.json.encode([[value_json(value) for value in row] for row in rows])


def _columns(columns: list[Column] | None) -> list[dict[str, Any]]:
    return [{"name": column.name, "decltype": column.declared} for column in columns or ()]


def _result(
    columns: list[Column] | None, rows: Any, changes: int, rowid: int | None
) -> dict[str, Any]:
    return {"cols": _columns(columns), "rows": rows} | _effects(changes, rowid)


def _effects(changes: int, rowid: int | None) -> dict[str, Any]:
    return {
        "affected_row_count": max(0, changes),
        "last_insert_rowid": str(rowid) if rowid else None,
    }


async def _describe(stream: Stream, sql: str) -> dict[str, Any]:
    """Return the parameters and result columns of a statement without executing it."""
    scan = stream.connection.scan
    traits = await single_statement_traits(stream.connection, sql)
    names = await scan(sql, numbered_parameters)
    columns: list[dict[str, Any]] = []
    if traits.is_plain:
        nulls = [None] * len(names)
        body = (await scan(sql, statements.split))[0].rstrip(";")
        query = sql
        if traits.reads and traits.keyword not in ("PRAGMA", "EXPLAIN"):
            query = f"SELECT * FROM (\n{body}\n) LIMIT 0"
        elif not traits.reads:
            await release(await stream.connection.execute(f"EXPLAIN QUERY PLAN {body}", nulls))
            query, nulls = await scan(body, _returning_query), []
        if query:
            cursor = await stream.connection.execute(query, nulls)
            columns = _columns(embedded.result_columns(cursor))
            await release(cursor)
    return {
        "params": [{"name": _bare(name) or None} for name in names],
        "cols": columns,
        "is_explain": traits.keyword == "EXPLAIN",
        "is_readonly": traits.reads,
    }


def _returning_query(sql: str) -> str:
    """Return a query with the same columns as a write's RETURNING clause, or "" if it has none."""
    tokens = tokenize(sql)
    depth, table, returning = 0, "", 0
    for position, token in enumerate(tokens):
        if token.kind is OPERATOR:
            depth += (token.key == "(") - (token.key == ")")
        elif token.kind is WORD and not depth:
            if token.key == "RETURNING":
                returning = token.end
            elif token.key in ("INTO", "FROM", "UPDATE") and not table:
                name = tokens[position + 1 : position + 6]
                if token.key == "UPDATE" and name and name[0].key == "OR":
                    name = name[2:]
                is_qualified = len(name) > 2 and name[1].key == "."
                if name:
                    table = sql[name[0].start : name[2 if is_qualified else 0].end]
    return f"SELECT {sql[returning:]}\nFROM {table} LIMIT 0" if returning and table else ""


# Cursors.


async def cursor(exchange: Exchange, body: CursorBody) -> ASGIApp:
    """Run a batch, and stream its rows as they are read."""
    body.check()
    api = exchange.api
    stream = api.streams.take(body.baton, exchange.caller)
    stream.is_busy = True
    baton = api.streams.keep(stream)  # Hrana sends the baton before any statement runs.

    async def drop_unfinished() -> None:
        if stream.is_busy:  # The client disconnected before the end.
            await api.streams.drop(baton)

    lines = _lines(exchange, stream, body.batch.steps, baton)
    return StreamedResponse(lines, "application/x-ndjson", until=api.ended, done=drop_unfinished)


async def _lines(
    exchange: Exchange, stream: Stream, steps: list[Step], baton: str
) -> AsyncGenerator[bytes, None]:
    yield json_line({"baton": baton, "base_url": None})
    succeeded: list[bool] = []
    for number, step in enumerate(steps):
        has_succeeded = False
        if stream.evaluate(step.condition, succeeded):
            try:
                async with aclosing(_step(exchange, stream, step.stmt, number)) as lines:
                    async for line in lines:
                        yield line
                has_succeeded = True
            except (Error, HttpError) as error:
                failure = error_body(error)
                yield json_line({"type": "step_error", "step": number, "error": failure})
        succeeded.append(has_succeeded)
    stream.last_used, stream.is_busy = monotonic(), False
    yield json_line({"type": "replication_index", "replication_index": None})


async def _step(
    exchange: Exchange, stream: Stream, statement: Stmt, number: int
) -> AsyncGenerator[bytes, None]:
    traits, rows = await stream.start(exchange, statement)
    api, holds = exchange.api, embedded.has_more_pages(rows)
    if holds and api.held_results >= MAX_STREAMED_RESULTS:
        await release(rows)
        raise busy("too many large results are being streamed; try again later")
    api.held_results += holds
    try:
        yield json_line(
            {"type": "step_begin", "step": number, "cols": _columns(embedded.result_columns(rows))}
        )
        if statement.want_rows is not False:
            while lines := await exchange.part(rows, _row_lines):
                yield lines
    finally:
        api.held_results -= holds
        await release(rows)
    yield json_line({"type": "step_end"} | _effects(*effects(traits, rows)))


def _row_lines(rows: list[Any]) -> bytes:
    return b"".join(json_line({"type": "row", "row": [value_json(v) for v in row]}) for row in rows)
