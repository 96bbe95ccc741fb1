"""Reads what a statement uses from its bytecode, in which SQLite has resolved every name and
expanded every view, trigger and generated column."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import apsw

MAX_INSTRUCTIONS: Final = 1_000_000
"""Maximum size of a program that VACUUM or the check of a backup compiles. Both compile all of a
table's generated columns, which the leader may have compiled only one at a time. That could take
gigabytes."""

_UNCHANGED: Final = 1
"""The flag of a VColumn instruction that only passes a column back to the table in an UPDATE."""


@dataclass
class Uses:
    """What a statement uses. A virtual table is identified by its memory address."""

    tables: set[str] = field(default_factory=set)
    """The virtual tables that the statement opens."""
    columns: set[tuple[str, int]] = field(default_factory=set)
    """The virtual tables and column numbers that the statement reads."""
    plans: set[tuple[str, int]] = field(default_factory=set)
    """The virtual tables that the statement searches, each with the number of its plan."""
    functions: set[str] = field(default_factory=set)
    """The uppercase names of the scalar functions that the statement calls."""


def inspect_bytecode(connection: apsw.Connection, sql: str) -> Uses:
    """Compile one statement without running it. `sql` must not start with a semicolon.

    This resets SQLite's own changes(), on which no statement depends (see `ClientCounters`).
    """
    uses = Uses()
    # A trigger reuses cursor numbers, but it opens each cursor before it reads from the cursor.
    tables: dict[int, str] = {}
    integers: dict[int, int] = {}  # The last constant in each register.
    for _, opcode, p1, p2, p3, operand, flags, _ in _instructions(connection, sql):
        if opcode == "Integer":
            integers[p2] = p1
        elif opcode == "VFilter":
            uses.plans.add((tables[p1], integers[p3]))
        elif opcode == "VOpen":
            tables[p1] = operand
            uses.tables.add(operand)
        elif opcode == "VColumn" and flags != _UNCHANGED:
            uses.columns.add((tables[p1], p2))
        elif opcode in ("Function", "PureFunc"):
            uses.functions.add(operand.partition("(")[0].upper())
    return uses


def _instructions(connection: apsw.Connection, sql: str) -> Iterator[Any]:
    """Yield the instructions of a statement and its triggers, except some that load a literal."""
    unbound = apsw._null_bindings  # type: ignore[attr-defined] # As in apsw.ext.
    cursor = connection.execute(f"EXPLAIN {sql}", unbound, can_cache=False)
    while True:
        try:
            yield next(cursor)
        except UnicodeDecodeError:  # EXPLAIN shows a BLOB literal as text. Continue after that row.
            continue
        except StopIteration:
            return
