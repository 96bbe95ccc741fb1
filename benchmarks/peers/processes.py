"""Starts and stops the server processes of another database in a temporary directory."""

from __future__ import annotations

import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from benchmarks.work import Client
from tests.support.usage import family

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 15.0


class NotInstalled(Exception):
    """The database is not installed. The error message contains the name of the database."""


class ServerProcesses:
    """The base class for the server processes of another database."""

    clients: Sequence[Client] = ()
    stop_signal = signal.SIGTERM

    def __init__(self) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="raftsql-peer-")
        self.directory = Path(self._temporary.name)
        self._processes: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> ServerProcesses:
        try:
            self.begin()
        except BaseException:
            self.__exit__()
            raise
        return self

    def begin(self) -> None:
        """Start the servers and set `clients`."""
        raise NotImplementedError

    def __exit__(self, *_: object) -> None:
        for process in reversed(self._processes):
            process.send_signal(self.stop_signal)
        for process in reversed(self._processes):
            try:
                process.wait(STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        self._temporary.cleanup()

    def pids(self) -> list[int]:
        """Return the process IDs of the servers and their descendants."""
        return family(process.pid for process in self._processes if process.poll() is None)

    def spawn(self, *command: str, **options: Any) -> None:
        """Start a server and redirect its output to a log file."""
        number = len(self._processes) + 1
        with (self.directory / f"server{number}.log").open("ab") as log:
            self._processes.append(subprocess.Popen(command, stdout=log, stderr=log, **options))

    def until(self, ready: Callable[[], object], label: str) -> None:
        """Poll until `ready` returns true. `label` describes the condition in the error message."""
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            if any(process.poll() is not None for process in self._processes):
                break
            if ready():
                return
            time.sleep(0.1)
        logs = "\n".join(
            path.read_text(errors="replace")[-500:] for path in self.directory.glob("*.log")
        )
        raise TimeoutError(f"{label} did not become ready: {logs}")
