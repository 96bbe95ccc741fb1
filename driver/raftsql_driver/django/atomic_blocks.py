"""Keeps a generator's `atomic()` block from ending the work of other blocks.

`atomic()` always ends the innermost block of the current thread's connection, which may not be its
own if a generator is involved. Django has no hook for the start or the end of a block, except that
it appends to the list `atomic_blocks`, and pops from it.
"""

import sys
from typing import Any, Final

from django.db.transaction import TransactionManagementError

from raftsql_driver.transactions.control import TransactionControl
from raftsql_driver.transactions.open_block import OpenBlock

KEPT_SAVEPOINT: Final = ""
"""Replaces the ID of a savepoint that must not be rolled back."""


class AtomicBlocks(list[Any]):
    """A connection's `Atomic` objects. Loses the transaction if one of them can't end safely."""

    def __init__(self, transactions: TransactionControl, savepoint_ids: list[str | None]) -> None:
        self._transactions, self._savepoint_ids = transactions, savepoint_ids
        self.open: list[OpenBlock] = []
        self.has_lost_writes = False
        """Whether a closed generator has rolled back its caller's writes, unknown to the caller."""

    def append(self, atomic: Any) -> None:
        self._transactions.enter_block(block := OpenBlock(sys._getframe(2)))
        self.open[len(self) :] = [block]
        super().append(atomic)

    def pop(self, _: Any = -1) -> Any:
        arguments = sys._getframe(1).f_locals  # Those of `Atomic.__exit__`.
        atomic, kind = arguments.get("self"), arguments.get("exc_type")
        if atomic not in self and OpenBlock(sys._getframe(2)).frame is not None:
            raise TransactionManagementError("a generator's atomic() block ended in another thread")
        index = max((n for n, each in enumerate(self) if each is atomic), default=len(self) - 1)
        block, *later = self.open[index : len(self)]
        if later:  # Django ends the last block instead, which then takes the place of this one.
            is_harmless = kind is None and len(later) == 1 and block.first_guest > later[0].number
            if block.last_write or (block.first_guest and not is_harmless):
                self._transactions.abandon_blocks()
                later[0].first_guest = block.first_guest or later[0].first_guest
        elif kind is not None and block.first_guest and self._savepoint_ids:
            if kind is GeneratorExit and not block.last_write:
                self._savepoint_ids[-1] = KEPT_SAVEPOINT
            else:
                self._transactions.abandon_blocks()
        if kind is GeneratorExit and not self._savepoint_ids:
            self.has_lost_writes |= bool(block.first_guest)
        return self.remove_at(index)

    def remove_at(self, index: int) -> Any:
        self._transactions.blocks.pop(self.open.pop(index), None)
        return super().pop(index)
