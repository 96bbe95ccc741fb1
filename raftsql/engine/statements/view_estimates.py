"""Keeps a view's estimated row count from affecting writes.

Whenever SQLite compiles a view as a subquery, it stores the estimated row count in the connection's
schema. A later UPDATE or DELETE of the view uses that estimate to plan the subqueries in its WHERE
clause, and a plan decides the order of rows. Nodes have compiled different statements, so each node
resets the estimate just before it compiles such a write.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftsql.engine.sqlite.connection import InternalQuery
from raftsql_common.tokens import quoted


def reset_estimates(query: InternalQuery, views: Iterable[str]) -> None:
    """Give each view an estimate that depends only on the schema and the statistics."""
    for view in views:
        # In a DISTINCT query, SQLite never flattens the right side of a LEFT JOIN.
        select = f"SELECT DISTINCT 1 FROM (SELECT 1) LEFT JOIN main.{quoted(view)}"
        query(f"EXPLAIN QUERY PLAN {select}", can_cache=False)
