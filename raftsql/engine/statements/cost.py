"""Decides from a statement's bytecode whether it is cheap enough for the event loop.

Handing a job to the writer thread costs more than a small INSERT, so cheap statements run in the
event loop. However, the event loop also sends Raft's heartbeats, and a write cannot be moved to the
thread once it has started. A statement therefore runs in the event loop only if its bytecode is
short and uses no table scans, triggers, virtual tables, or functions that could be slow or return
large values. Such a statement touches a fixed number of rows, however large the database is, and
changes at most one existing row. For huge rows, see `replica/write_queue/writer_executor.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

MAX_CHEAP_INSTRUCTIONS: Final = 200
"""Maximum length of a cheap statement's bytecode."""

MAX_CHEAP_STATEMENTS: Final = 256
"""Maximum number of cheap statements that run in the event loop as one job."""

MAX_CHEAP_BYTES: Final = 64 << 10
"""Maximum total size in bytes of the SQL and parameters of one job in the event loop."""

MAX_CHEAP_SECONDS: Final = 0.1
"""Maximum duration of work that still counts as cheap after it has run."""

# fmt: off
_CHEAP_OPCODES: Final = frozenset({
    # Control flow.
    "Init", "Transaction", "TableLock", "Goto", "Halt", "HaltIfNull", "Noop", "Explain", "If",
    "IfNot", "IfPos", "IsNull", "NotNull", "IsType", "Eq", "Ne", "Lt", "Le", "Gt", "Ge",
    "DecrJumpZero", "OffsetLimit", "Once", "ResultRow", "InitCoroutine", "Yield", "EndCoroutine",
    # Values.
    "Variable", "Integer", "Int64", "Real", "String8", "Blob", "Null", "SoftNull", "Copy", "SCopy",
    "IntCopy", "Move", "Affinity", "RealAffinity", "TypeCheck", "MustBeInt", "Cast", "CollSeq",
    "Add", "AddImm", "Subtract", "Multiply", "Divide", "Remainder", "And", "Or", "Not", "IsTrue",
    "ZeroOrNull", "BitAnd", "BitOr", "BitNot", "MemMax",
    # Single rows.
    "OpenRead", "OpenWrite", "OpenEphemeral", "Close", "SeekRowid", "SeekGE", "SeekGT", "SeekLE",
    "SeekLT", "IdxGE", "IdxGT", "IdxLE", "IdxLT", "DeferredSeek", "FinishSeek", "NotExists",
    "NoConflict", "Found", "NotFound", "Rewind", "Last", "Column", "Rowid", "IdxRowid", "NewRowid",
    "MakeRecord", "Insert", "IdxInsert", "Delete", "IdxDelete", "FkCounter", "FkIfZero", "FkCheck",
})

# This is stricter than the list for reads in `sql/cost.py`. The writer connection has no small
# limit on the size of values, so functions that make a value longer are left out.
_CHEAP_FUNCTIONS: Final = frozenset({
    "abs", "current_date", "current_time", "current_timestamp", "date", "datetime", "julianday",
    "length", "max", "min", "nullif", "random", "round", "time", "typeof", "unixepoch",
})
# fmt: on


def is_cheap(program: Sequence[Any]) -> bool:
    """Return whether a statement may run in the event loop, given the rows of its EXPLAIN."""
    if len(program) > MAX_CHEAP_INSTRUCTIONS:
        return False
    # One coroutine produces the rows of VALUES. Nested ones could multiply their rows.
    coroutines = sum(opcode == "InitCoroutine" for _, opcode, *_ in program)
    # SQLite also uses Delete for an update or a replacement, to call the preupdate hook.
    changes_existing_row = any(opcode == "Delete" for _, opcode, *_ in program)
    if coroutines > (0 if changes_existing_row else 1):
        return False
    temporary = {p1 for _, opcode, p1, *_ in program if opcode == "OpenEphemeral"}
    prologue = program[0][3]  # The address that the first instruction jumps to.
    for address, opcode, cursor, _, _, operand, *_ in program:
        if opcode in ("Function", "PureFunc"):
            is_allowed = operand.partition("(")[0] in _CHEAP_FUNCTIONS
        elif opcode == "Next":
            # RETURNING loops over its own rows, and AUTOINCREMENT over sqlite_sequence.
            is_allowed = (
                cursor in temporary or address >= prologue or _counts_orphans(program, address)
            )
        else:
            is_allowed = opcode in _CHEAP_OPCODES
        if not is_allowed:
            return False
    return True


def _counts_orphans(program: Sequence[Any], next_address: int) -> bool:
    """Return whether a loop only counts the index entries that refer to a new parent key.

    The bytecode of an INSERT has such a loop for each deferred foreign key that refers to the
    target table. SQLite skips the loop unless a violation is pending, and the loop visits only rows
    that had no parent.
    """
    start = program[next_address][3]
    body = program[start:next_address]
    return [row[1] for row in body] == ["IdxGT", "FkCounter"] and body[1][3] == -1
