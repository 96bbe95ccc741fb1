"""Rejects the writes that a view's estimated row count could affect.

Whenever SQLite compiles a view as a subquery, it stores the estimated row count in the connection's
schema. A later UPDATE or DELETE of the view uses that estimate to plan the subqueries in its WHERE
clause, and a plan decides the order of rows. Nodes have compiled different statements, so their
estimates differ.

In a trigger, the estimate matters even without a subquery. If SQLite expects the trigger to run
more than once, the estimate decides whether the view's rows are visited through an automatic index.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise

from raftsql_common.tokens import OPERATOR, WORD, iter_tokens


def view_rejection(sql: str, scanned_views: Mapping[str | None, str]) -> str | None:
    """Return the reason to reject a write, given its `Authorizer.scanned_views`."""
    for trigger, view in scanned_views.items():
        if trigger is not None:
            return (
                f"the trigger {trigger} cannot update or delete from the view {view}: its query"
                " plan could differ between nodes. Instead, write to the view's table."
            )
        if _has_subquery_in_where(sql):
            return (
                "a subquery in WHERE is not allowed in a statement that updates or deletes from the"
                f" view {view}: its query plan could differ between nodes. Instead, write to the"
                " view's table, or select the keys with a separate query."
            )
    return None


def _has_subquery_in_where(sql: str) -> bool:
    """Return whether a subquery follows the outermost WHERE of a statement."""
    syntax = (WORD, OPERATOR)
    keys = (token.key if token.kind in syntax else "" for token in iter_tokens(sql))
    depth, in_where = 0, False
    for key, following in pairwise(keys):
        depth += (key == "(") - (key == ")")
        if depth == 0 and key in ("WHERE", "RETURNING"):
            in_where = key == "WHERE"
        elif in_where and (key == "SELECT" or (key == "IN" and following != "(")):
            return True
    return False
