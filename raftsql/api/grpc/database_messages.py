"""Converts between the messages of database.proto and a session's statements, rows and errors."""

from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message
from grpc import StatusCode

from raftsql.auth.authenticator import CallRejected
from raftsql.session.sql import statements
from raftsql.session.sql.errors import Category, category_of
from raftsql.session.sql.limits import MAX_REQUEST_BYTES, check_statement_count
from raftsql.session.sql.results import Rows, Summary
from raftsql.sql.request_checks import MAX_PARAMETERS
from raftsql_common.stored_types import Parameters, Statement
from raftsql_driver import errors
from raftsql_driver.embedded import Prepared
from raftsql_proto import database_pb2 as wire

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


def decode_execute(data: bytes) -> tuple[Prepared, str]:
    """Decode and validate an Execute request.

    Return the encoded SQL and the idempotency key. For a read, the returned key is empty.
    """
    request = wire.ExecuteRequest()
    parse(data, request)
    encoded = _encode_batch(request) if request.statements else encode_single(request)
    return encoded, "" if encoded.traits.reads else request.idempotency_key


def _encode_batch(request: wire.ExecuteRequest) -> Prepared:
    if request.sql or request.parameters or request.named_parameters:
        raise InvalidRequest("set either sql and its parameters or statements, not both")
    check_statement_count(len(request.statements))
    batch = [Statement(item.sql, _parameters(item)) for item in request.statements]
    return statements.prepare_script(batch)


def encode_single(message: _HasStatement) -> Prepared:
    """Validate and encode one statement with its parameters."""
    statement = statements.prepare(message.sql, _parameters(message))
    statements.check_stateless(statement.traits)
    return statement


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


# Results. Concatenating encoded messages merges them, so a response is sent as a head and chunks.

Response = wire.ExecuteResponse | wire.QueryResponse

_FIELD_BY_TYPE: Final = {int: "integer", float: "real", str: "text", bytes: "blob"}


def encode_head(response: Response, summary: Summary) -> bytes:
    """Add a result's columns to a response without rows, and encode the response."""
    for column in summary.columns or ():
        response.columns.add(name=column.name, declared_type=column.declared)
    return response.SerializeToString()


def encode_rows(kind: type[Response], rows: Rows) -> bytes:
    response = kind()
    for row in rows:
        values = response.rows.add().values
        for value in row:
            if value is None:
                values.add().null = True
            else:
                setattr(values.add(), _FIELD_BY_TYPE[type(value)], value)
    return response.SerializeToString()


# Errors.


class CallStatus(NamedTuple):
    """The status of a failed call, in the form of the arguments to `ServicerContext.abort`."""

    code: StatusCode
    details: str
    trailers: tuple[tuple[str, str], ...]


STATUS_CODES: Final = {
    Category.RESULT_LOST: StatusCode.DATA_LOSS,
    Category.OUTCOME_UNKNOWN: StatusCode.UNKNOWN,
    Category.BAD_REQUEST: StatusCode.INVALID_ARGUMENT,
    Category.NO_STATEMENT: StatusCode.INVALID_ARGUMENT,
    Category.SEVERAL_STATEMENTS: StatusCode.INVALID_ARGUMENT,
    Category.INVALID_SQL: StatusCode.INVALID_ARGUMENT,
    Category.UNSUPPORTED: StatusCode.INVALID_ARGUMENT,
    Category.DUPLICATE: StatusCode.ALREADY_EXISTS,
    Category.CONSTRAINT: StatusCode.FAILED_PRECONDITION,
    Category.UNAUTHENTICATED: StatusCode.UNAUTHENTICATED,
    Category.PERMISSION_DENIED: StatusCode.PERMISSION_DENIED,
    Category.CONFLICT: StatusCode.ABORTED,
    Category.TRANSACTION_LOST: StatusCode.ABORTED,
    Category.SESSION_EXPIRED: StatusCode.ABORTED,
    Category.SESSION_NOT_FOUND: StatusCode.NOT_FOUND,
    Category.CHANGES_LOST: StatusCode.ABORTED,
    Category.OVER_QUOTA: StatusCode.RESOURCE_EXHAUSTED,
    Category.RESULT_TOO_LARGE: StatusCode.RESOURCE_EXHAUSTED,
    Category.EXHAUSTED: StatusCode.RESOURCE_EXHAUSTED,
    Category.TIMEOUT: StatusCode.DEADLINE_EXCEEDED,
    Category.CANCELED: StatusCode.CANCELLED,
    Category.TOO_STALE: StatusCode.UNAVAILABLE,
    Category.UNAVAILABLE: StatusCode.UNAVAILABLE,
    Category.ABORTED: StatusCode.ABORTED,
    Category.INTERNAL: StatusCode.INTERNAL,
}


def status_of(error: errors.Error | CallRejected) -> CallStatus:
    """Return the status for an error of the driver, or for a request that was never sent."""
    trailers = [("raftsql-outcome", _outcome_of(error))]
    if isinstance(error, CallRejected):
        code = error.status
    else:
        code = STATUS_CODES[category_of(error)]
        if (sqlite_code := getattr(error, "sqlite_errorcode", None)) is not None:
            trailers.append(("sqlite-error-code", str(sqlite_code)))
            trailers.append(("sqlite-error-name", error.sqlite_errorname))
    details = str(error).encode(errors="replace")[:MAX_DETAILS_BYTES].decode(errors="ignore")
    return CallStatus(code, details, tuple(trailers))


def _outcome_of(error: Exception) -> str:
    if isinstance(error, errors.ResultLost):
        return "applied"
    return "unknown" if isinstance(error, errors.OutcomeUnknown) else "not-applied"
