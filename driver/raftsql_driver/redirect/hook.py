"""Replaces `sqlite3.connect` with a function that opens a cluster for the redirected paths.

Code can also reach SQLite without that function, for example through a reference that it took
earlier. An audit hook rejects such an attempt, so that it can't open the local file.

Every Python child process loads this file when it starts, even if it belongs to an environment
without raftsql. The file therefore needs only the standard library of Python 3.8, until the program
opens a redirected path.
"""

from __future__ import annotations

import functools
import os
import sqlite3
import sys
import warnings
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

VARIABLE: Final = "RAFTSQL_REDIRECTS"
"""The environment variable that passes the redirects to child processes, as a JSON object."""

_urls: Final[dict[str, str]] = {}
"""The cluster URL for each absolute path."""


def install(urls: dict[str, str]) -> None:
    """Add redirects, which map absolute paths to cluster URLs."""
    if urls and not _urls:
        connect = _redirecting(sqlite3.connect)
        sqlite3.connect = sqlite3.dbapi2.connect = connect
        sys.addaudithook(_reject_local_file)
    _urls.update(urls)


def _redirecting(original: Any) -> Any:
    @functools.wraps(original)
    def connect(database: Any, *args: Any, **kwargs: Any) -> Any:
        path, query = _parse(database)
        url = _url_of(path)
        if url is None:
            _warn_if_similar(path)
            return original(database, *args, **kwargs)
        try:
            from raftsql_driver.redirect import connection
        except ImportError as error:
            raise ImportError(
                f"cannot redirect {path}: {sys.executable} cannot import the driver ({error});"
                " install raftsql in that Python environment"
            ) from error
        is_read_only = query.get("mode") == "ro" or query.get("immutable") in ("1", "true")
        return connection.connect(connection.Target(url, is_read_only), database, *args, **kwargs)

    return connect


def _parse(database: Any) -> tuple[str, dict[str, str]]:
    """Return the path and the URI parameters of a database. The path is empty if it has no file.

    A name that starts with "file:" is always treated as a URI, as in many builds of SQLite.
    """
    path, query = os.fsdecode(database), {}
    if path.startswith("file:"):
        uri = urlsplit(path)
        path, query = unquote(uri.path), dict(parse_qsl(uri.query))
        if os.name == "nt" and path[2:3] == ":":  # As in file:///C:/app.db
            path = path[1:]
    is_memory = path == ":memory:" or query.get("mode") == "memory" or query.get("vfs") == "memdb"
    return "" if is_memory else path, query


def canonical(path: str) -> str:
    """Return a name that is equal for all paths that lead to the same file."""
    return os.path.normcase(os.path.realpath(path))


def _url_of(path: str) -> str | None:
    # Both sides are resolved on every call, because the program may create symbolic links.
    if not path:
        return None
    return {canonical(known): url for known, url in _urls.copy().items()}.get(canonical(path))


def _warn_if_similar(path: str) -> None:
    """Warn about a file with a redirected name in another directory, such as after `chdir()`."""
    for known in _urls.copy():
        if os.path.basename(path) == os.path.basename(known):
            warnings.warn(
                f"opening the local file {os.path.abspath(path)}, because only {known} is"
                " redirected to raftsql; if they are the same database, redirect both paths",
                RuntimeWarning,
                stacklevel=3,
            )


def _reject_local_file(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "sqlite3.connect" and _url_of(path := _parse(arguments[0])[0]):
        raise sqlite3.NotSupportedError(
            f"cannot open {path} as a local file, because it is redirected to raftsql; the program"
            " must call sqlite3.connect() instead of sqlite3.Connection(), import `connect` only"
            " after the redirect, and use super().__init__() in a connection factory"
        )
