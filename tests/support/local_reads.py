"""Helpers for testing local reads."""

import os
from typing import Any, Final

from tests.support.waiting import wait_until

LOCAL_READS: Final = ("--local-reads-group", str(os.getgid()))
"""The flags that enable local reads on a node."""


def read_locally(connection: Any, sql: str, parameters: Any = (), *, until: Any = None) -> Any:
    """Repeat a query until it runs locally, and return its rows.

    If `until` is given, also wait until the query returns those rows.
    """

    def attempt() -> list[Any]:
        cursor = connection.execute(sql, parameters)
        rows = cursor.fetchall()
        return [rows] if cursor.is_local and until in (None, rows) else []

    return wait_until(attempt, f"a local read of {sql}")[0]
