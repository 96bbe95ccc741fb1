"""Request handlers for the schema view: tables, views, indexes, triggers and table previews."""

from typing import Any, Final

import msgspec
from starlette.responses import Response

from raftsql.api.common.messages import JsonResponse
from raftsql.api.console import results
from raftsql.api.console.preview import first_rows
from raftsql.api.console.service import ConsoleRequest
from raftsql.api.console.sql import read_recent
from raftsql.session.sql.session import SqlSession
from raftsql_driver.errors import (
    OperationalError,
    TimedOut,
    Unavailable,
)

MAX_OBJECTS: Final = 5_000
"""Maximum number of tables and views to list."""
MAX_COLUMNS: Final = 50_000
TIMEOUT_SECONDS: Final = 10.0
TABLES: Final = (
    "SELECT name, type FROM pragma_table_list WHERE schema = 'main' AND type <> 'shadow'"
    f" AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name LIMIT {MAX_OBJECTS}"
)
OBJECTS: Final = (
    "SELECT type, name, tbl_name, sql FROM sqlite_schema"
    f" WHERE name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name LIMIT {3 * MAX_OBJECTS}"
)
COLUMNS: Final = (
    'SELECT m.name, c.name, c.type, c."notnull", c.dflt_value, c.pk'
    " FROM pragma_table_list AS m, pragma_table_xinfo(m.name) AS c"
    " WHERE m.schema = 'main' AND m.type <> 'shadow'"
    f" AND m.name NOT LIKE 'sqlite\\_%' ESCAPE '\\' AND c.hidden <> 1 LIMIT {MAX_COLUMNS}"
)
COLUMNS_OF_TABLES: Final = COLUMNS.replace("m.type <> 'shadow'", "m.type = 'table'")
COLUMNS_OF_ONE: Final = (
    'SELECT ?1, name, type, "notnull", dflt_value, pk FROM pragma_table_xinfo(?1) WHERE hidden <> 1'
)
INDEXES: Final = (
    'SELECT i.name, i."unique" FROM sqlite_schema AS m, pragma_index_list(m.name) AS i'
    f" WHERE m.type = 'table' LIMIT {MAX_OBJECTS}"
)
SCHEMA_QUERIES: Final = (TABLES, OBJECTS, COLUMNS, COLUMNS_OF_TABLES, COLUMNS_OF_ONE, INDEXES)


async def schema(request: ConsoleRequest) -> Response:
    async with request.login.lend() as session:
        tables = await _read(session, TABLES)
        objects = await _read(session, OBJECTS)
        columns = await _columns(session, tables)
        unique = dict(await _read(session, INDEXES))

    def encoded() -> bytes:
        return msgspec.json.encode({"tables": _assemble(tables, objects, columns, unique)})

    # Encoding thousands of tables would block the event loop.
    return JsonResponse(msgspec.Raw(await request.login.parser.in_thread(encoded)))


async def _columns(session: SqlSession, tables: list[Any]) -> list[Any]:
    """Return the columns of all tables and views.

    If one view is invalid, for example because its table was dropped, the combined query fails. In
    that case, each view and virtual table is queried separately.
    """
    try:
        return await _read(session, COLUMNS)
    except TimedOut, Unavailable:
        raise
    except OperationalError:
        columns = await _read(session, COLUMNS_OF_TABLES)
    for name in [name for name, kind in tables if kind != "table"]:
        try:
            columns += await _read(session, COLUMNS_OF_ONE, [name])
        except TimedOut, Unavailable:
            raise
        except OperationalError:
            continue  # List the view with its definition but without columns.
    return columns


async def _read(session: SqlSession, sql: str, values: Any = None) -> list[Any]:
    return await read_recent(session, sql, values, TIMEOUT_SECONDS)


def _assemble(
    tables: list[Any], objects: list[Any], columns: list[Any], unique: dict[str, int]
) -> list[dict[str, Any]]:
    definitions = {name: sql for kind, name, _, sql in objects if kind in ("table", "view")}
    by_name: dict[str, dict[str, Any]] = {}
    for name, kind in tables:
        by_name[name] = {
            "name": name,
            "kind": kind,
            "sql": results.truncate(definitions.get(name)),
            "columns": [],
            "indexes": [],
            "triggers": [],
        }
    for table, name, declared, notnull, default, primary in columns:
        if table in by_name:
            column = {"name": name, "type": declared, "notnull": bool(notnull)}
            by_name[table]["columns"].append(
                column | {"default": results.truncate(default), "pk": primary}
            )
    for kind, name, table, sql in objects:
        if table not in by_name:
            continue
        if kind == "index":
            index = {"name": name, "sql": results.truncate(sql), "unique": bool(unique.get(name))}
            by_name[table]["indexes"].append(index)
        elif kind == "trigger":
            by_name[table]["triggers"].append({"name": name, "sql": results.truncate(sql)})
    return list(by_name.values())


async def table(request: ConsoleRequest) -> Response:
    # The name is a query parameter, because a name such as ".." would be misread in a URL path.
    name = request.http.query_params.get("name", "")
    async with request.login.lend() as session:
        return JsonResponse(await first_rows(session, name))
