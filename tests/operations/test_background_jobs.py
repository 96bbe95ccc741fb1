"""An exception in each background job of a real node."""

import os
import re
import signal
from pathlib import Path

import pytest

import raftsql
from raftsql.server.logs import FAILED
from tests.operations.failing_jobs_node import PROGRAM
from tests.support import nodes
from tests.support.archive import archive_flags
from tests.support.nodes import STABLE_LEADER, Cluster
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

STOP_THE_NODE = {"replica_sweep", "replica_maintenance", "local_read_status"}


def jobs_in_source() -> set[str]:
    source = "".join(path.read_text() for path in Path(raftsql.__file__).parent.rglob("*.py"))
    computed = {"http_server", "monitoring_server", "link_to_node_2", "database_other"}
    return computed | set(re.findall(r'jobs\.(?:run|repeat)\(\s*"(\w+)"', source))


def test_every_job_runs_again_or_stops_the_node(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAILING_JOBS", str(tmp_path))
    monkeypatch.setenv("WATCHDOG_USEC", "1000000")
    (secret := tmp_path / "rotating-secret").write_text(f"{'n' * 64}\n{'o' * 64}\n")
    (password := tmp_path / "password").write_text("a-long-password")
    address = f"127.0.0.1:{free_port()}"
    common = (*STABLE_LEADER, "--secret-file", str(secret), "--join", address)
    node = cluster.node(
        *common, *archive_flags(tmp_path), "--bootstrap-expect", "1", "--auto-replace",
        "--admin-password-file", str(password), "--local-reads-group", str(os.getgid()),
        "--http", f"127.0.0.1:{free_port()}", "--console", "--http-sql",
        "--monitoring-http", f"127.0.0.1:{free_port()}",
        address=address, url=f"raftsql://root:a-long-password@{address}/",
    )  # fmt: skip
    node.program = PROGRAM
    node.expect_errors("InjectedError|injected into")
    node.start().wait_until_ready()
    created = nodes.raftsql("database", "create", "other", "--url", node.url)
    assert created.returncode == 0, created.stderr
    learner = cluster.node(*common, "--learner").start()

    def missing() -> set[str]:
        recovered = re.findall(r"reported and recovered: (\w+)", node.output())
        return jobs - {*recovered, *STOP_THE_NODE, "host_messages"}

    jobs = jobs_in_source()
    for name in sorted(jobs):
        wait_until(lambda name=name: name not in missing(), f"{name} to recover")
    status = node.wait_for(lambda status: not status["problems"], "all problems to end")
    learner.kill()

    # This job starts with the process of its database.
    (tmp_path / "host_messages").touch()
    node.expect_database_exit("other", -signal.SIGKILL)
    node.expect_database_exit("other", FAILED)
    os.kill(status["databases"][0]["pid"], signal.SIGKILL)
    wait_until(lambda: f"exited with code {FAILED}" in node.output(), "the database to stop")
    assert nodes.raftsql("database", "drop", "other", "--yes", "--url", node.url).returncode == 0
    node.stop()

    for name in STOP_THE_NODE:
        (tmp_path / name).touch()
        assert node.start().wait_for_exit() == FAILED
        assert f"fatal error: injected into {name}" in node.output()
