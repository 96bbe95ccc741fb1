"""Limits the memory that SQLite adds to the parsed schema while it compiles statements.

SQLite keeps the columns of each view and the actions of each foreign key that a statement has used,
even if the statement failed. They can be thousands of times larger than their definitions, and only
reloading the schema frees them. Each node therefore reloads a bloated schema when its transaction
ends, and the leader limits how much one transaction can add.
"""

from __future__ import annotations

from typing import Final

import apsw

from raftsql.engine.errors import StatementFailure
from raftsql.engine.statements.schema_rules import MAX_SCHEMA_BYTES
from raftsql.sql.commands import ErrorCode, Failed

BLOATED_BYTES: Final = 2 * MAX_SCHEMA_BYTES
"""The size above which a node reloads the schema."""

MAX_EXPANDED_BYTES: Final = 4 * MAX_SCHEMA_BYTES
"""The size above which the leader compiles no more statements in the open transaction."""

TOLERANCE_BYTES: Final = 16 << 20
"""Measuring visits the whole schema, so it waits until SQLite's memory has changed by this much."""

_TOO_LARGE: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_TOOBIG,
    "the views and foreign keys that this transaction uses need more than"
    f" {MAX_EXPANDED_BYTES >> 20} MiB of memory; split the transaction, or simplify them",
)


class SchemaMemory:
    """The approximate size of one connection's parsed schema."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.reset()

    def reset(self) -> None:
        """Forget the last measurement, because SQLite has reloaded the schema."""
        self._bytes, self._process_bytes = 0, apsw.memory_used()

    def measure(self) -> None:
        """Update the size after SQLite has compiled a statement."""
        process_bytes = apsw.memory_used()
        if abs(process_bytes - self._process_bytes) > TOLERANCE_BYTES:
            self._process_bytes = process_bytes
            self._bytes, _ = self._connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)

    @property
    def is_bloated(self) -> bool:
        """Whether the schema must be reloaded. Any thread may read this property."""
        return self._bytes > BLOATED_BYTES

    def check(self) -> None:
        """Raise StatementFailure if a client may not compile another statement."""
        if self._bytes > MAX_EXPANDED_BYTES:
            raise StatementFailure(_TOO_LARGE, ran=False)
