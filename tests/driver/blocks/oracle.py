"""Records how a program's blocks and writes ended, and checks the stored rows against that.

- Nothing from a failed block or a failed statement is stored.
- What returned normally is stored once its outermost block has committed. A block that ends while
  another one is open is a part of that one.
- If such a part is lost, the program gets an exception.

As in sqlite3, the end of `with connection:` also commits or rolls back the earlier writes of other
such blocks. The oracle allows that, but not for a write in an open `transaction()` block, and not
if the block's generator was closed.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final, Self

INSERT: Final = "INSERT INTO t VALUES(?)"


@dataclass
class History:
    clock: Iterator[int] = field(default_factory=count)
    blocks: list[Scope] = field(default_factory=list)
    writes: dict[int, Scope] = field(default_factory=dict)
    """The scope of each write that returned. A write's value is the time at which it began."""
    last_error: int = -1

    def problems(self, stored: list[int]) -> Iterator[str]:
        if len(stored) > len(set(stored) & self.writes.keys()):
            yield "a write was stored twice, or although it raised"
        for value, scope in self.writes.items():
            blocks = scope.blocks
            outermost = next((n for n, block in enumerate(blocks) if block.is_transaction), 0)
            if value in stored and not any(block.error for block in blocks[outermost:]):
                continue  # `with connection:` begins no transaction, so an inner block may commit.
            if any(block.error for block in blocks):
                if value in stored and not self._may_be_ended(value, blocks, commits=True):
                    yield f"write {value} of a failed block was stored"
            elif value not in stored and not self._may_be_ended(value, blocks, commits=False):
                end = blocks[0].end if blocks else value
                if not self._is_part_of_failure(end, scope.loan):
                    yield f"write {value} was lost"
                elif self.last_error < value:
                    yield f"write {value} was lost with a generator's block, and nothing raised"

    def _is_part_of_failure(self, time: float, loan: Scope | None) -> bool:
        return any(
            block.error
            or self._is_part_of_failure(block.end, loan)
            or self._may_be_ended(time, [block], commits=False)
            for block in self.blocks
            if block.start < time < block.end and block.loan is loan
        )

    def _may_be_ended(self, value: float, blocks: list[Scope], *, commits: bool) -> bool:
        """Return whether another `with connection:` may have committed or undone a write."""
        return any(
            other.manager == "c"
            and other.error is not GeneratorExit
            and (other.error is None) == commits
            and value < other.end
            and any(other.end < block.end for block in blocks)
            and not any(block.is_transaction and other.end < block.end for block in blocks)
            and not (commits and any(block.error and block.end < other.end for block in blocks))
            for other in self.blocks
        )


class Scope:
    """A place in a program. As a context manager, it records the block that it encloses."""

    start = end = math.inf
    error: type[BaseException] | None = None

    def __init__(self, history: History, outer: list[Scope], loan: Any, manager: str = "") -> None:
        self._history, self.manager = history, manager
        self.is_transaction = manager in ("c.transaction()", "wrapped(c)")
        self.loan: Scope | None = self if manager.startswith("pool") else loan
        self.blocks = [*outer, self] if manager else []
        """The blocks around this place in its own function, outermost first."""

    def root(self) -> Self:
        return type(self)(self._history, [], self.loan)

    def block(self, manager: str) -> Self:
        return type(self)(self._history, self.blocks, self.loan, manager)

    def write(self, connection: Any) -> Any:
        connection.execute(INSERT, [value := next(self._history.clock)])
        self._history.writes[value] = self

    def __enter__(self) -> Self:
        self.start = next(self._history.clock)
        self._history.blocks.append(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.end, self.error = next(self._history.clock), kind


class AsyncScope(Scope):
    async def write(self, connection: Any) -> None:
        await connection.execute(INSERT, [value := next(self._history.clock)])
        self._history.writes[value] = self

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(self, *exception: Any) -> None:
        self.__exit__(*exception)
