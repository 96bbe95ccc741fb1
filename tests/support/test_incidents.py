"""The check for exits and errors that a test has not declared."""

import logging
import os
import signal
import traceback
from pathlib import Path

import pytest

from raftsql.server.logs import LogContext, LogFormatter
from tests.support import nodes
from tests.support.incidents import Monitor, UndeclaredIncidents
from tests.support.nodes import Cluster, Nodes, raftsql
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until


@pytest.fixture
def log(tmp_path: Path) -> Path:
    return tmp_path / "node.log"


@pytest.fixture
def monitor(log: Path) -> Monitor:
    return Monitor(log)


def raised(message: str, cause: Exception | None = None) -> Exception:
    try:
        raise OSError(message) from cause
    except OSError as error:
        return error


def record(level: int, message: str, error: Exception | None = None, style: str = "text") -> str:
    details = (type(error), error, error.__traceback__) if error else None
    entry = logging.LogRecord("raftsql", level, "", 0, message, (), details)
    return LogFormatter(style, LogContext).format(entry) + "\n"


@pytest.mark.parametrize("style", ["text", "json"])
@pytest.mark.parametrize(
    ("level", "error"),
    [(logging.ERROR, None), (logging.CRITICAL, None), (logging.WARNING, raised("bug"))],
)
def test_reports_each_error_and_traceback_once(
    monitor: Monitor, log: Path, style: str, level: int, error: Exception | None
) -> None:
    harmless = record(logging.WARNING, "slow: SELECT ' ERROR \nTraceback (most'", style=style)
    log.write_text(harmless + record(level, "job failed", error, style) + harmless)
    (incident,) = monitor.take_incidents()
    assert "job failed" in incident
    assert not monitor.take_incidents()


def test_declaration_covers_only_its_record(monitor: Monitor, log: Path) -> None:
    monitor.expect_errors("injected")
    declared = record(logging.CRITICAL, "stopping", raised("cannot sync", raised("injected")))
    printed = "".join(traceback.format_exception(raised("first bug")))
    log.write_text(declared + printed + declared + record(logging.ERROR, "second bug"))
    first, second = monitor.take_incidents()
    assert "first bug" in first
    assert "second bug" in second


def test_waits_for_the_rest_of_a_line(monitor: Monitor, log: Path) -> None:
    line = record(logging.ERROR, "job failed")
    log.write_text(line[:-5])
    assert not monitor.take_incidents()
    log.write_text(line)
    assert monitor.take_incidents()


@pytest.mark.e2e
@pytest.mark.xfail(raises=UndeclaredIncidents, strict=True, reason="the check must fail this test")
def test_fails_before_its_node_is_closed(cluster: Cluster) -> None:
    with cluster.bootstrap().log.open("a") as log:
        log.write(record(logging.ERROR, "job failed"))


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("number", "code", "is_forked"),
    [
        (signal.SIGSEGV, -11, True),
        (signal.SIGSEGV, -11, False),
        (signal.SIGKILL, -9, True),
        (signal.SIGTERM, 0, True),
    ],
)
def test_restart_does_not_hide_an_exit(
    number: int, code: int, is_forked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not is_forked:
        monkeypatch.setattr(nodes, "fork_server", None)

    def run() -> None:
        with Nodes(1) as cluster:
            cluster.processes[1].send_signal(number)
            cluster.processes[1].wait(WAIT_TIMEOUT_SECONDS)
            cluster.kill(1)
            cluster.start(1)

    with pytest.raises(UndeclaredIncidents, match=f"node1: exited with code {code}"):
        run()


@pytest.mark.e2e
def test_reports_crash_of_a_database_and_still_stops_all_nodes(cluster: Cluster) -> None:
    node, other = cluster.bootstrap(), cluster.bootstrap()
    raftsql("database", "create", "orders", "--url", node.url).check_returncode()
    node.expect_database_exit("orders", -signal.SIGKILL)
    (pid,) = (item["pid"] for item in node.status()["databases"] if item["name"] == "orders")
    os.kill(pid, signal.SIGSEGV)
    wait_until(lambda: "exited with code" in node.output(), "the node to notice")
    with pytest.raises(UndeclaredIncidents, match=r"(?s)Segmentation fault.*code -11"):
        cluster.close()
    assert other.process is None
