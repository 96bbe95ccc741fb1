"""Converts between the messages of database.proto and the driver's requests, rows and errors."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import apsw
from google.protobuf.message import DecodeError, Message
from grpc import StatusCode

from raftsql.auth.authenticator import CallRejected
from raftsql.session.loopback import EncodedRequest, encode_script, encode_statement
from raftsql.sql.admission import MAX_PARAMETERS
from raftsql_common.frames import Column, ErrorCode, Parameters, Statement
from raftsql_driver import embedded, errors
from raftsql_driver.sql.statements import Control, StatementTraits, statement_traits
from raftsql_proto import database_pb2 as wire

MAX_REQUEST_BYTES: Final = 8 << 20

MAX_STATEMENTS: Final = 20_000
"""Maximum number of statements in one Execute request."""

MAX_DETAILS_BYTES: Final = 2_000
"""Maximum size of an error message in a gRPC status. Longer messages are truncated. A message can
quote long SQL, and clients reject trailers that exceed 8 KiB after percent-encoding."""

_HasStatement = wire.Statement | wire.ExecuteRequest | wire.QueryRequest


class InvalidRequest(CallRejected):
    default_status = StatusCode.INVALID_ARGUMENT


# Requests.


def parse(data: bytes, request: Message) -> None:
    """Parse `data` into the empty protobuf message `request`.

    Raises CallRejected. The size of `data` is checked first, because the parsed message can take 20
    times as much memory.
    """
    if len(data) > MAX_REQUEST_BYTES:
        raise CallRejected(
            f"request too large: {len(data)} bytes (maximum {MAX_REQUEST_BYTES}); split it into "
            "several calls",
            StatusCode.RESOURCE_EXHAUSTED,
        )
    try:
        request.ParseFromString(data)
    except DecodeError as error:
        raise InvalidRequest(f"malformed request: {error}") from None


def decode_execute(data: bytes) -> tuple[EncodedRequest, str]:
    """Decode and validate an Execute request.

    Return the encoded SQL and the idempotency key. For a read, the returned key is empty.
    """
    request = wire.ExecuteRequest()
    parse(data, request)
    encoded = _encode_batch(request) if request.statements else encode_single(request)
    return encoded, "" if encoded.traits.reads else request.idempotency_key


def _encode_batch(request: wire.ExecuteRequest) -> EncodedRequest:
    if request.sql or request.parameters or request.named_parameters:
        raise InvalidRequest("set either sql and its parameters or statements, not both")
    if len(request.statements) > MAX_STATEMENTS:
        raise InvalidRequest(
            f"too many statements: {len(request.statements)} (maximum {MAX_STATEMENTS}); split "
            "them into several calls"
        )
    for statement in request.statements:
        _checked_traits(statement.sql)
    return encode_script([Statement(item.sql, _parameters(item)) for item in request.statements])


def encode_single(message: _HasStatement) -> EncodedRequest:
    """Validate and encode one statement with its parameters."""
    traits = _checked_traits(message.sql)
    return encode_statement(Statement(message.sql, _parameters(message)), traits)


def _checked_traits(sql: str) -> StatementTraits:
    try:
        traits = statement_traits(sql)
    except errors.InvalidValue:
        raise
    except errors.ProgrammingError:
        raise InvalidRequest(
            "sql contains several statements; to run them atomically, pass them to Execute in "
            "the statements field"
        ) from None
    if not traits.keyword:
        raise InvalidRequest("the 'sql' field contains no statement")
    if traits.control is Control.SETTING:
        raise InvalidRequest(
            f"PRAGMA {traits.argument} is a connection setting, and gRPC calls have no connection "
            "state"
        )
    if traits.control is not Control.NONE:
        raise InvalidRequest(
            f"{traits.keyword} is not supported, because a transaction can't span calls; pass its "
            "statements to Execute in the statements field"
        )
    return traits


def _parameters(message: _HasStatement) -> Parameters:
    positional, named = message.parameters, message.named_parameters
    if positional and named:
        raise InvalidRequest("set either parameters or named_parameters, not both")
    if (count := len(positional) + len(named)) > MAX_PARAMETERS:
        raise InvalidRequest(f"too many parameters: {count} (maximum {MAX_PARAMETERS})")
    if named:
        return {name: _python_value(value) for name, value in named.items()}
    return [_python_value(value) for value in positional]


def _python_value(value: wire.Value) -> Any:
    kind = value.WhichOneof("kind")
    return None if kind is None or kind == "null" else getattr(value, kind)


# Results.

Response = wire.ExecuteResponse | wire.QueryResponse

_FIELD_BY_TYPE: Final = {int: "integer", float: "real", str: "text", bytes: "blob"}


def add_columns(response: Response, columns: Iterable[Column]) -> None:
    for column in columns:
        response.columns.add(name=column.name, declared_type=column.declared)


def add_rows(response: Response, rows: Iterable[Sequence[Any]]) -> None:
    for row in rows:
        values = response.rows.add().values
        for value in row:
            if value is None:
                values.add().null = True
            else:
                setattr(values.add(), _FIELD_BY_TYPE[type(value)], value)


# Errors.


class Status(NamedTuple):
    """The status of a failed call, in the form of the arguments to `ServicerContext.abort`."""

    code: StatusCode
    details: str
    trailers: tuple[tuple[str, str], ...]


_STATUS_BY_ERROR_CODE: Final[dict[int | None, StatusCode]] = {
    ErrorCode.PERMISSION_DENIED: StatusCode.PERMISSION_DENIED,
    ErrorCode.TOO_MANY_SESSIONS: StatusCode.RESOURCE_EXHAUSTED,
}

_CODE_BY_SQLITE: Final[dict[int | None, StatusCode]] = {
    apsw.SQLITE_CONSTRAINT_PRIMARYKEY: StatusCode.ALREADY_EXISTS,
    apsw.SQLITE_CONSTRAINT_ROWID: StatusCode.ALREADY_EXISTS,
    apsw.SQLITE_CONSTRAINT_UNIQUE: StatusCode.ALREADY_EXISTS,
    apsw.SQLITE_FULL: StatusCode.RESOURCE_EXHAUSTED,
    apsw.SQLITE_NOMEM: StatusCode.RESOURCE_EXHAUSTED,
    apsw.SQLITE_ERROR: StatusCode.INVALID_ARGUMENT,
    apsw.SQLITE_ERROR_MISSING_COLLSEQ: StatusCode.INVALID_ARGUMENT,
}

_CODE_BY_CLASS: Final[dict[type, StatusCode]] = {
    errors.ResultLost: StatusCode.DATA_LOSS,
    errors.OutcomeUnknown: StatusCode.UNKNOWN,
    errors.AuthenticationFailed: StatusCode.UNAUTHENTICATED,
    errors.TimedOut: StatusCode.DEADLINE_EXCEEDED,
    errors.QueryCancelled: StatusCode.CANCELLED,
    errors.Unavailable: StatusCode.UNAVAILABLE,
    errors.TooStale: StatusCode.UNAVAILABLE,
    errors.OperationalError: StatusCode.ABORTED,
    errors.IntegrityError: StatusCode.FAILED_PRECONDITION,
    errors.DataError: StatusCode.INVALID_ARGUMENT,
    errors.NotSupportedError: StatusCode.INVALID_ARGUMENT,
    errors.ProgrammingError: StatusCode.INVALID_ARGUMENT,
    errors.Error: StatusCode.INTERNAL,
}
"""The status for each exception class. The most specific class applies."""


def status_of(error: errors.Error | CallRejected) -> Status:
    """Return the status for an error of the driver, or for a request that was never sent."""
    trailers = [("raftsql-outcome", _outcome_of(error))]
    if isinstance(error, CallRejected):
        code = error.status
    else:
        sqlite_code = getattr(error, "sqlite_errorcode", None)
        code = (
            _STATUS_BY_ERROR_CODE.get(embedded.error_code(error))
            or _CODE_BY_SQLITE.get(sqlite_code)
            or next(_CODE_BY_CLASS[base] for base in type(error).__mro__ if base in _CODE_BY_CLASS)
        )
        if sqlite_code is not None:
            trailers.append(("sqlite-error-code", str(sqlite_code)))
            trailers.append(("sqlite-error-name", error.sqlite_errorname))
    details = str(error).encode(errors="replace")[:MAX_DETAILS_BYTES].decode(errors="ignore")
    return Status(code, details, tuple(trailers))


def _outcome_of(error: Exception) -> str:
    if isinstance(error, errors.ResultLost):
        return "applied"
    return "unknown" if isinstance(error, errors.OutcomeUnknown) else "not-applied"
