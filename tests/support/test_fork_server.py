"""Tests that a forked process behaves like a `subprocess.Popen`."""

import os
import subprocess

from tests.support.fork_server import ForkedProcess


def test_ignores_signal_after_exit_whose_code_has_not_arrived() -> None:
    with subprocess.Popen(["true"]) as child:
        child.wait()
    reader, writer = os.pipe()
    process = ForkedProcess(["true"], child.pid, reader)
    with open(writer, "wb") as exit_code:
        process.terminate()
        assert process.poll() is None
        exit_code.write(b"0")
    assert process.wait() == 0
