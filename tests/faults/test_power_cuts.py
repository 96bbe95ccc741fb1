"""All nodes lose power, on real file systems."""

import subprocess
import sys

import pytest

from benchmarks.availability import hosts
from tests.faults.nodes import PROJECT

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not hosts.is_possible(), reason="needs root, FUSE and loop devices"),
]


def cut_power(*arguments: str) -> tuple[int, str]:
    """Return the exit status and the output. The program moves into its own namespaces."""
    command = [sys.executable, "-m", "tests.faults.power_cuts", *arguments]
    with subprocess.Popen(command, cwd=PROJECT, stdout=subprocess.PIPE, text=True) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()  # After a timeout, SIGKILL would leave the nodes running.
    return process.returncode, output


def test_power_cuts_in_checkpoints_and_restores_lose_no_acknowledged_write() -> None:
    status, output = cut_power()
    assert (status, output.count("intact")) == (0, 15), output


def test_power_cuts_lose_data_if_checkpoints_omit_their_syncs() -> None:
    status, output = cut_power("--without-syncs")
    assert status == 1
    assert "Data was lost" in output
