"""Fails a test if one of its nodes has an incident that the test has not declared.

An incident is an exit, a traceback, or a log record at the level ERROR or CRITICAL. Failover and
retries hide most of them from clients, so a test's own assertions would pass.

All processes of a node share its log. The node logs an error with the exit status if the process of
one of its databases exits. Python's fault handler reports a crash of any other process, such as a
read worker.
"""

import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.support.fork_server import ForkedProcess

type Process = subprocess.Popen[bytes] | ForkedProcess

# Patterns for the errors that several tests provoke.
CORRUPTED_DATABASE: Final = "the database is corrupted"
DIVERGED_STATEMENT: Final = "a statement (changes different rows|fails) on this node"
DIVERGED_CHECKSUM: Final = "replicas have diverged|its data differs from the majority"
KEPT_DATA: Final = "an operator has chosen to keep the data|fails on the kept data"
WRONG_CLOCK: Final = "the system clock differs"

MAX_REPORTED: Final = 20

_TRACEBACK: Final = "Traceback (most recent call last):"
_RECORD_START: Final = re.compile(
    r'\d{4}-\d\d-\d\dT|\{"time"|raftsql \w+: |Fatal Python error|Exception (ignored|in thread)'
)
_INCIDENT: Final = re.compile(
    r"""
    ^\S+Z\ (ERROR|CRITICAL)
    | ^\{"time".*("level":\ "(error|critical)"|"trace":)
    | ^(\ \ \+\ Exception\ Group\ )?Traceback\ \(
    | ^Exception\ ignored
    | ^Fatal\ Python\ error
    | ^raftsql\ up:\ node\ \d+\ (was\ killed|exited)
    """,
    re.MULTILINE | re.VERBOSE,
)

os.environ["PYTHONFAULTHANDLER"] = "1"


class UndeclaredIncidents(AssertionError):
    def __init__(self, incidents: list[str]) -> None:
        heading = f"undeclared incidents ({len(incidents)}); see tests/README.md#incidents"
        super().__init__("\n".join([heading, *incidents[:MAX_REPORTED]]))


class Monitor:
    """Finds the incidents of one node, across its restarts."""

    def __init__(self, log: Path) -> None:
        self.log = log
        self._offset = log.stat().st_size if log.exists() else 0
        self._patterns: set[str] = set()
        self._exits: dict[Process, set[int]] = {}
        """The declared exit codes of each process whose exit has not been examined yet."""

    def watch(self, process: Process) -> None:
        """Watch a process that writes to the log."""
        self._exits[process] = set()
        active.add(self)

    def expect_errors(self, *patterns: str) -> None:
        """Declare the records and tracebacks that contain one of these regular expressions."""
        self._patterns.update(patterns)

    def expect_exit(self, process: Process, *codes: int) -> None:
        """Declare that a process may exit with one of these codes. A signal's code is negative."""
        if process in self._exits:
            self._exits[process].update(codes)

    def take_incidents(self) -> list[str]:
        """Return the undeclared incidents since the previous call."""
        incidents = [*self._undeclared_exits(), *self._undeclared_records()]
        return [f"{self.log.stem}: {incident}" for incident in incidents]

    def _undeclared_exits(self) -> Iterator[str]:
        for process, declared in list(self._exits.items()):
            if (code := process.poll()) is not None:
                del self._exits[process]
                if code not in declared:
                    yield f"exited with code {code}"
        if not self._exits:
            active.discard(self)

    def _undeclared_records(self) -> Iterator[str]:
        for record in filter(_INCIDENT.search, _records(self._new_lines())):
            if not any(re.search(pattern, record) for pattern in self._patterns):
                yield record.rstrip()

    def _new_lines(self) -> list[str]:
        lines = []
        with suppress(FileNotFoundError), self.log.open("rb") as file:
            file.seek(self._offset)
            *lines, _incomplete = file.read().split(b"\n")
        self._offset += sum(len(line) + 1 for line in lines)
        return [line.decode(errors="replace") + "\n" for line in lines]


active: Final[set[Monitor]] = set()
"""The monitors that are watching a process. They are checked after every test."""


def check(monitors: Iterable[Monitor]) -> None:
    """Raise UndeclaredIncidents if there have been any since the previous check."""
    if incidents := [each for monitor in list(monitors) for each in monitor.take_incidents()]:
        raise UndeclaredIncidents(incidents)


def monitors_of_up(directory: Path, nodes: int) -> list[Monitor]:
    """Return monitors for the logs of the nodes that `raftsql up` is about to start."""
    return [Monitor(directory / f"node{number}.log") for number in range(1, nodes + 1)]


def _records(lines: list[str]) -> list[str]:
    """Group lines into records, each with at most one chain of exceptions."""
    records = [""]
    for line in lines:
        is_second_traceback = line.startswith(_TRACEBACK) and _TRACEBACK in records[-1]
        is_chained = records[-1].endswith(":\n\n")
        if _RECORD_START.match(line) or (is_second_traceback and not is_chained):
            records.append("")
        records[-1] += line
    return records
