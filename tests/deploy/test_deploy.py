"""The files in deploy/ parse, and refer only to existing flags, variables, metrics and routes."""

import argparse
import configparser
import json
import re
import shlex
import tomllib
from pathlib import Path

import pytest
import yaml

from raftsql.cli import main
from raftsql.databases.supervisor import STOP_SECONDS
from raftsql.net.dialer import host_and_port
from raftsql.replica.database import MAX_HAND_OVER_SECONDS
from raftsql.server.logs import NEEDS_REPLACEMENT
from raftsql.server.metrics import HISTOGRAM, METRICS
from raftsql.server.settings import (
    OTHER_VARIABLES,
    SETTINGS,
    ServeSettings,
    add_flags,
    requires_login,
    resolve,
)

ROOT = Path(__file__).parent.parent.parent
DEPLOY = ROOT / "deploy"
VARIABLES = {setting.variable for setting in SETTINGS} | {"RAFTSQL_" + n for n in OTHER_VARIABLES}
HISTOGRAM_SERIES = re.compile("_(?:bucket|count|sum)$")
PROCESS = {"process_resident_memory_bytes", "process_cpu_seconds_total"}


def files() -> list[Path]:
    return sorted(path for path in DEPLOY.rglob("*") if path.is_file() and path.suffix != ".pyc")


def parse_settings(environment: dict[str, str], *flags: str) -> ServeSettings:
    parser = argparse.ArgumentParser()
    add_flags(parser)
    return resolve(parser.parse_args(flags), environment).settings


def ports_of(settings: ServeSettings) -> list[int]:
    """Return a container's ports for clients, peers and monitoring."""
    clients = host_and_port(settings.listen)[1]
    return [
        clients,
        clients + settings.peer_port_offset,
        host_and_port(settings.monitoring_http)[1],
    ]


def metrics_in(text: str) -> set[str]:
    """Return the metrics in a PromQL expression, mapping histogram series to their base name."""
    matches = set(re.findall(r"\b(?:raftsql|process)_[a-z_]+\b", text))
    histograms = {"raftsql_" + item.name for item in METRICS if item.kind is HISTOGRAM}
    return {
        HISTOGRAM_SERIES.sub("", n) if HISTOGRAM_SERIES.sub("", n) in histograms else n
        for n in matches
    }


def known_metrics() -> set[str]:
    return {"raftsql_" + spec.name for spec in METRICS} | PROCESS


@pytest.mark.parametrize("path", files(), ids=lambda p: p.name)
def test_every_variable_is_a_setting(path: Path) -> None:
    matches = set(re.findall(r"\bRAFTSQL_[A-Z_]+\b", path.read_text()))
    assert matches <= VARIABLES


def test_all_expected_files_exist() -> None:
    assert {path.name for path in files() if DEPLOY / "helm" not in path.parents} == {
        "Dockerfile", "Dockerfile.dockerignore", "docker-compose.yml", "docker-compose.admin.yml",
        "raftsql.service", "node.toml", "alerts.yml", "prometheus.yml", "raftsql.json",
        "smoke-test.sh", "raftsql.yml", "restart.yml", "vars.yml", "inventory.example.yml",
        "steps.py",
    }  # fmt: skip


# Docker.


def test_image_runs_as_non_root_user_with_health_check() -> None:
    lines = (DEPLOY / "Dockerfile").read_text().replace("\\\n", " ").splitlines()
    steps = [line.split(maxsplit=1) for line in lines if line and not line.startswith("#")]
    last = dict(steps)
    assert last["USER"] == "4001:4001"
    assert json.loads(last["ENTRYPOINT"]) == ["raftsql"]
    assert json.loads(last["CMD"]) == ["serve"]
    environment = dict(pair.split("=", 1) for pair in shlex.split(last["ENV"]))
    settings = parse_settings(
        {**environment, "RAFTSQL_INSECURE": "1", "RAFTSQL_ADVERTISE": "n1:4001"}
    )
    assert last["EXPOSE"].split() == [str(port) for port in ports_of(settings)]
    assert str(settings.data_dir).startswith(last["VOLUME"])


def test_compose_nodes_join_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/var/lib/raftsql")
    composed = yaml.safe_load((DEPLOY / "docker-compose.yml").read_text())
    locations = set()
    for name, service in composed["services"].items():
        settings = parse_settings({**service["environment"], "RAFTSQL_LISTEN": "0.0.0.0:4001"})
        assert settings.advertise == f"{name}:4001"
        assert settings.bootstrap_expect == len(composed["services"]) == 3
        locations |= set(settings.join)
        data_volume, shared = service["volumes"]
        assert data_volume == f"{name}:/var/lib/raftsql"
        assert shared == f"secret:{Path(settings.secret_file).parent}"
        assert all(port.startswith("127.0.0.1:") for port in service["ports"])
    assert locations == {f"{name}:4001" for name in composed["services"]}
    assert set(composed["volumes"]) == {*composed["services"], "secret"}


def test_compose_override_gives_every_node_the_password() -> None:
    services = yaml.safe_load((DEPLOY / "docker-compose.yml").read_text())["services"]
    override = yaml.safe_load((DEPLOY / "docker-compose.admin.yml").read_text())
    (secret,) = override["secrets"]
    for name, service in services.items():
        added = override["services"][name]
        settings = parse_settings(service["environment"] | added["environment"])
        assert added["secrets"] == [secret]
        assert settings.admin_password_file == f"/run/secrets/{secret}"
        assert requires_login(settings)


# systemd.


@pytest.mark.parametrize(
    ("file", "key"),
    [
        ("systemd/raftsql.service", "TimeoutStopSec="),
        ("docker-compose.yml", "stop_grace_period: "),
        ("helm/raftsql/templates/statefulset.yaml", "terminationGracePeriodSeconds: "),
    ],
)
def test_stop_timeout_outlasts_the_handover(file: str, key: str) -> None:
    (seconds,) = re.findall(rf"{key}(\d+)", (DEPLOY / file).read_text())
    assert int(seconds) > MAX_HAND_OVER_SECONDS + STOP_SECONDS


def test_unit_supports_notify_and_reload_and_does_not_restart_on_fatal_errors() -> None:
    unit = configparser.ConfigParser(interpolation=None, strict=True)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string((DEPLOY / "systemd" / "raftsql.service").read_text())
    service = unit["Service"]
    assert service["Type"] == "notify"
    assert service["ExecReload"].split()[1:] == ["-HUP", "$MAINPID"]
    assert service["RestartPreventExitStatus"] == f"2 {NEEDS_REPLACEMENT}"
    words = shlex.split(service["ExecStart"])
    assert Path(words[0]).name == "raftsql"
    assert words[1] in main.COMMANDS
    parser = argparse.ArgumentParser()
    add_flags(parser)
    parser.parse_args(words[2:])


def test_example_settings_bootstrap_secure_cluster(tmp_path: Path) -> None:
    template = (DEPLOY / "systemd" / "node.toml").read_text()
    (tmp_path / "node.toml").write_text(template.replace("ADDRESS", "10.0.0.1"))
    settings = parse_settings({}, "--config", str(tmp_path / "node.toml"))
    assert settings.listen in settings.join
    assert settings.bootstrap_expect == len(settings.join)
    assert str(settings.data_dir).startswith("/var/lib/raftsql/")
    assert not settings.insecure
    (job,) = yaml.safe_load((DEPLOY / "prometheus" / "prometheus.yml").read_text())[
        "scrape_configs"
    ]
    assert settings.http in job["static_configs"][0]["targets"]


def test_guide_installs_every_file_that_the_service_uses() -> None:
    guide = (ROOT / "docs/operations/deployment.md").read_text()
    unit = (DEPLOY / "systemd" / "raftsql.service").read_text()
    template = (DEPLOY / "systemd" / "node.toml").read_text()
    used = set(re.findall(r"/etc/raftsql/([\w.-]*\w)", guide + unit + template))
    used.remove("environment")  # Optional.
    commands = re.findall(r"install -m \d+ (?:-[og] \w+ )*(.+) /etc/raftsql$", guide, re.MULTILINE)
    assert set(" ".join(commands).split()) == used
    (environment,) = re.findall(r"^ExecStart=(\S+)/bin/raftsql ", unit, re.MULTILINE)
    assert f"python3.15 -m venv {environment}\n" in guide


def test_playbook_uses_known_settings_and_installs_their_files() -> None:
    variables = yaml.safe_load((DEPLOY / "ansible" / "vars.yml").read_text())
    settings = variables["default_settings"]
    assert set(settings) <= {setting.name for setting in SETTINGS}
    unit = (DEPLOY / "systemd" / "raftsql.service").read_text()
    used = set(re.findall(r"/etc/raftsql/[\w.-]+", f"{unit} {settings}"))
    assert set(variables["files"]) == used | {"/etc/systemd/system/raftsql.service"}


# Kubernetes.


@pytest.mark.parametrize(
    "path",
    ["docs/operations/kubernetes.md", "deploy/helm/acceptance.py", ".github/workflows/nightly.yml"],
)
def test_acceptance_script_is_run_with_the_required_python(path: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    (python,) = re.findall(r"(python\S*) deploy/helm/acceptance.py", (ROOT / path).read_text())
    assert python == "python" + project["requires-python"].removeprefix(">=")


# Prometheus and Grafana.


def test_alert_rules_use_known_metrics() -> None:
    rules = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())
    (group,) = rules["groups"]
    for rule in group["rules"]:
        assert metrics_in(rule["expr"]) <= known_metrics(), rule["alert"]
        assert metrics_in(rule["expr"]), rule["alert"]
        assert rule["annotations"]["summary"]


def test_monitoring_page_documents_exactly_the_defined_alerts() -> None:
    rules = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())
    page = (ROOT / "docs/operations/monitoring.md").read_text()
    documented = set(re.findall(r"\bRaftsql[A-Z]\w+", page))
    assert documented == {rule["alert"] for rule in rules["groups"][0]["rules"]}


def test_dashboard_panels_use_known_metrics() -> None:
    dashboard = json.loads((DEPLOY / "grafana" / "raftsql.json").read_text())
    shown = set()
    for panel in dashboard["panels"]:
        for target in panel["targets"]:
            matches = metrics_in(target["expr"])
            assert matches, panel["title"]
            assert matches <= known_metrics(), panel["title"]
            shown |= matches
    for name in ("raftsql_raft_commit_duration_seconds", "raftsql_journal_sync_duration_seconds"):
        assert name in shown
    locations = [(p["gridPos"]["x"], p["gridPos"]["y"]) for p in dashboard["panels"]]
    assert len(set(locations)) == len(locations), "panels must not overlap"
    assert len({p["id"] for p in dashboard["panels"]}) == len(locations)


def test_metric_check_detects_unknown_names() -> None:
    assert metrics_in("rate(raftsql_raft_commit_duration_seconds_bucket[5m])") <= known_metrics()
    assert not metrics_in("raftsql_raft_commit_secondz_bucket") <= known_metrics()
    assert not metrics_in("raftsql_raft_term_count") <= known_metrics()
