"""A virtual clock that replaces the clocks of the `time` module."""

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import Any

START_NS = 10**12
EPOCH_NS = 1_800_000_000 * 10**9
MARGIN_NS = 10
"""Added to each step, so that rounding doesn't decide whether a timer at its end is due."""


class Clock:
    """A clock that stands still until it is advanced, so that running code takes no time."""

    def __init__(self) -> None:
        self.now_ns = START_NS

    def reset(self) -> None:
        self.now_ns = START_NS

    def advance(self, milliseconds: float) -> None:
        self.now_ns += int(milliseconds * 1e6) + MARGIN_NS

    def install(self) -> None:
        """Replace the real clocks. Modules bind them by name, so import raftsql only afterward."""
        assert "raftsql" not in sys.modules, "raftsql was imported before the clock was replaced"
        vars(time).update(self._functions())

    @contextmanager
    def installed_in_raftsql(self) -> Iterator[None]:
        """Replace the clocks only for a block, and only in raftsql's modules that are imported."""
        from unittest.mock import patch  # This imports modules that must not precede `install`.

        functions = self._functions()
        replacements = {id(getattr(time, name)): virtual for name, virtual in functions.items()}
        replacements[id(time)] = SimpleNamespace(**vars(time) | functions)
        modules = [each for name, each in sys.modules.copy().items() if name.startswith("raftsql")]
        with ExitStack() as patches:
            patches.enter_context(patch("raftsql.replica.loop._clock_ns", lambda: self.now_ns))
            for module in modules:
                for name, value in vars(module).copy().items():
                    if id(value) in replacements:
                        patches.enter_context(patch.object(module, name, replacements[id(value)]))
            yield

    def _functions(self) -> dict[str, Any]:
        return {
            "monotonic": lambda: self.now_ns / 1e9,
            "monotonic_ns": lambda: self.now_ns,
            "perf_counter": lambda: self.now_ns / 1e9,
            "perf_counter_ns": lambda: self.now_ns,
            "clock_gettime_ns": lambda _: self.now_ns,
            "time": lambda: (EPOCH_NS + self.now_ns) / 1e9,
            "time_ns": lambda: EPOCH_NS + self.now_ns,
            "thread_time": lambda: 0.0,
            "process_time": lambda: 0.0,
        }
