"""Registers callbacks with APSW, so that they behave and fail as they do in sqlite3."""

import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial, wraps
from typing import Any

import apsw

from raftsql_driver import errors
from raftsql_driver.functions.callbacks import Callback, CallbackKey
from raftsql_driver.sql.conversion import MAX_INTEGER, MIN_INTEGER


def register(connection: apsw.Connection, key: CallbackKey, callback: Callback) -> None:
    """Add a callback. If the callback fails, its query raises one of the driver's errors."""
    form, function, is_deterministic = callback
    if form == "collation":
        connection.create_collation(key.name, partial(_compare, function))
    elif form == "scalar":
        connection.create_scalar_function(
            key.name, partial(_call, function), key.arguments, deterministic=is_deterministic
        )
    elif form == "aggregate":
        connection.create_aggregate_function(key.name, partial(_Aggregate, function), key.arguments)
    else:
        connection.create_window_function(key.name, partial(_Aggregate, function), key.arguments)


def unregister(connection: apsw.Connection, key: CallbackKey) -> None:
    """Remove a callback of any form."""
    if key.kind == "collation":
        connection.create_collation(key.name, None)
    else:
        connection.create_scalar_function(key.name, None, key.arguments)


def _call(function: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return _storable(function(*arguments))
    except Exception as error:
        raise _failure(function, error, "function raised exception") from error


def _compare(collation: Callable[..., Any], left: str, right: str) -> int:
    try:
        order = collation(left, right)
    except Exception as error:
        raise _failure(collation, error, "collation raised exception") from error
    return max(-1, min(1, int(order))) if hasattr(order, "__index__") else 0


class _Aggregate:
    """One group or window. As in sqlite3, a group without rows has no object, and yields NULL."""

    def __init__(self, create: Callable[[], Any]) -> None:
        self._create = create
        self._object: Any = None
        self._is_window = False

    def step(self, *arguments: Any) -> None:
        self._call("step", *arguments)

    def inverse(self, *arguments: Any) -> None:
        self._call("inverse", *arguments)

    def value(self) -> Any:
        self._is_window = True
        return self._call("value")

    def final(self) -> Any:
        try:
            return None if self._object is None else self._call("finalize")
        except errors.Error:
            if self._is_window:  # SQLite ignores the outcome, but APSW would raise the error.
                return None
            raise

    def _call(self, name: str, *arguments: Any) -> Any:
        if self._object is None:
            try:
                self._object = self._create()
            except Exception as error:
                problem = "aggregate's '__init__' method raised error"
                raise _failure(self._create, error, problem) from error
        try:
            result = getattr(self._object, name)(*arguments)
            return _storable(result) if name in ("value", "finalize") else None
        except Exception as error:
            problem = "raised error" if hasattr(self._object, name) else "not defined"
            self._object = None  # SQLite still calls `final`, whose error would hide this one.
            raise _failure(self._create, error, f"aggregate's '{name}' method {problem}") from error


def _storable(value: Any) -> Any:
    """Return a callback's result, or raise an exception if SQLite can't store it."""
    if isinstance(value, int):
        if not MIN_INTEGER <= value <= MAX_INTEGER:
            raise OverflowError("the result does not fit in 64 bits")
    elif isinstance(value, str):
        value.encode()  # This rejects lone surrogates.
    elif not (value is None or isinstance(value, float) or memoryview(value).c_contiguous):
        raise BufferError("the returned buffer is not contiguous")
    return value


def _failure(callback: Callable[..., Any], error: Exception, problem: str) -> Exception:
    """Report a callback's exception, and return the exception for its query."""
    _report(callback, error)
    if isinstance(error, MemoryError):
        return MemoryError()
    if isinstance(error, OverflowError):
        return errors.from_sqlite(apsw.SQLITE_TOOBIG, "string or blob too big")
    return errors.sql_error(f"user-defined {problem}")


def _report(callback: Callable[..., Any], error: Exception) -> None:
    """Honor `sqlite3.enable_callback_tracebacks()`, whose setting only sqlite3 itself can read."""

    @wraps(callback, updated=())
    def fail() -> None:
        raise error

    with closing(sqlite3.connect(":memory:")) as plain, suppress(sqlite3.Error, MemoryError):
        plain.create_function("fail", 0, fail)
        plain.execute("SELECT fail()")
