"""Counts the calls of raftsql's Python functions on one node.

A *first call* is the first call of a function since the node or one of its threads woke up. It
costs several times as much as a repeated call, because the function has left the CPU's caches.

The counts leave out the standard library.
"""

from collections import Counter
from types import CodeType, FrameType

PACKAGES = ("raftsql.", "raftsql_common.", "namedtuple_")
"""The prefixes of the counted modules. The last one covers the constructors of named tuples."""


class CallCounter:
    def __init__(self) -> None:
        self.calls = Counter[str]()
        self.first_calls = Counter[str]()
        self._called: set[CodeType] = set()

    def wake_up(self) -> None:
        self._called.clear()

    def trace(self, frame: FrameType, event: str, argument: object) -> None:
        """Count a call, or the resumption of a generator. Pass this method to `sys.settrace`."""
        module, code = frame.f_globals.get("__name__", ""), frame.f_code
        if module.startswith(PACKAGES):
            name = f"{module}:{code.co_qualname}"
            self.calls[name] += 1
            if code not in self._called:
                self._called.add(code)
                self.first_calls[name] += 1

    def divided_by(self, operations: int) -> dict[str, dict[str, float]]:
        """Return the counts per operation, by kind of count and function."""
        return {
            kind: {function: number / operations for function, number in counts.items()}
            for kind, counts in (("calls", self.calls), ("first calls", self.first_calls))
        }
