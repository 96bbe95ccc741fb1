"""Tests that the examples start a temporary cluster and stop it when they exit."""

import re
import signal
import subprocess
from urllib.request import urlopen

import pytest

from tests.support.marks import nightly
from tests.support.ports import free_port

pytest.importorskip("sqlalchemy")

from examples.cluster import without_password
from tests.examples.conftest import Start
from tests.support.nodes import raftsql
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def first_line(process: subprocess.Popen[str], pattern: str) -> str:
    """Read the process's output, and return the first match of `pattern`."""
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if match := re.search(pattern, line):
            return match[0]
    raise AssertionError(f"no {pattern} in: {''.join(lines)}")


def is_serving(page: str) -> bool:
    try:
        with urlopen(page, timeout=10) as response:
            return b"Box office" in response.read()
    except OSError:
        return False


@pytest.mark.nightly
@pytest.mark.parametrize("signum", [*nightly(signal.SIGINT), signal.SIGTERM])
def test_signal_stops_example_and_its_nodes(start: Start, signum: signal.Signals) -> None:
    process = start("settings", "--changes", "100000")
    node = first_line(process, r"127\.0\.0\.1:\d+")
    process.send_signal(signum)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 0, output
    assert "Traceback" not in output
    assert raftsql("status", "--url", node).returncode == 3, "the node is still running"


@pytest.mark.parametrize(
    ("name", "flags", "expected"),
    [
        ("settings", ["--changes", "3"], "wrote 2 as version 3; read 2 at"),
        *nightly(
            ("tasks", ["--tasks", "20", "--kills", "1", "--lease", "1"], "20 tasks done"),
            ("failover", [], " 0 lost, 0 duplicated"),
        ),
    ],
)
def test_example_runs_to_completion(
    start: Start, name: str, flags: list[str], expected: str
) -> None:
    process = start(name, *flags)
    output, _ = process.communicate(timeout=100)
    assert process.returncode == 0, output
    assert expected in output


@pytest.mark.nightly
def test_web_example_serves_until_interrupted(start: Start) -> None:
    port = free_port()
    process = start("web", "--port", str(port))
    url = first_line(process, r"raftsql://\S+")
    page = f"http://127.0.0.1:{port}/"
    wait_until(lambda: process.poll() is not None or is_serving(page), "the page")
    process.send_signal(signal.SIGINT)
    output, _ = process.communicate(timeout=30)
    assert process.returncode == 0, output
    assert "Traceback" not in output
    assert raftsql("status", "--url", url).returncode == 3


@pytest.mark.parametrize("url", ["raftsql://ada:se@cret@a:1/", "raftsql://a:1/?password=se@cret"])
def test_displayed_url_has_no_password(url: str) -> None:
    assert without_password(url) == "raftsql://a:1/"
