"""Reads the committed entries that a node can't apply, while the node waits for a repair.

The node needs two things from those entries. It must learn whose data an operator has chosen to
keep. It also still authenticates clients, so it must follow the changes to the users.
"""

from contextlib import suppress
from typing import Final

import msgspec

from raftsql.engine.statements.headers import COMMAND, HEADER_BYTES, header_of, kind_of
from raftsql.raft.interface import LogView
from raftsql.raft.messages import Entry, NodeId
from raftsql.sql.access import NO_USERS, Access, InvalidAccessChange, apply_change, decode_change
from raftsql.sql.commands import CommandKind, decode_number, texts_of, user_of

STEP_BYTES: Final = 1 << 20
STEP_ENTRIES: Final = 4_096
"""Maximum number of entries that one call of `read` examines. `STEP_BYTES` limits their size."""

MAX_STATEMENT_CHARACTERS: Final = 2_000


class Choice(msgspec.Struct, frozen=True):
    """A KEEP_DATA entry."""

    index: int
    node: NodeId


class Lookahead:
    """What the committed log says beyond the database's applied index."""

    def __init__(self, log: LogView) -> None:
        self._log = log
        self._start = 0
        self.index = 0
        """The last entry that has been read."""
        self.access = NO_USERS
        """The users and grants at `index`."""
        self.choice: Choice | None = None
        """The last KEEP_DATA entry."""
        self.last_change = 0
        """The index of the last entry that has set `access` or `choice`."""
        self.statement = ""
        """The SQL of the first unapplied statement or transaction."""

    def read(self, applied: int, access: Access) -> bool:
        """Read some more entries, and return whether all committed entries have been read.

        `applied` and `access` describe the database. If it has changed, reading starts over.
        """
        if applied != self._start or not self.index:
            self._start = self.index = applied
            self.access = access
            self.choice = None
            self.statement = ""
        log = self._log
        if self.index < log.committed:
            entries = log.slice(
                self.index + 1, log.committed, max_bytes=STEP_BYTES, max_entries=STEP_ENTRIES
            )
            for entry in entries:
                if entry.kind == COMMAND:
                    self._examine(entry)
            self.index = entries[-1].index
        return self.index >= log.committed

    def _examine(self, entry: Entry) -> None:
        kind = kind_of(entry.payload)
        body = memoryview(entry.payload)[HEADER_BYTES:]
        if kind is CommandKind.KEEP_DATA:
            self.choice = Choice(entry.index, decode_number(body))
            self.last_change = entry.index
        elif kind is CommandKind.ACCESS:
            user = user_of(header_of(entry.payload).settings)
            with suppress(InvalidAccessChange, msgspec.MsgspecError):  # The change has no effect.
                change = decode_change(body)
                self.access = apply_change(self.access, change, by=user, index=entry.index)
                self.last_change = entry.index
        elif not (self.statement or self.choice):
            sql = "; ".join(text for text, _ in texts_of(kind, body))
            self.statement = sql[:MAX_STATEMENT_CHARACTERS]
