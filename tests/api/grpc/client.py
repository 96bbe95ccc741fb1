"""A grpcio client of the Database service that takes and returns Python values."""

import base64
from collections.abc import Callable
from typing import Any, NamedTuple

import grpc
import pytest

from raftsql_proto import database_pb2 as wire
from raftsql_proto.database_pb2_grpc import DatabaseStub

SECONDS = 30.0
FIELDS = {int: "integer", float: "real", str: "text", bytes: "blob"}


def value(item: Any) -> wire.Value:
    return wire.Value(null=True) if item is None else wire.Value(**{FIELDS[type(item)]: item})


def rows_of(*responses: Any) -> list[tuple[Any, ...]]:
    return [
        tuple(None if cell.null else getattr(cell, cell.WhichOneof("kind")) for cell in row.values)
        for response in responses
        for row in response.rows
    ]


def basic(user: str, password: str) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


class Client:
    def __init__(self, channel: grpc.Channel, authorization: str = "") -> None:
        self.channel = channel
        self._stub = DatabaseStub(channel)
        self._metadata = [("authorization", authorization)] if authorization else []

    def execute(self, sql: str = "", *values: Any, timeout: float = SECONDS, **fields: Any) -> Any:
        request = wire.ExecuteRequest(sql=sql, parameters=map(value, values), **fields)
        return self._stub.Execute(request, timeout=timeout, metadata=self._metadata)

    def batch(self, *statements: str, **fields: Any) -> Any:
        return self.execute(statements=[wire.Statement(sql=sql) for sql in statements], **fields)

    def query(self, sql: str, *values: Any, timeout: float = SECONDS, **fields: Any) -> Any:
        request = wire.QueryRequest(sql=sql, parameters=map(value, values), **fields)
        return self._stub.Query(request, timeout=timeout, metadata=self._metadata)

    def rows(self, sql: str, *values: Any, **fields: Any) -> list[tuple[Any, ...]]:
        return rows_of(*self.query(sql, *values, **fields))


class Failure(NamedTuple):
    """The status code name and the trailers of a failed call."""

    status: str
    outcome: str | None = "not-applied"
    sqlite_code: str | None = None
    sqlite_name: str | None = None


def failure(method: Callable[..., Any], *arguments: Any, **fields: Any) -> Failure:
    """Make a call that must fail, and return its status code and trailers as a `Failure`."""
    with pytest.raises(grpc.RpcError) as caught:
        method(*arguments, **fields)
    error: Any = caught.value
    trailers = dict(error.trailing_metadata() or ())
    names = "raftsql-outcome", "sqlite-error-code", "sqlite-error-name"
    return Failure(error.code().name, *map(trailers.get, names))
