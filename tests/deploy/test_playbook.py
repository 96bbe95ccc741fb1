"""The values that the playbook derives from an inventory, its choice of Python, and its steps."""

import os
import re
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
from tests.deploy.pythons import write_python

ANSIBLE = Path(__file__).parents[2] / "deploy/ansible"
STEPS = runpy.run_path(str(ANSIBLE / "steps.py"))
PREPARE = yaml.safe_load((ANSIBLE / "raftsql.yml").read_text())[0]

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


def run_play(
    directory: Path, play: dict[str, Any], hosts: dict[str, Any]
) -> subprocess.CompletedProcess[str]:
    """Run a play on this machine, which stands in for all hosts."""
    variables = {"ansible_python_interpreter": sys.executable, "ansible_remote_tmp": str(directory)}
    inventory = {"hosts": hosts, "vars": variables}
    play = play | {"become": False, "vars_files": [str(ANSIBLE / "vars.yml")]}
    (directory / "play.yml").write_text(yaml.safe_dump([play]))
    (directory / "hosts.yml").write_text(yaml.safe_dump({"raftsql": inventory}))
    return subprocess.run(
        [sys.executable, "-m", "ansible", "playbook", "-c", "local", "-i", "hosts.yml", "play.yml"],
        cwd=directory,
        env=os.environ | {"ANSIBLE_HOME": str(directory), "LC_ALL": "C.UTF-8"},
        input="",
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture(scope="module")
def rendered(tmp_path_factory: pytest.TempPathFactory) -> dict[str, list[str]]:
    """Return the settings file and the unit of each host."""
    directory = tmp_path_factory.mktemp("playbook")
    files = {"files": "{{ [node_toml, unit] }}"}
    content = "{{ dict(groups.all | zip(groups.all | map('extract', hostvars, 'files'))) }}"
    play = {
        "hosts": "raftsql",
        "gather_facts": False,
        "tasks": [
            {"set_fact": {"clone": str(ANSIBLE.parents[1]), "release": "a test"}},
            {"set_fact": files},
            {"copy": {"content": content, "dest": str(directory / "files")}, "run_once": True},
        ],
    }
    result = run_play(directory, play, HOSTS)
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


def test_example_inventory_leaves_ansible_on_the_distributions_python() -> None:
    """Before 2.22, Ansible's modules fail on Python 3.15, and the guide allows such versions."""
    inventory = yaml.safe_load((ANSIBLE / "inventory.example.yml").read_text())
    variables = inventory["raftsql"]["vars"]
    assert variables["ansible_python_interpreter"] == "/usr/bin/python3"
    guide = (ANSIBLE.parents[1] / "docs/operations/deployment.md").read_text()
    ((target, directory),) = re.findall(r"^ln -s (\S+) (\S+)$", guide, re.MULTILINE)
    assert variables["raftsql_python"] == f"{directory}/{Path(target).name}"


def task_named(words: str, tasks: list[dict[str, Any]]) -> dict[str, Any]:
    (task,) = (task for task in tasks if words in task["name"])
    return task


def accepted_pythons(directory: Path, check: str, pythons: dict[str, Path]) -> set[str]:
    """Run a check of the playbook on one host for each Python, and return those that pass it."""
    play = PREPARE | {"tasks": [task_named(check, PREPARE["tasks"])], "any_errors_fatal": False}
    hosts = {name: {"raftsql_python": str(path)} for name, path in pythons.items()}
    result = run_play(directory, play, hosts)
    failures = dict(re.findall(r"^(\S+) +: ok=.* failed=(\d)", result.stdout, re.MULTILINE))
    assert set(failures) == set(pythons), result.stdout + result.stderr
    return {name for name in pythons if failures[name] == "0"}


@pytest.mark.e2e
def test_rejects_python_that_the_service_cannot_use(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/home/me/python")
    pythons = {
        "usable": write_python(tmp_path / "usable", executable="/opt/python"),
        "missing": tmp_path / "missing",
        "old": write_python(tmp_path / "old", minor=13, executable="/opt/python"),
        "home": write_python(tmp_path / "home", executable="/home/me/python"),
        "root": write_python(tmp_path / "root", executable="/root/python"),
        "linked": write_python(tmp_path / "linked", executable=str(tmp_path / "link")),
    }
    assert accepted_pythons(tmp_path, "the nodes' Python", pythons) == {"usable"}


@pytest.mark.e2e
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_rejects_python_that_only_root_can_run(tmp_path: Path) -> None:
    pythons = {"public": Path("/bin/true"), "private": write_python(tmp_path / "private")}
    pythons["private"].chmod(0o700)
    assert accepted_pythons(tmp_path, "unprivileged user", pythons) == {"public"}


def prepare_workstation(directory: Path, ansible_python: Path) -> subprocess.CompletedProcess[str]:
    """Run the task that creates `directory/cluster`."""
    task = task_named("Prepare the workstation", PREPARE["tasks"])["block"][0]
    # Ansible lets nothing override this variable.
    script = task["ansible.builtin.shell"].replace("ansible_playbook_python", "ansible_python")
    play = PREPARE | {"tasks": [task | {"ansible.builtin.shell": script}]}
    variables = {"raftsql_dir": str(directory / "cluster"), "ansible_python": str(ansible_python)}
    return run_play(directory, play, {"workstation": variables})


@pytest.mark.e2e
def test_replaces_old_workstation_environment_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    new = write_python(tmp_path / "bin/python3.15")
    old = write_python(tmp_path / "bin/python3", minor=13)
    venv = tmp_path / "cluster/venv"
    subprocess.run([old, "-m", "venv", venv], check=True)
    (venv / "bin/hatchling").touch()
    (tmp_path / "cluster/environment").write_text("KEY=value")

    assert "changed=1" in prepare_workstation(tmp_path, old).stdout
    assert (venv / "bin/python").resolve() == new.resolve()
    assert not (venv / "bin/hatchling").exists()
    assert (tmp_path / "cluster/environment").read_text() == "KEY=value"

    (venv / "bin/hatchling").touch()
    assert "ok=1    changed=0" in prepare_workstation(tmp_path, old).stdout


@pytest.mark.e2e
def test_creates_nothing_on_workstation_without_supported_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    old = write_python(tmp_path / "bin/python3.15", minor=13)
    assert "failed=1" in prepare_workstation(tmp_path, old).stdout
    assert not (tmp_path / "cluster").exists()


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
