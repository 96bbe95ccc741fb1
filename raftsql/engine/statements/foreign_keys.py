"""Applies a client's foreign key settings on the shared writer connection.

Writes from several clients share one SQLite transaction, so deferred foreign keys are checked after
each write instead of at COMMIT. `drop_table.py` explains the rules for DROP TABLE.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Any

import apsw

from raftsql.engine.errors import FOREIGN_KEY_FAILED, StatementFailure
from raftsql.engine.sqlite.connection import InternalQuery
from raftsql.engine.statements.drop_table import cascade_error, drop_settings, enforces_foreign_keys
from raftsql.sql.classify import leading_word
from raftsql_common.stored_types import Failed


class ForeignKeys:
    """The foreign key rules for the client whose statements are running."""

    def __init__(self, connection: apsw.Connection, query: InternalQuery) -> None:
        self._connection = connection
        self._query = query
        self.defers_all = False
        """Whether the client has set PRAGMA defer_foreign_keys."""
        self.drops_may_cascade = False
        """Whether the client's settings let DROP TABLE change rows in other tables."""

    def settings_for(self, sql: str) -> AbstractContextManager[None]:
        """Return a context that configures the connection for a statement."""
        if leading_word(sql) != "DROP":
            return nullcontext()
        return drop_settings(self._connection, sql, may_cascade=self.drops_may_cascade)

    def check_drop(self, table: str) -> None:
        """Raise StatementFailure if dropping a table would cascade unexpectedly.

        The check may scan whole tables, so it can be interrupted, unlike an internal query. The
        caller must disable the authorizer.
        """

        def query(sql: str) -> list[Any]:
            return self._connection.execute(sql, can_cache=False).fetchall()

        if self.drops_may_cascade or not enforces_foreign_keys(self._connection):
            return
        if error := cascade_error(query, table):
            raise StatementFailure(error, ran=False)

    def deferred_error(self, *, may_have_deferred: bool) -> Failed | None:
        """Return the error that COMMIT would raise now because of deferred foreign keys.

        SQLite keeps a count of the unresolved violations. If a statement inserts the missing parent
        of rows that were already orphans, the count becomes negative. COMMIT would then fail, or
        miss a later violation. If there is no violation, this method therefore resets the count by
        turning deferral off.
        """
        violations, _ = self._connection.status(apsw.SQLITE_DBSTATUS_DEFERRED_FKS)
        if violations:
            return FOREIGN_KEY_FAILED
        if may_have_deferred or self.defers_all:
            # This PRAGMA takes effect when it is compiled. Running it would also expire every
            # prepared statement.
            self._query("EXPLAIN PRAGMA defer_foreign_keys = OFF", can_cache=False)
            if self.defers_all:
                self._query("EXPLAIN PRAGMA defer_foreign_keys = ON", can_cache=False)
        return None
