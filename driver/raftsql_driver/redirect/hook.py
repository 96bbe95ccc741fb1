"""Replaces `sqlite3.connect` with a function that opens a cluster for the redirected paths.

Code can also reach SQLite without that function, for example through a reference that it took
earlier. An audit hook rejects such an attempt, so that it can't open the local file.

Programs also check that their file exists, or change its permissions, so a redirected path gets a
*placeholder* file. SQLite would accept an empty file as a new database. The placeholder therefore
contains text, which makes any process that bypasses the redirect fail.

The placeholder has no data, so the audit hook also rejects reading it, and copies from or to it. A
program that deletes it expects an empty database. The deletion is therefore recorded in a *marker*
file, and connections are refused while the marker exists and the database has tables.

Every Python child process loads this file when it starts, even if it belongs to an environment
without raftsql. The file therefore needs only the standard library of Python 3.8, until the program
opens a redirected path.
"""

from __future__ import annotations

import atexit
import functools
import json
import os
import sqlite3
import sys
import threading
import warnings
from abc import ABCMeta
from contextlib import suppress
from types import MethodDescriptorType
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

VARIABLE: Final = "RAFTSQL_REDIRECTS"
"""The environment variable that passes the redirects to child processes, as a JSON object."""

REPORT_VARIABLE: Final = "RAFTSQL_REDIRECT_REPORT"
"""The environment variable that names the file through which processes inform `raftsql run`. Each
line is a JSON array with an event and a path."""

OPENED_LOCALLY: Final = "opened"
"""The event for a SQLite file that is not redirected."""

CREATED_PLACEHOLDER: Final = "placeholder"

PLACEHOLDER: Final = (
    b"This file is a placeholder. The database is on a raftsql cluster, so start the program with\n"
    b"`raftsql run` or call `raftsql.redirect_sqlite3()`. Copying or deleting this file does not\n"
    b"copy or delete the data.\n"
)

MARKER_SUFFIX: Final = ".raftsql-deleted"

_SPECIAL_METHODS: Final = ("__init__", "__iter__", "__next__")

_reported: Final[set[str]] = set()
"""The local files that this process has reported."""

_placeholders: Final[set[str]] = set()
"""The paths at which this process has seen a placeholder, and has recorded no deletion since."""

_opening: Final = threading.local()
"""While a program's factory function runs, `pending` holds the name of the database, and the
function that creates a redirected connection of a given class."""

_urls: Final[dict[str, str]] = {}
"""The cluster URL for each absolute path."""


def install(urls: dict[str, str]) -> None:
    """Add redirects, which map absolute paths to cluster URLs."""
    if urls and not _urls:
        connect = _redirecting(sqlite3.connect)
        sqlite3.connect = sqlite3.dbapi2.connect = connect
        for name in ("Connection", "Cursor"):
            replacement = _forwarding(getattr(sqlite3, name))
            setattr(sqlite3, name, replacement)
            setattr(sqlite3.dbapi2, name, replacement)
        sys.addaudithook(_audit)
        atexit.register(_record_deletions)
    _urls.update(urls)
    _placeholders.update(filter(is_placeholder, map(canonical, urls)))


def installed() -> dict[str, str]:
    """Return the cluster URL for each redirected path."""
    return _urls.copy()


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
        path = canonical(path)
        if _was_deleted(path):
            if connection.has_tables(url):
                raise _deleted_error(path)
            _placeholders.discard(path)
            with suppress(OSError):
                os.remove(path + MARKER_SUFFIX)
        must_exist = query.get("mode") in ("ro", "rw")
        if must_exist and not os.path.exists(path) and not connection.has_tables(url):
            raise connection.missing_file_error()
        target = connection.RedirectTarget(url, is_read_only, functools.partial(_touch, path))
        factory = kwargs.get("factory", sqlite3.Connection)
        if isinstance(factory, type):
            opened = connection.connect(target, database, *args, **kwargs)
        else:
            _opening.pending = database, functools.partial(connection.allocate, target)
            try:
                opened = factory(database, *args, **kwargs)
            finally:
                _opening.pending = None
        if not is_read_only and create_placeholder(path):
            _report(CREATED_PLACEHOLDER, path)
        if is_placeholder(path):
            _placeholders.add(path)
        return opened

    return connect


def _touch(path: str) -> None:
    if path in _placeholders:  # An old database at the path must stay unchanged.
        try:
            os.utime(path)
        except OSError as error:
            if error.errno is None:  # A signal handler has raised it, perhaps as TimeoutError.
                raise


def _was_deleted(path: str) -> bool:
    """Return whether a program has deleted or replaced a placeholder, and record that if needed."""
    if path in _placeholders and not is_placeholder(path, if_unreadable=True):
        with suppress(OSError), open(path + MARKER_SUFFIX, "w", encoding="utf-8") as marker:
            marker.write(f"{_deleted_error(path)}\n")
            _placeholders.discard(path)
        return True
    return os.path.exists(path + MARKER_SUFFIX)


def _record_deletions() -> None:
    for path in _placeholders.copy():
        _was_deleted(path)


def _deleted_error(path: str) -> sqlite3.Error:
    return sqlite3.NotSupportedError(
        f"{path} was deleted or replaced, but its data is still on the raftsql cluster; to start"
        " afresh, drop the tables, or drop and create the database with `raftsql database`; to"
        f" keep the data, delete {path}{MARKER_SUFFIX} and restart the program"
    )


def _forwarding(base: Any) -> Any:
    """Return a stand-in for sqlite3's connection or cursor class.

    Subclasses often call an inherited method by name, as in `sqlite3.Cursor.execute(self, sql)`.
    The stand-in passes such a call to the driver if the object is redirected, and otherwise to
    `base`. Every instance of `base` counts as an instance of the stand-in.
    """

    def forward(name: str) -> Any:
        @functools.wraps(getattr(base, name))
        def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            target = self._driver_class() if hasattr(type(self), "_driver_class") else base
            return getattr(target, name)(self, *args, **kwargs)

        return method

    def create(cls: Any, /, *args: Any, **kwargs: Any) -> Any:
        if args and base.__name__ == "Cursor" and hasattr(type(args[0]), "_cursor_class"):
            cls = args[0]._cursor_class(cls)
        elif base.__name__ == "Connection" and (pending := getattr(_opening, "pending", None)):
            database, allocate = pending
            if database in (*args, *kwargs.values()):
                return allocate(cls)
        return base.__new__(cls)

    def is_subclass(cls: type, other: type) -> Any:
        return base in other.__mro__ if cls is stand_in else NotImplemented

    members = {
        name: forward(name)
        for name, value in vars(base).items()
        if isinstance(value, MethodDescriptorType) or name in _SPECIAL_METHODS
    }
    members.update(__new__=create, __subclasshook__=classmethod(is_subclass), __module__="sqlite3")
    stand_in = ABCMeta(base.__name__, (base,), members)
    return stand_in


def starts_with(path: str, content: bytes, *, if_unreadable: bool = False) -> bool:
    """Return whether a file starts with `content`, or `if_unreadable` if that is unknown."""
    try:
        descriptor = os.open(path, os.O_RDONLY)  # The audit hook would reject open().
        try:
            return os.read(descriptor, len(content)) == content
        finally:
            os.close(descriptor)
    except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
        return False
    except OSError:
        return if_unreadable


def is_placeholder(path: str, *, if_unreadable: bool = False) -> bool:
    """Return whether a path contains the text that stands in for a redirected database."""
    return starts_with(path, PLACEHOLDER, if_unreadable=if_unreadable)


def create_placeholder(path: str) -> bool:
    """Turn a missing or empty file into a placeholder, and return whether this call has done so.

    A failure is ignored, because a program can use the cluster without a writable directory.
    """
    with suppress(OSError), open(path, "ab", buffering=0) as file:
        if file.tell() == 0:
            file.write(PLACEHOLDER)
            return file.tell() == len(PLACEHOLDER)  # Another process may have been faster.
    return False


def _report(event: str, path: str) -> None:
    """Inform `raftsql run`, if it has started this program and is still running."""
    with suppress(KeyError, OSError):
        descriptor = os.open(os.environ[REPORT_VARIABLE], os.O_WRONLY | os.O_APPEND)
        with open(descriptor, "wb", buffering=0) as file:
            file.write(json.dumps([event, path]).encode() + b"\n")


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


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "sqlite3.connect":
        _check_local_file(_parse(arguments[0])[0])
    elif event == "shutil.copyfile":
        for name in arguments:
            if not isinstance(name, int) and _url_of(os.fsdecode(name)):
                raise _copy_error(os.fsdecode(name))
    elif event == "shutil.make_archive":  # Fail before an earlier archive is overwritten.
        directory = canonical(os.path.join(*(os.fsdecode(name or ".") for name in arguments[2:])))
        for path in map(canonical, _urls.copy()):
            if os.path.join(path, "").startswith(os.path.join(directory, "")):
                raise _copy_error(path)
    elif event == "open" and arguments[1] == "r" and not isinstance(arguments[0], int):
        _check_read(os.fsdecode(arguments[0]))


def _check_read(path: str) -> None:
    """Reject a placeholder that `open()` is about to read, as tarfile and zipfile would.

    Other modes and `os.open()` are allowed, because programs use them to create or lock the file.
    """
    with suppress(OSError):
        # This runs for every file, so check the size first. A race can have repeated the text.
        size = os.stat(path).st_size
        if size and size % len(PLACEHOLDER) == 0 and is_placeholder(path):
            raise _copy_error(path)


def _copy_error(path: str) -> sqlite3.Error:
    return sqlite3.NotSupportedError(
        f"cannot read, copy or overwrite {path}, because it is redirected to raftsql and doesn't"
        " contain the data; turn off the program's own backups, and use `raftsql backup` and"
        " `raftsql restore`"
    )


def _check_local_file(path: str) -> None:
    """Reject a redirected path that SQLite is about to open, and report any other file."""
    if not path:
        return
    if _url_of(path):
        raise sqlite3.NotSupportedError(
            f"cannot open {path} as a local file, because it is redirected to raftsql; the program"
            " must call sqlite3.connect() instead of sqlite3.Connection(), and import names from"
            " sqlite3 only after the redirect"
        )
    if REPORT_VARIABLE in os.environ and (path := os.path.abspath(path)) not in _reported:
        _reported.add(path)
        _report(OPENED_LOCALLY, path)
