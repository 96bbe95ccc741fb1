"""Implements PRAGMA case_sensitive_like as a setting of each client.

SQLite implements this PRAGMA by replacing a connection's like() function, and the replacement can't
be undone. Even after the PRAGMA is turned off, like() is no longer marked as deterministic. Such a
connection may choose other query plans, and reports a schema with LIKE in an index or a generated
column as corrupt. A connection that has run the PRAGMA therefore never serves a client that has the
default setting:

- A worker process opens a second connection for case-sensitive queries.
- The writer runs the PRAGMA only for a statement that may evaluate LIKE. The writer then ends its
  SQLite transaction before the next command, and reconnects.

If the schema has LIKE in an index or a generated column, case-sensitive statements are rejected. In
plain SQLite, such statements would corrupt the index, or fail when the schema is loaded.
"""

import re
from collections.abc import Callable
from typing import Final

import apsw

from raftsql.engine.errors import StatementFailure
from raftsql.engine.sqlite.connection import InternalQuery
from raftsql.engine.sqlite.schema import Schema
from raftsql_common.stored_types import ErrorCode, Failed

ENABLE_SQL: Final = "PRAGMA case_sensitive_like = ON"

_LIKE: Final = re.compile(r"LIKE\b", re.IGNORECASE)
"""Matches every use of LIKE. The keyword need not start at a word boundary, as in `?1LIKE ?2`."""

LIKE_IS_STORED: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_ERROR,
    "PRAGMA case_sensitive_like cannot be used with this database, because an index or a generated"
    " column contains LIKE; turn the PRAGMA off, or use GLOB in that definition",
)


def is_stored_like_error(error: BaseException | None) -> bool:
    """Return whether a case-sensitive connection has failed to load a schema because of LIKE."""
    return isinstance(error, apsw.CorruptError) and "non-deterministic functions" in str(error)


class WriterLike:
    """The state of LIKE on the writer connection."""

    def __init__(self, query: InternalQuery, flush: Callable[[], None]) -> None:
        self._query = query
        self._flush = flush
        self.is_case_sensitive = False
        """The case_sensitive_like setting of the client whose statements are running."""
        self.is_replaced = False
        """Whether the PRAGMA has replaced the like() function. If so, the writer must reconnect."""

    def prepare(self, sql: str, schema: Schema) -> None:
        """Apply the client's setting before a statement, or raise StatementFailure."""
        if not self.is_case_sensitive or not (schema.uses_like or _LIKE.search(sql)):
            return
        if schema.stores_like:
            raise StatementFailure(LIKE_IS_STORED, ran=False)
        # A savepoint closes the blob handle of an R-tree, which would block the replacement. It
        # also flushes full-text tables, which a replay must know even if the statement fails.
        self._flush()
        self._query("SAVEPOINT raftsql_like")
        self._query("RELEASE raftsql_like")
        if not self.is_replaced:
            self.is_replaced = True
            self._query(ENABLE_SQL, can_cache=False)
