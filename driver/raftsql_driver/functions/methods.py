"""sqlite3's methods for registering Python functions, collations, hooks and extensions.

A query that needs a registered function runs in this process (`executor`), and a write that
needs one is rejected. Registering succeeds anyway, because many applications register functions
whenever they connect, and rarely or never use them.

Registering an authorizer raises an error instead. An authorizer applies to every statement, so
ignoring the authorizer would allow statements that the application forbids.
"""

import functools
import os
import warnings
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import PurePath
from typing import Any, Concatenate, Final

from raftsql_common.tokens import ascii_upper
from raftsql_driver.constants import (
    LIMITS,
    SQLITE_LIMIT_FUNCTION_ARG,
)
from raftsql_driver.errors import InvalidType, InvalidValue, NotSupportedError, describe_type
from raftsql_driver.execution.executor import Executor
from raftsql_driver.functions.callbacks import Callback, CallbackForm, CallbackKey, CallbackKind
from raftsql_driver.functions.executor import FunctionExecutor
from raftsql_driver.state import ConnectionState

_MAX_NAME_BYTES: Final = 255

_SQLITE_VEC: Final = "vec0"
"""The file name of the sqlite-vec extension, without its suffix."""


@functools.cache
def _warn_once(message: str, stacklevel: int) -> None:
    """Issue a warning only once per process.

    Applications register their callbacks on every connection, which would repeat the warning.
    """
    warnings.warn(message, RuntimeWarning, stacklevel=stacklevel + 1)


def function_executor(connection: CallbackMethods) -> FunctionExecutor:
    """Return a connection's executor, after replacing one that can't run Python functions."""
    executor = connection._executor
    if not isinstance(executor, FunctionExecutor):
        executor = connection._executor = FunctionExecutor(executor.state, executor.transactions)
    return executor


def _register(
    connection: CallbackMethods,
    form: CallbackForm,
    name: str,
    arguments: int,
    function: Callable[..., Any] | None,
    is_deterministic: bool = False,
) -> None:
    connection._state.check_open()
    kind: CallbackKind = "collation" if form == "collation" else "function"
    if not isinstance(name, str):
        raise InvalidType(f"the name of a {kind} must be a str, not {describe_type(name)}")
    key = CallbackKey(kind, ascii_upper(name), arguments)
    if function is None:
        function_executor(connection).register(key, None)
    else:
        _check_callback(key, function)
        function_executor(connection).register(key, Callback(form, function, is_deterministic))


def _check_callback(key: CallbackKey, function: object) -> None:
    """Reject a callback that SQLite would reject when a query registers it."""
    if key[:2] == ("collation", "BINARY"):
        raise NotSupportedError(
            "cannot replace the collation BINARY, because the nodes use it for every comparison of"
            " text; choose another name"
        )
    if not callable(function):
        raise InvalidType(f"a {key.kind} must be callable, not {describe_type(function)}")
    if "\0" in key.name or len(key.name.encode(errors="replace")) > _MAX_NAME_BYTES:
        raise InvalidValue(
            f"invalid {key.kind} name: {key.name[:40]!r}; use at most {_MAX_NAME_BYTES} bytes, and"
            " no null character"
        )
    maximum = LIMITS[SQLITE_LIMIT_FUNCTION_ARG]
    if not isinstance(key.arguments, int) or not -1 <= key.arguments <= maximum:
        raise InvalidValue(
            f"invalid number of arguments: {key.arguments!r}; expected 0 to {maximum}, or -1 for"
            " any number"
        )


def _reject_authorizer(state: ConnectionState, callback: object) -> None:
    state.check_open()
    if callback is not None:
        raise NotSupportedError(
            "set_authorizer() is not supported: the cluster's nodes cannot call into this process,"
            " so its rules would not be enforced; connect as a user with limited permissions (see"
            " `raftsql user grant`)"
        )


class CallbackMethods:
    """Adds the registration methods to the blocking connection."""

    _state: ConnectionState
    _executor: Executor

    def create_function(
        self, name: str, narg: int, func: Callable[..., Any] | None, *, deterministic: bool = False
    ) -> None:
        """Register a Python function that queries can call. This is experimental, and needs APSW.

        Such a query runs in this process, on a copy of the columns that it reads, unless it is a
        local read. A write that needs the function raises `NotSupportedError`. As in SQLite, the
        function takes precedence over a built-in function with the same name.

        Args:
            name: The name of the SQL function.
            narg: The number of arguments, or -1 for any number.
            func: The function, or None to remove the registration.
            deterministic: Whether the result depends only on the arguments.
        """
        _register(self, "scalar", name, narg, func, deterministic)

    def create_aggregate(
        self, name: str, n_arg: int, aggregate_class: Callable[[], Any] | None
    ) -> None:
        """Register an aggregate function, in the same way as `create_function()`.

        Args:
            name: The name of the SQL function.
            n_arg: The number of arguments, or -1 for any number.
            aggregate_class: The class, or None to remove the registration.
        """
        _register(self, "aggregate", name, n_arg, aggregate_class)

    def create_window_function(
        self, name: str, num_params: int, aggregate_class: Callable[[], Any] | None, /
    ) -> None:
        """Register a window function, in the same way as `create_function()`.

        Args:
            name: The name of the SQL function.
            num_params: The number of arguments, or -1 for any number.
            aggregate_class: The class, or None to remove the registration.
        """
        _register(self, "window", name, num_params, aggregate_class)

    def create_collation(self, name: str, callback: Callable[[str, str], int] | None, /) -> None:
        """Register a collation, in the same way as `create_function()`.

        Args:
            name: The name of the collation.
            callback: The comparison function, or None to remove the registration.
        """
        _register(self, "collation", name, 2, callback)

    def set_progress_handler(self, progress_handler: Callable[[], Any] | None, n: int) -> None:
        """Accept a progress handler, and issue a `RuntimeWarning` once.

        The handler is never called.

        Args:
            progress_handler: The handler, or None.
            n: The interval between calls. As in sqlite3, a value below 1 disables the handler.
        """
        self._state.check_open()
        if progress_handler is not None and n > 0:
            _warn_once(
                "raftsql never calls a progress handler, so it cannot cancel a statement; use the"
                " statement_timeout option or interrupt()",
                stacklevel=2,
            )

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> None:
        """Reject an authorizer, because the nodes could not enforce it.

        Args:
            authorizer_callback: Only None is accepted.

        Raises:
            NotSupportedError: The callback is not None.
        """
        _reject_authorizer(self._state, authorizer_callback)

    def enable_load_extension(self, enable: bool, /) -> None:
        """Do nothing. Applications call this method before `load_extension()`.

        Args:
            enable: Ignored.
        """
        self._state.check_open()

    def load_extension(
        self, path: str | os.PathLike[str], /, *, entrypoint: str | None = None
    ) -> None:
        """Accept the sqlite-vec extension, whose scalar functions are built into the nodes.

        Args:
            path: The extension's file. It is not opened.
            entrypoint: Ignored.

        Raises:
            NotSupportedError: The file is any other extension.
        """
        self._state.check_open()
        if PurePath(path).stem != _SQLITE_VEC:
            raise NotSupportedError(
                f"cannot load the extension {os.fspath(path)!r}: the cluster's nodes do not load"
                " extensions; use the built-in functions and modules"
            )


def _awaitable[**P](
    method: Callable[Concatenate[Any, P], None],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, None]]:
    @functools.wraps(method)
    async def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
        method(self, *args, **kwargs)

    return call


async def _nothing() -> None:
    pass


class AsyncCallbackMethods:
    """Adds the registration methods to the asyncio connection, as coroutines like aiosqlite's."""

    _state: ConnectionState

    create_function = _awaitable(CallbackMethods.create_function)
    create_aggregate = _awaitable(CallbackMethods.create_aggregate)
    create_window_function = _awaitable(CallbackMethods.create_window_function)
    create_collation = _awaitable(CallbackMethods.create_collation)
    set_progress_handler = _awaitable(CallbackMethods.set_progress_handler)
    enable_load_extension = _awaitable(CallbackMethods.enable_load_extension)
    load_extension = _awaitable(CallbackMethods.load_extension)

    def set_authorizer(self, authorizer_callback: Callable[..., int] | None) -> Awaitable[None]:
        """Reject an authorizer immediately, even if the caller doesn't await the result.

        Args:
            authorizer_callback: Only None is accepted.

        Returns:
            An awaitable that does nothing.

        Raises:
            NotSupportedError: The callback is not None.
        """
        _reject_authorizer(self._state, authorizer_callback)
        return _nothing()
