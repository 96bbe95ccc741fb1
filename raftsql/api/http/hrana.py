"""Hrana, the HTTP protocol of libSQL and Turso: `/v2/pipeline`, `/v3/pipeline` and `/v3/cursor`.

A client's requests run in order in one session, which Hrana calls a *stream*. If a stream has
state (a transaction, stored SQL or settings), the node keeps it open and returns a single-use token
called a *baton*. The client sends the baton with its next request to continue the stream. A request
is validated as a whole before any part of it runs.
"""

import base64
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Annotated, Any, Final, assert_never

import msgspec
from starlette.types import ASGIApp

from raftsql.api.common.errors import HttpError, bad_request, error_body
from raftsql.api.common.messages import JsonResponse, StreamedResponse, decode_blob, json_line
from raftsql.api.http.exchange import HttpExchange, json_array
from raftsql.session.sql.limits import check_statement_count
from raftsql.session.sql.results import Summary
from raftsql.session.sql.session import SqlSession
from raftsql.session.sql.statements import prepare
from raftsql_common.tokens import OPERATOR, WORD, tokenize
from raftsql_driver.embedded import Counters, Prepared
from raftsql_driver.errors import Error
from raftsql_driver.sql import statements
from raftsql_driver.sql.conversion import MAX_INTEGER, MIN_INTEGER
from raftsql_driver.sql.statements import numbered_parameters

STATELESS: Final = "stateless"
"""The baton of a stream without state. The node keeps no connection for such a stream, and every
node accepts this baton. The baton is needed because the Go client treats a response without a baton
as a broken connection."""
MAX_CONDITION_DEPTH: Final = 32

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
        check_statement_count(count)


class CursorBody(msgspec.Struct):
    batch: Steps
    baton: str | None = None

    def check(self) -> None:
        self.batch.check()
        check_statement_count(len(self.batch.steps))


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


def _text(session: SqlSession, source: Stmt | Script | Describe) -> str:
    """Return the SQL of a request, looking it up if the request refers to stored SQL."""
    sql = source.sql if source.sql_id is None else session.stored_sql.get(source.sql_id)
    if sql is None:
        raise HttpError(400, "sql_not_found", f"unknown sql_id: {source.sql_id}")
    return sql


async def _prepare(session: SqlSession, statement: Stmt) -> Prepared:
    sql = _text(session, statement)
    size = len(sql) + len(statement.args or statement.named_args or ())
    return await session.parser.run(size, lambda: prepare(sql, statement.parameters(sql)))


def _holds(condition: Condition | None, session: SqlSession, succeeded: Sequence[bool]) -> bool:
    """Evaluate the condition of a batch step. `succeeded` has the outcome of each earlier step."""
    match condition:
        case None:
            return True
        case Ok():
            return succeeded[condition.step]
        case Failed():
            return not succeeded[condition.step]
        case Not():
            return not _holds(condition.cond, session, succeeded)
        case And():
            return all(_holds(item, session, succeeded) for item in condition.conds)
        case Or():
            return any(_holds(item, session, succeeded) for item in condition.conds)
        case IsAutocommit():
            return not session.in_transaction
        case _:
            assert_never(condition)


def baton_counters(baton: str) -> Counters:
    """Return the last rowid, changes and total changes that a stateless baton carries."""
    counters = baton.split(".")[1:]
    if not counters:
        return Counters(0, 0, 0)
    try:
        rowid, changes, total = map(int, counters)
        if max(abs(rowid), changes, total) >= 1 << 63 or min(changes, total) < 0:
            raise ValueError
    except ValueError:
        raise bad_request("invalid baton") from None
    return Counters(rowid, changes, total)


def stateless_baton(rowid: int, changes: int, total: int) -> str:
    """Return the baton of a stream without state, which encodes the connection's counters."""
    return f"{STATELESS}.{rowid}.{changes}.{total}" if total else STATELESS


def _take_session(exchange: HttpExchange, baton: str | None) -> SqlSession:
    """Consume a baton and return its session. If `baton` is None or stateless, open a session."""
    if baton is None or baton.startswith(STATELESS):
        counters = baton_counters(baton or STATELESS)
        session = exchange.open_session()
        session.counters = counters
        return session
    node, dot, token = baton.partition(".")
    if dot and node.isdecimal() and node != str(exchange.node):
        message = (
            f"the stream is on node {node[:10]}, but this is node {exchange.node}; send all "
            "requests of a transaction to the same node"
        )
        raise HttpError(404, "stream_not_found", message)
    kept = exchange.sessions.store.take(token, exchange.caller)
    if kept is None:
        raise HttpError(409, "stream_busy", "the stream's cursor has not been fully read yet")
    kept.forget_conflict()  # Clients pool their streams.
    return exchange.use(kept)


# Pipelines.


class PipelineResponse(msgspec.Struct):
    """The response to a pipeline, with one Hrana result for each request."""

    baton: str | None
    base_url: str | None
    results: list[dict[str, Any]]


async def pipeline(exchange: HttpExchange, body: PipelineBody) -> ASGIApp:
    """Run the requests of a pipeline in order. Each request succeeds or fails independently."""
    body.check()
    session = _take_session(exchange, body.baton)
    try:
        results = await _run(exchange, session, body.requests)
    except BaseException:
        await session.close()
        raise
    is_closed = bool(body.requests) and type(body.requests[-1]) is Close
    if session.has_state and not is_closed:
        token = exchange.sessions.store.keep(session, exchange.caller)
        if exchange.ended.is_set():  # No request can follow, so don't keep the write lock.
            await exchange.sessions.store.drop(token)
        return JsonResponse(PipelineResponse(f"{exchange.node}.{token}", None, results))
    baton = None if is_closed else stateless_baton(*session.counters)
    await session.close()
    return JsonResponse(PipelineResponse(baton, None, results))


async def _run(exchange: HttpExchange, session: SqlSession, requests: list[Request]) -> list[Any]:
    results = []
    for request in requests:
        kind = request.__struct_config__.tag
        try:
            response = {"type": kind} | await _handle(exchange, session, request)
            result: dict[str, Any] = {"type": "ok", "response": response}
        except (Error, HttpError) as error:
            result = {"type": "error", "error": error_body(error)}
        results.append(result)
    return results


async def _handle(exchange: HttpExchange, session: SqlSession, request: Request) -> dict[str, Any]:
    match request:
        case Execute():
            return {"result": await _execute(exchange, session, request.stmt)}
        case Batch():
            return {"result": await _batch(exchange, session, request.batch.steps)}
        case Script():
            script = _text(session, request)
            for sql in await session.parser.run(len(script), partial(statements.split, script)):
                await session.run(sql)
        case Describe():
            return {"result": await _describe(session, _text(session, request))}
        case StoreSql():
            if not session.stored_sql.add(request.sql_id, request.sql):
                message = "too many statements are stored; free some with close_sql"
                raise HttpError(400, "sql_store_full", message)
        case CloseSql():
            session.stored_sql.discard(request.sql_id)
        case GetAutocommit():
            return {"is_autocommit": not session.in_transaction}
        case Close():
            pass
        case _:
            assert_never(request)
    return {}


async def _execute(exchange: HttpExchange, session: SqlSession, statement: Stmt) -> dict[str, Any]:
    prepared = await _prepare(session, statement)
    if statement.want_rows is False:
        async with await session.stream(prepared) as rows:
            summary = rows.summary
            chunks = list[bytes]()
    else:
        summary, chunks = await session.execute(prepared, rows_json, exchange.memory)
    return {"cols": _columns(summary), "rows": json_array(chunks)} | _effects(summary)


async def _batch(exchange: HttpExchange, session: SqlSession, steps: list[Step]) -> dict[str, Any]:
    results: list[Any] = []
    failures: list[Any] = []
    succeeded: list[bool] = []
    for step in steps:
        result = failure = None
        if _holds(step.condition, session, succeeded):
            try:
                result = await _execute(exchange, session, step.stmt)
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


def _columns(summary: Summary) -> list[dict[str, Any]]:
    return [{"name": column.name, "decltype": column.declared} for column in summary.columns or ()]


def _effects(summary: Summary) -> dict[str, Any]:
    return {
        "affected_row_count": summary.changes or 0,
        "last_insert_rowid": str(summary.rowid) if summary.rowid else None,
    }


async def _describe(session: SqlSession, sql: str) -> dict[str, Any]:
    """Return the parameters and result columns of a statement without executing it."""
    traits = (await session.prepare(sql)).traits
    names = await session.parser.run(len(sql), partial(numbered_parameters, sql))
    columns: list[dict[str, Any]] = []
    if traits.is_passthrough:
        nulls: list[Any] = [None] * len(names)
        body = (await session.parser.run(len(sql), partial(statements.split, sql)))[0].rstrip(";")
        query = sql
        if traits.reads and traits.keyword not in ("PRAGMA", "EXPLAIN"):
            query = f"SELECT * FROM (\n{body}\n) LIMIT 0"
        elif not traits.reads:
            await session.run(f"EXPLAIN QUERY PLAN {body}", nulls)
            query = await session.parser.run(len(sql), partial(_returning_query, body))
            nulls = []
        if query:
            columns = _columns(await session.run(query, nulls))
    return {
        "params": [{"name": _bare(name) or None} for name in names],
        "cols": columns,
        "is_explain": traits.keyword == "EXPLAIN",
        "is_readonly": traits.reads,
    }


def _returning_query(sql: str) -> str:
    """Return a query with the same columns as a write's RETURNING clause, or "" if it has none."""
    tokens = tokenize(sql)
    depth = 0
    table = ""
    returning = 0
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


async def cursor(exchange: HttpExchange, body: CursorBody) -> ASGIApp:
    """Run a batch, and stream its rows as they are read."""
    body.check()
    store = exchange.sessions.store
    # Hrana sends the baton before any statement runs.
    token = store.keep(_take_session(exchange, body.baton), exchange.caller)
    session = store.borrow(token, exchange.caller)
    is_finished = False

    async def lines() -> AsyncGenerator[bytes]:
        nonlocal is_finished
        yield json_line({"baton": f"{exchange.node}.{token}", "base_url": None})
        succeeded: list[bool] = []
        for number, step in enumerate(body.batch.steps):
            has_succeeded = False
            if _holds(step.condition, session, succeeded):
                try:
                    async with aclosing(_step(session, step.stmt, number)) as step_lines:
                        async for line in step_lines:
                            yield line
                    has_succeeded = True
                except (Error, HttpError) as error:
                    failure = error_body(error)
                    yield json_line({"type": "step_error", "step": number, "error": failure})
            succeeded.append(has_succeeded)
        store.give_back(token)
        is_finished = True
        yield json_line({"type": "replication_index", "replication_index": None})

    async def drop_unfinished() -> None:
        if not is_finished:
            await store.drop(token)

    ended = exchange.ended
    return StreamedResponse(lines(), "application/x-ndjson", until=ended, done=drop_unfinished)


async def _step(session: SqlSession, statement: Stmt, number: int) -> AsyncGenerator[bytes]:
    async with await session.stream(await _prepare(session, statement)) as rows:
        yield json_line({"type": "step_begin", "step": number, "cols": _columns(rows.summary)})
        while statement.want_rows is not False and (lines := await rows.next(_row_lines)):
            yield lines
    yield json_line({"type": "step_end"} | _effects(rows.summary))


def _row_lines(rows: list[Any]) -> bytes:
    return b"".join(json_line({"type": "row", "row": [value_json(v) for v in row]}) for row in rows)
