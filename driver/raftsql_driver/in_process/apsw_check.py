"""Checks that this process has the nodes' version of SQLite, before a module imports APSW."""

lazy import apsw

from raftsql_driver.constants import sqlite_version, sqlite_version_info
from raftsql_driver.errors import InterfaceError


def require_apsw(feature: str) -> None:
    """Raise InterfaceError unless APSW has a SQLite version that this release's nodes can run."""
    try:
        found = apsw.sqlite_lib_version()
    except ImportError as error:
        problem = str(error)
    else:
        version = tuple(map(int, found.split(".")))
        if version[:2] == sqlite_version_info[:2] and version >= sqlite_version_info:
            return
        problem = f"found SQLite {found}"
    raise InterfaceError(
        f"{feature} requires APSW with SQLite {sqlite_version} ({problem}); run pip install"
        " 'raftsql[replica]'"
    )
