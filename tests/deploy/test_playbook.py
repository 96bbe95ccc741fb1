"""The values that the playbook derives from an inventory, and its steps in Python."""

import os
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from raftsql.cli.main import main
from raftsql_shell.output import CommandError

ANSIBLE = Path(__file__).parents[2] / "deploy/ansible"
STEPS = runpy.run_path(str(ANSIBLE / "steps.py"))

HOSTS = {
    "10.0.0.1": {
        "raftsql_settings": {"archive_to": "s3://bucket/archive"},
        "raftsql_host_settings": {"learner": True},
    },
    "fd00::1": {"raftsql_settings": {"archive_to": "file:///mnt/my%20archive"}},
    "named": {"raftsql_settings": {"archive_to": "/mnt/a", "audit_log": "/var/log/b/audit"}},
    "behind-nat": {"raftsql_listen": "10.0.0.2"},
    "dual-stack": {"raftsql_listen": "::"},
    "monitored": {"raftsql_monitoring_listen": "0.0.0.0"},
}


@pytest.fixture(scope="module")
def rendered(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """Return the settings file and the unit of each host."""
    directory = tmp_path_factory.mktemp("playbook")
    files = {"files": "{{ [node_toml, unit] }}"}
    content = "{{ dict(groups.all | zip(groups.all | map('extract', hostvars, 'files'))) }}"
    play = {
        "hosts": "raftsql",
        "gather_facts": False,
        "vars_files": [str(ANSIBLE / "vars.yml")],
        "tasks": [
            {"set_fact": {"clone": str(ANSIBLE.parents[1]), "release": "a test"}},
            {"set_fact": files},
            {"copy": {"content": content, "dest": str(directory / "files")}, "run_once": True},
        ],
    }
    variables = {"ansible_python_interpreter": sys.executable, "ansible_remote_tmp": str(directory)}
    inventory = {"hosts": HOSTS, "vars": variables}
    (directory / "play.yml").write_text(yaml.safe_dump([play]))
    (directory / "hosts.yml").write_text(yaml.safe_dump({"raftsql": inventory}))
    result = subprocess.run(
        [sys.executable, "-m", "ansible", "playbook", "-c", "local", "-i", "hosts.yml", "play.yml"],
        cwd=directory,
        env=os.environ | {"ANSIBLE_HOME": str(directory), "LC_ALL": "C.UTF-8"},
        input="",
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return yaml.safe_load((directory / "files").read_text())


@pytest.mark.slow
def test_host_settings_add_to_common_settings(rendered: dict[str, list[str]]) -> None:
    settings = tomllib.loads(rendered["10.0.0.1"][0])
    assert (settings["learner"], settings["archive_to"]) == (True, "s3://bucket/archive")


@pytest.mark.slow
def test_binds_no_name_and_keeps_metrics_off_other_interfaces(
    rendered: dict[str, list[str]],
) -> None:
    def addresses(host: str) -> list[str]:
        settings = tomllib.loads(rendered[host][0])
        return [settings[name] for name in ("advertise", "listen", "monitoring_http")]

    assert addresses("10.0.0.1") == ["10.0.0.1:4001", "10.0.0.1:4001", "10.0.0.1:4080"]
    assert addresses("fd00::1") == ["[fd00::1]:4001", "[fd00::1]:4001", "[fd00::1]:4080"]
    assert addresses("named") == ["named:4001", "0.0.0.0:4001", "127.0.0.1:4080"]
    assert addresses("behind-nat") == ["behind-nat:4001", "10.0.0.2:4001", "10.0.0.2:4080"]
    assert addresses("dual-stack") == ["dual-stack:4001", "[::]:4001", "127.0.0.1:4080"]
    assert addresses("monitored") == ["monitored:4001", "0.0.0.0:4001", "0.0.0.0:4080"]


@pytest.mark.slow
def test_unit_can_write_to_configured_directories(rendered: dict[str, list[str]]) -> None:
    def writable(host: str) -> list[str]:
        lines = rendered[host][1].splitlines()
        return [line.partition("=")[2] for line in lines if line.startswith("ReadWritePaths=")]

    assert writable("named") == ['"-/mnt/a"', '"-/var/log/b"']
    assert writable("fd00::1") == ['"-/mnt/my archive"']
    assert writable("10.0.0.1") == writable("monitored") == []


@pytest.mark.parametrize(
    ("ca_days", "node_days", "has_ca_key", "renews", "warns"),
    [
        (3650, 91, True, False, False),
        (3650, 89, True, True, False),
        (3650, 89, False, False, True),
        (60, 3650, True, False, True),
        (60, 10, True, True, True),
    ],
)
def test_renews_certificate_that_expires_soon(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    ca_days: int,
    node_days: int,
    has_ca_key: bool,
    renews: bool,
    warns: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    main(["cert", "create-ca", "--days", str(ca_days)])
    main(["cert", "create-node", "db", "--days", str(node_days)])
    if not has_ca_key:
        Path("certs/ca.key").unlink()
    certificate = Path("certs/db/node.crt")
    before = certificate.read_bytes()
    STEPS["renew"](["db"])
    assert (certificate.read_bytes() != before) == renews
    assert ("WARNING" in capsys.readouterr().out) == warns


def check_archive(monkeypatch: pytest.MonkeyPatch, archives: list[dict[str, Any]]) -> int:
    """Run the check on a virtual clock, and return the number of statuses that it has read."""
    admin, clock = Mock(), Mock()
    admin.leader.side_effect = [{"role": "leader", "archive": archive} for archive in archives]
    clock.monotonic = lambda: clock.sleep.call_count * STEPS["POLL_SECONDS"]
    monkeypatch.setitem(STEPS["check_archive"].__globals__, "time", clock)
    STEPS["check_archive"](admin)
    return admin.leader.call_count


def test_waits_for_slow_base_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    uploading = {"base_index": None, "failure": None}
    archives = [*[uploading] * 50, uploading | {"failure": "once"}, uploading | {"base_index": 7}]
    assert check_archive(monkeypatch, archives) == len(archives)


def test_fails_if_uploads_keep_failing(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(CommandError, match="access denied"):
        check_archive(monkeypatch, [{"base_index": 7, "failure": "access denied"}] * 50)
