"""A fixture that runs the examples as subprocesses."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

import pytest

ROOT = Path(__file__).parents[2]


class Start(Protocol):
    """A function that starts an example. Without `url`, the example starts its own cluster."""

    def __call__(self, name: str, *flags: str, url: str = "") -> subprocess.Popen[str]: ...


@pytest.fixture
def start() -> Iterator[Start]:
    """Yield a function that starts an example.

    All started examples are stopped when the test ends.
    """
    started: list[subprocess.Popen[str]] = []

    def start_example(name: str, *flags: str, url: str = "") -> subprocess.Popen[str]:
        environment = {n: v for n, v in os.environ.items() if n != "EXAMPLE_URL"}
        environment["RAFTSQL_URL"] = "unusable://"  # The examples must ignore it.
        process = subprocess.Popen(
            [sys.executable, "-m", f"examples.{name}", *flags],
            cwd=ROOT, env=environment | ({"EXAMPLE_URL": url} if url else {}),
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            start_new_session=True,
        )  # fmt: skip
        started.append(process)
        return process

    yield start_example
    for process in started:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)  # Like Ctrl-C, which also reaches gunicorn.
            process.communicate(timeout=30)
        assert process.stdout is not None
        process.stdout.close()
