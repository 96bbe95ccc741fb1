"""Makes a client's savepoints end with its COMMIT.

The commands of several clients share one SQLite transaction, on the leader and in a replay. A
savepoint that outlived its command would let the next client roll that command back. Before a
client's first savepoint, the engine therefore opens an *outer savepoint*. Releasing it at the end
of the command releases all of the client's savepoints, whatever their names and their number.

A trial on top of other commands opens the outer savepoint at its start, and rolls back to it.
"""

from typing import Final

from raftsql.engine.sqlite.authorizer import OUTER_SAVEPOINT
from raftsql.engine.sqlite.connection import InternalQuery

_OPEN: Final = f'SAVEPOINT "{OUTER_SAVEPOINT}"'

_ROLL_BACK: Final = f'ROLLBACK TO "{OUTER_SAVEPOINT}"'

_RELEASE: Final = f'RELEASE "{OUTER_SAVEPOINT}"'


class OuterSavepoint:
    """The savepoint around those of the client whose statements are running."""

    def __init__(self, query: InternalQuery) -> None:
        self._query = query
        self.is_open = False
        """Whether the savepoint exists. `Writer.roll_back` clears this field."""

    def open(self) -> None:
        """Open the savepoint, unless it is open. Virtual tables must have no buffered rows."""
        if not self.is_open:
            self.is_open = True
            self._query(_OPEN)

    def release(self) -> None:
        """Release the savepoint if it is open. Virtual tables must have no buffered rows."""
        if self.is_open:
            self.is_open = False
            self._query(_RELEASE)

    def roll_back(self) -> None:
        """Undo the statements since `open`, and release the savepoint."""
        self._query(_ROLL_BACK)
        self.release()
