"""The rule for `with connection.transaction():` and `with connection:`.

As in psycopg, a block contains every statement that runs while it is open, whichever code runs it.
A block that ends in order keeps those statements, or undoes them if it has failed.

A block can't end in order if a later block is still open, or if it must not wait for the network,
because its generator is closed or a signal interrupts it. If such a block is the outermost one or
contains a write, its transaction is lost. Every block and statement that is still inside raises
`TransactionLost`. Once those blocks have ended, the connection works again.

Closing a generator raises nothing, so the next statement reports the loss. It doesn't if only the
generator has written, as in a stream whose client has disconnected.

`with connection:` has no savepoint. Inside `transaction()`, it therefore can't undo a write without
losing the transaction. Elsewhere it commits or rolls back whatever is open, as in sqlite3. It may
even end before a later `with connection:`, unless that one's generator has written.
"""

from inspect import CO_ASYNC_GENERATOR, CO_GENERATOR
from types import FrameType


class OpenBlock:
    """One run of a block. `TransactionControl` applies the rule to it."""

    savepoint: str | None = None
    """The savepoint's name, an empty string if the block began the transaction, or None for
    `with connection:`."""
    has_joined = True
    """Whether the transaction belongs to code outside the block. A proxy hides the block's start,
    so this is the default."""
    earlier_writes = 0
    """The number of writes that the transaction had when the block began."""
    has_generator_written = False
    """Whether a write has run while the block's generator was running."""
    has_consumer_written = False
    """Whether any other write has run inside the block."""

    def __init__(self, frame: FrameType | None = None) -> None:
        self._generator = _generator_of(frame)

    def note_write(self) -> None:
        if self._generator is not None and self._generator.f_back is not None:
            self.has_generator_written = True
        else:
            self.has_consumer_written = True

    def note_end_of_transaction(self) -> None:
        """Make the block end the next transaction, because code inside it has ended this one."""
        self.savepoint, self.earlier_writes = None, 0
        self.has_joined = self.has_generator_written = self.has_consumer_written = False


def _generator_of(frame: FrameType | None) -> FrameType | None:
    """Return `frame` if it is a generator's. A `@contextmanager` stands for its user's frame."""
    if frame is None or not frame.f_code.co_flags & (CO_GENERATOR | CO_ASYNC_GENERATOR):
        return None
    if (caller := frame.f_back) and caller.f_code.co_name in ("__enter__", "__aenter__"):
        return _generator_of(caller.f_back)
    return frame
