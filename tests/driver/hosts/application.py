"""An application for servers that fork. It uses the database while it loads.

Each request writes its token through one of several kinds of connection, and reads it back.
"""

import asyncio
import os
from contextlib import closing
from typing import Any

import raftsql

INSERT = "INSERT INTO request(token, pid) VALUES (?, ?) RETURNING id"
SELECT = "SELECT token FROM request WHERE id = ?"

inherited = raftsql.connect(autocommit=True)
inherited.execute("DELETE FROM request")
pool = raftsql.ConnectionPool(max_size=2)
pool.wait()


def store(connection: raftsql.Connection, token: int) -> int:
    key = connection.execute(INSERT, [token, os.getpid()]).fetchone()
    return connection.execute(SELECT, key).fetchone()[0]


async def store_async(connecting: Any, token: int) -> int:
    async with connecting as connection:
        [key] = await connection.execute_fetchall(INSERT, [token, os.getpid()])
        return (await connection.execute_fetchall(SELECT, key))[0][0]


def handle(token: int) -> int:
    """Store a token, and return the one that was read back."""
    match token % 4:
        case 0:
            return store(inherited, token)
        case 1:
            with closing(raftsql.connect(autocommit=True)) as connection:
                return store(connection, token)
        case 2:
            with pool.connection() as connection:
                return connection.run_transaction(lambda _: store(connection, token))
        case _:
            return asyncio.run(store_async(raftsql.connect_async(autocommit=True), token))


def application(environ: dict[str, Any], start_response: Any) -> list[bytes]:
    body = b"%d" % handle(int(environ["QUERY_STRING"]))
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
