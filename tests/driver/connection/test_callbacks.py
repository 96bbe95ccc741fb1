"""Registering Python functions, collations, hooks and extensions, as sqlite3 applications do."""

import asyncio

import pytest

import raftsql
from raftsql.sql.allowlist import ALLOWED_FUNCTIONS, LOCAL_FUNCTIONS, QUERY_FUNCTIONS
from raftsql_driver.connection.blocking import Connection
from raftsql_driver.constants import BUILT_IN_FUNCTIONS
from raftsql_driver.functions import methods
from tests.support.nodes import Nodes


@pytest.fixture(autouse=True)
def forget_warnings() -> None:
    methods._warn_once.cache_clear()


def test_driver_lists_the_functions_of_the_nodes() -> None:
    assert ALLOWED_FUNCTIONS | set(QUERY_FUNCTIONS) | set(LOCAL_FUNCTIONS) == BUILT_IN_FUNCTIONS


def test_removed_function_is_unknown(table: Connection) -> None:
    table.create_function("shout", 1, str.upper)
    table.create_function("shout", 1, None)
    with pytest.raises(raftsql.OperationalError):
        table.execute("SELECT shout('a')")


def test_hooks_are_never_ignored_silently(connection: Connection) -> None:
    with pytest.warns(RuntimeWarning):
        connection.set_progress_handler(lambda: 1, 1000)
    connection.set_progress_handler(None, 1000)
    with pytest.raises(raftsql.NotSupportedError):
        connection.set_authorizer(lambda *_: raftsql.SQLITE_DENY)
    connection.set_authorizer(None)


def test_loads_only_sqlite_vec(connection: Connection) -> None:
    connection.enable_load_extension(True)
    connection.load_extension("/site-packages/sqlite_vec/vec0")
    with pytest.raises(raftsql.NotSupportedError, match="mod_spatialite"):
        connection.load_extension("mod_spatialite.so")


@pytest.mark.e2e
def test_async_methods_are_awaitable(nodes: Nodes) -> None:
    async def main() -> None:
        async with raftsql.connect_async(nodes.url) as connection:
            await connection.create_function("shout", 1, str.upper)
            await connection.load_extension("vec0.so")
            await connection.set_authorizer(None)
            with pytest.raises(raftsql.NotSupportedError):
                connection.set_authorizer(lambda *_: raftsql.SQLITE_DENY)
            assert await connection.execute_fetchall("SELECT shout('a')") == [("A",)]

    asyncio.run(main())
