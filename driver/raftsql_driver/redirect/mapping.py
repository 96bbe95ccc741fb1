"""Validates redirects, and applies them to this process and its children."""

import atexit
import json
import os
import shlex
import warnings
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from typing import Final

from raftsql_common.file_header import SQLITE_FILE
from raftsql_driver import conninfo
from raftsql_driver.errors import InvalidType, InvalidValue, ProgrammingError, describe_type
from raftsql_driver.redirect import hook

_STARTUP_DIRECTORY: Final = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")


def redirect_sqlite3[PathT: str | os.PathLike[str]](mapping: Mapping[PathT, str], /) -> None:
    """Make `sqlite3.connect()` open a cluster instead of certain files. This is experimental.

    Other files and `:memory:` still use SQLite. The redirects also apply to libraries that call
    `sqlite3.connect()`, such as aiosqlite. They last until the process exits, and a later call adds
    to them. Python child processes inherit them through the `PYTHONPATH` and `RAFTSQL_REDIRECTS`
    environment variables.

    The first connection creates a placeholder file at the path, which SQLite refuses to open.
    Reading or copying it raises an error, and so does connecting after its deletion.

    This function doesn't connect. It issues a `RuntimeWarning` if a path already contains a SQLite
    database, because that file is ignored. It issues another when the process exits, if something
    has bypassed the redirect and written to the local file.

    Args:
        mapping: The cluster URL for each path. A relative path refers to the current directory at
            the time of this call.

    Raises:
        ProgrammingError: A path or a URL is invalid. Nothing was redirected.
    """
    if not isinstance(mapping, Mapping):
        raise InvalidType(
            f"redirect_sqlite3() requires a mapping of paths to URLs, not {describe_type(mapping)}"
        )
    urls = validate(mapping.items())
    for message in ignored_files(urls):
        warnings.warn(message, RuntimeWarning, stacklevel=2)
    apply(urls)
    atexit.register(_warn_if_written, LocalFiles(urls))


def apply(urls: dict[str, str]) -> None:
    """Add or change redirects, in this process and in its future children."""
    if urls:
        hook.install(urls)
        export(urls, os.environ)


def _warn_if_written(files: LocalFiles) -> None:
    if problem := files.check():
        warnings.warn(problem, RuntimeWarning, stacklevel=1)


def validate(redirects: Iterable[tuple[object, object]]) -> dict[str, str]:
    """Check pairs of a path and a URL, and return the URL for each absolute path."""
    urls: dict[str, str] = {}
    by_file: dict[str, str] = {}
    for name, url in redirects:
        path = _absolute_path(name)
        if not isinstance(url, str) or "://" not in url:
            raise InvalidValue(f"invalid URL for {path}; expected raftsql://host:port/")
        try:
            conninfo.parse(url)
        except ProgrammingError as error:
            raise InvalidValue(f"invalid URL for {path}: {error}") from None
        if by_file.setdefault(hook.canonical(path), url) != url:
            raise InvalidValue(f"{path} is redirected to two different URLs; remove one of them")
        urls[path] = url
    return urls


def _absolute_path(name: object) -> str:
    if not isinstance(name, str | os.PathLike):
        raise InvalidType(f"a redirected path must be a str or a Path, not {describe_type(name)}")
    path = os.path.expanduser(os.fsdecode(name))
    if "://" in path or path.startswith("file:"):  # Don't quote it, as it may contain a password.
        raise InvalidValue("expected a file's path, not a URL; put the path first, then the URL")
    if path in ("", ":memory:") or "\0" in path or os.path.isdir(path):
        raise InvalidValue(f"cannot redirect {path!r}; use the path of a database file")
    return os.path.join(os.getcwd(), path)  # abspath() would misread `link/..`.


def _is_sqlite_file(path: str) -> bool:
    """Return whether a path contains a SQLite database."""
    return hook.starts_with(path, SQLITE_FILE)


def ignored_files(urls: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each redirected path that contains a SQLite database."""
    for path, url in urls.items():
        if _is_sqlite_file(path):
            address = str(conninfo.parse(url))  # This omits the password.
            restore = shlex.join(["raftsql", "restore", path, "--url", address])
            yield (
                f"the SQLite database in {path} is ignored, because the path is redirected to"
                f" raftsql; to replace the database's data with it, run `{restore}`, and then move"
                " the file away"
            )


class LocalFiles:
    """Detects a write to a redirected path by a process or a library that isn't redirected."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._paths = list(paths)
        self._before = self._databases()

    def check(self) -> str | None:
        """Describe a write that has happened since this object was created, or return None."""
        for path, *_ in self._databases() - self._before:
            return (
                f"a process wrote to the local file {path} instead of the cluster; only Python's"
                " sqlite3 module is redirected, and only in processes that use the inherited"
                f" PYTHONPATH and {hook.VARIABLE}"
            )
        return None

    def _databases(self) -> set[tuple[str, int, int]]:
        """Return the path, size and modification time of each database and write-ahead log."""
        found = set()
        for path in filter(_is_sqlite_file, self._paths):
            for file in (path, f"{os.path.realpath(path)}-wal"):
                with suppress(OSError):
                    if (status := os.stat(file)).st_size:  # A reader may create an empty log.
                        found.add((path, status.st_size, status.st_mtime_ns))
        return found


def export(urls: Mapping[str, str], environment: MutableMapping[str, str]) -> None:
    """Add redirects to an environment, so that Python installs them when it starts."""
    inherited = json.loads(environment.get(hook.VARIABLE, "{}"))
    environment[hook.VARIABLE] = json.dumps({**inherited, **urls})
    search_path = environment.get("PYTHONPATH")
    entries = search_path.split(os.pathsep) if search_path else []
    others = [entry for entry in entries if entry != _STARTUP_DIRECTORY]
    environment["PYTHONPATH"] = os.pathsep.join([_STARTUP_DIRECTORY, *others])
