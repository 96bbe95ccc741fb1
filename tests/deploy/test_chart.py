"""The Helm chart, without a cluster. deploy/helm/acceptance.py tests it on Kubernetes."""

import base64
import json
import re
import runpy
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
import yaml

import raftsql
from raftsql.auth.tls import Certificates
from raftsql.server.settings import SETTINGS, ServeSettings, host_of
from tests.deploy.test_compose import image_environment
from tests.deploy.test_deploy import DEPLOY, parse_settings, ports_of

CHART = DEPLOY / "helm/raftsql"
JOBS = runpy.run_path(str(CHART / "files/jobs.py"))

EVERYTHING = (
    "archive.to=s3://bucket/archive,backup.claim=backups,backup.schedule=@daily,"
    "networkPolicy.enabled=true,serviceMonitor.enabled=true"
)

Objects = dict[tuple[str, str], Any]


def needs_helm(test: Any) -> Any:
    skip = pytest.mark.skipif(shutil.which("helm") is None, reason="Helm is not installed")
    return pytest.mark.e2e(skip(test))


EMPTY_CLUSTER: dict[str, Any] = {"PersistentVolumeClaim": {"items": []}}


def helm_template(
    values: str, found: dict[str, Any] = EMPTY_CLUSTER
) -> subprocess.CompletedProcess[str]:
    """`lookup` needs a cluster, so a copy of the chart reads `found`, by kind and name."""

    def look_up(call: re.Match[str]) -> str:
        if call[1] not in found:
            return call[0]
        objects = f"fromJson `{json.dumps(found[call[1]])}`"
        return objects if call[2] == '""' else f"get ({objects}) {call[2]} | default dict"

    with tempfile.TemporaryDirectory() as directory:
        chart = shutil.copytree(CHART, Path(directory, "chart"))
        template = chart / "templates/secrets.yaml"
        pattern = r'lookup "\S+" "(\w+)" \$namespace (\S+)'
        template.write_text(re.sub(pattern, look_up, template.read_text()))
        command = ["helm", "template", "raftsql", str(chart), "--kube-version=1.34.0"]
        options = ["--namespace=ns", "--set=image.repository=raftsql", f"--set={values}"]
        return subprocess.run([*command, *options], capture_output=True, text=True, check=False)


def render(values: str, found: dict[str, Any] = EMPTY_CLUSTER) -> Objects:
    result = helm_template(values, found)
    assert result.returncode == 0, result.stderr
    documents = filter(None, yaml.safe_load_all(result.stdout))
    return {(item["kind"], item["metadata"]["name"]): item for item in documents}


def node_template(objects: Objects) -> Any:
    return objects["StatefulSet", "raftsql"]["spec"]["template"]


def settings_of(objects: Objects, pod: str, directory: Path) -> ServeSettings:
    """Mount a node's files in `directory`, and return the settings that the node would read."""
    spec = node_template(objects)["spec"]
    for source in spec["volumes"][0]["projected"]["sources"]:
        ((kind, reference),) = source.items()
        data = objects["Secret" if kind == "secret" else "ConfigMap", reference["name"]]["data"]
        for item in reference.get("items") or [{"key": key, "path": key} for key in data]:
            value = data[item["key"]]
            text = base64.b64decode(value).decode() if kind == "secret" else value
            (directory / item["path"]).write_text(text.replace("/etc/raftsql", str(directory)))
    environment = {item["name"]: item["value"] for item in spec["containers"][0]["env"][1:]}
    environment["RAFTSQL_ADVERTISE"] = environment["RAFTSQL_ADVERTISE"].replace("$(POD_NAME)", pod)
    environment["RAFTSQL_CONFIG"] = str(directory / Path(environment["RAFTSQL_CONFIG"]).name)
    return parse_settings(image_environment() | environment)


def test_chart_has_version_of_package() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == raftsql.__version__


@needs_helm
def test_nodes_prefer_different_machines_and_zones() -> None:
    template = node_template(render("replicas=3"))
    (preferences,) = template["spec"]["affinity"]["podAntiAffinity"].values()
    terms = [preference["podAffinityTerm"] for preference in preferences]
    assert [term["topologyKey"].split("/")[1] for term in terms] == ["hostname", "zone"]
    for term in terms:
        labels = term["labelSelector"]["matchLabels"]
        assert labels.items() <= template["metadata"]["labels"].items()


@needs_helm
def test_nodes_get_valid_settings_and_files(tmp_path: Path) -> None:
    objects = render(
        f"{EVERYTHING},replicas=5,settings.log_format=text,settings.max_log_bytes=536870913"
    )
    settings = settings_of(objects, "raftsql-4", tmp_path)
    assert settings.advertise in settings.join
    assert settings.bootstrap_expect == len(settings.join) == 5
    assert settings.auto_replace
    assert (settings.log_format, settings.max_log_bytes) == ("text", 536870913)
    for file in (settings.secret_file, settings.admin_password_file, settings.archive_key_file):
        assert len(Path(file).read_text()) >= 32
    files = Path(settings.tls_cert), Path(settings.tls_key), Path(settings.tls_ca)
    for host in (host_of(settings.advertise), "raftsql-99.raftsql-nodes.ns.svc", "raftsql.ns.svc"):
        Certificates(*files, host=host)
    (container,) = node_template(objects)["spec"]["containers"]
    assert [port["containerPort"] for port in container["ports"]] == ports_of(settings)


@needs_helm
def test_only_changed_settings_restart_the_pods() -> None:
    template = node_template(render("replicas=3"))
    assert node_template(render("replicas=5,backup.claim=backups")) == template
    assert node_template(render("settings.lease_ms=400")) != template


@needs_helm
def test_services_select_nodes_but_not_jobs() -> None:
    objects = render(EVERYTHING)
    backup = objects["CronJob", "raftsql-backup"]["spec"]["jobTemplate"]
    for name in ("raftsql", "raftsql-nodes"):
        selector = objects["Service", name]["spec"]["selector"].items()
        assert selector <= node_template(objects)["metadata"]["labels"].items()
        for job in (backup, objects["Job", "raftsql-prepare"], objects["Job", "raftsql-roll-out"]):
            assert not selector <= job["spec"]["template"]["metadata"]["labels"].items()


@needs_helm
def test_subchart_can_leave_user_ids_to_the_cluster() -> None:
    objects = render("enabled=true,podSecurityContext.runAsUser=null")
    for template in (node_template(objects), objects["Job", "raftsql-prepare"]["spec"]["template"]):
        assert "runAsUser" not in template["spec"]["securityContext"]
        assert template["spec"]["securityContext"]["runAsNonRoot"]


@needs_helm
def test_own_secrets_replace_generated_ones() -> None:
    objects = render(f"{EVERYTHING},{OWN_SECRETS},secrets.archive=d", found={})
    assert not [name for kind, name in objects if kind == "Secret"]
    sources = node_template(objects)["spec"]["volumes"][0]["projected"]["sources"]
    assert [source["secret"]["name"] for source in sources[1:]] == ["a", "b", "c", "d"]


@needs_helm
@pytest.mark.parametrize(
    ("values", "name"),
    [
        ("image.repository=", "image.repository"),
        ("replicas=0", "replicas"),
        ("replica=3", "replica"),
        ("storage.size=big", "size"),
        ("settings.lease=300", "lease"),
        ("settings.node_id=1", "node_id"),
        ("backup.schedule=@daily", "backup.to"),
        ("backup.to=s3://bucket,backup.claim=backups", "backup.claim"),
    ],
)
def test_error_names_invalid_value(values: str, name: str) -> None:
    result = helm_template(values)
    assert result.returncode != 0
    assert name in result.stderr


CLAIMS = {"PersistentVolumeClaim": {"items": [{"metadata": {"name": "data-raftsql-1"}}]}}
SECRET = {"data": dict.fromkeys(["tls.crt", "tls.key", "ca.crt", "secret", "password", "key"], "")}
OWN_SECRETS = "secrets.tls=a,secrets.cluster=b,secrets.admin=c"
ALL_BUT_ARCHIVE = CLAIMS | {"Secret": dict.fromkeys("abc", SECRET)}


@needs_helm
def test_requires_own_secrets_without_a_cluster() -> None:
    result = helm_template(f"archive.to=s3://bucket,{OWN_SECRETS}", found={})
    assert result.returncode != 0
    assert "secrets.archive" in result.stderr


@needs_helm
def test_generated_secrets_are_not_part_of_the_release() -> None:
    """Otherwise a rollback would write their old contents."""
    secrets = [item for (kind, _), item in render(EVERYTHING).items() if kind == "Secret"]
    hooks = [secret["metadata"]["annotations"]["helm.sh/hook"] for secret in secrets]
    assert hooks == ["pre-install,pre-upgrade"] * 4


@needs_helm
def test_existing_secrets_are_never_rendered() -> None:
    names = [f"raftsql-{kind}" for kind in ("tls", "cluster", "admin", "archive")]
    objects = render(EVERYTHING, CLAIMS | {"Secret": dict.fromkeys(names, SECRET)})
    assert not [name for kind, name in objects if kind == "Secret"]
    emptied = {"Secret": {"raftsql-cluster": {"type": "Opaque"}}}
    assert "raftsql-cluster with the key" in helm_template("", EMPTY_CLUSTER | emptied).stderr


@needs_helm
@pytest.mark.parametrize(
    ("found", "values", "missing"),
    [
        ({"PersistentVolumeClaim": {"items": [{"metadata": {"name": "backups"}}]}}, "", ""),
        (CLAIMS, "", "raftsql-admin"),
        (ALL_BUT_ARCHIVE, OWN_SECRETS, "raftsql-archive"),
        (
            ALL_BUT_ARCHIVE | {"StatefulSet": {"raftsql": {"spec": "archive-key"}}},
            OWN_SECRETS,
            "raftsql-archive",
        ),
        (ALL_BUT_ARCHIVE | {"StatefulSet": {"raftsql": {"spec": "secret"}}}, OWN_SECRETS, ""),
    ],
)
def test_secret_of_existing_data_is_not_generated_again(
    found: dict[str, Any], values: str, missing: str
) -> None:
    result = helm_template(f"archive.to=s3://bucket,{values}", found)
    assert f"{missing} is missing" in result.stderr if missing else not result.returncode


def test_schema_lists_every_setting_that_the_chart_leaves_open() -> None:
    reserved = {
        "data_dir", "listen", "advertise", "monitoring_http", "peer_port_offset", "node_id", "join",
        "bootstrap_expect", "learner", "secret_file", "admin_password_file", "tls_cert", "tls_key",
        "tls_ca", "archive_to", "archive_key_file", "archive_recipients",
    }  # fmt: skip
    schema = json.loads((CHART / "values.schema.json").read_text())
    names = schema["properties"]["settings"]["propertyNames"]["enum"]
    assert names == sorted({setting.name for setting in SETTINGS} - reserved)
    assert schema["properties"].keys() > yaml.safe_load((CHART / "values.yaml").read_text()).keys()


@pytest.mark.parametrize(
    ("pods", "expected"),
    [
        ("READY READY READY", 2),
        ("READY READY ready", 1),
        ("ready ready ready", None),
        ("DOWN READY READY", 0),
        ("down READY READY", None),
        ("READY READY unready", None),
        ("UNREADY READY READY", 0),
        ("UNREADY READY down", None),
        ("UNREADY UNREADY unready", 1),
        ("UNREADY DOWN READY", 1),
    ],
)
def test_upgrade_replaces_only_a_pod_that_is_not_needed(pods: str, expected: int | None) -> None:
    """The pods in capitals are outdated."""
    listed = [
        JOBS["Pod"](number, JOBS["State"][word.upper()], word.isupper())
        for number, word in enumerate(pods.split())
    ]
    chosen = JOBS["next_to_replace"](listed)
    assert (chosen and chosen.name) == expected


def run_job(name: str, **replacements: object) -> None:
    with patch.dict(JOBS[name].__globals__, replacements):
        JOBS[name]()


@pytest.mark.parametrize(
    ("state", "missing", "is_replaced"),
    [("READY", [], True), ("READY", ["orders"], False), ("DOWN", ["orders"], True)],
)
def test_upgrade_evicts_ready_pod_only_if_every_database_works(
    state: str, missing: list[str], is_replaced: bool
) -> None:
    stateful_set = {
        "metadata": {"generation": 1},
        "spec": {"replicas": 1},
        "status": {"observedGeneration": 1, "updateRevision": "new"},
    }
    replace = Mock()
    with pytest.raises(JOBS["NotYet"]):
        run_job(
            "roll_out",
            addresses=lambda: ["a"],
            read_stateful_set=lambda: stateful_set,
            read_pods=lambda _: [JOBS["Pod"]("a", JOBS["State"][state], is_outdated=True)],
            raftsql=lambda _: [{"address": "a", "voter": True, "missing_databases": missing}],
            replace=replace,
        )
    assert replace.called == is_replaced


def test_undoing_scale_up_waits_for_pods_that_may_join(monkeypatch: pytest.MonkeyPatch) -> None:
    def prepare(remaining: int, reason: str, *removed: str) -> None:
        status = {"containerStatuses": [{"state": {"waiting": {"reason": reason}}}]}
        run_job(
            "prepare",
            addresses=lambda: ["a"] * remaining,
            read_stateful_set=lambda: {"spec": {"replicas": 3}},
            request=lambda *_: {"status": status},
            reconcile_members=Mock(),
            removed_pods={*removed},
        )

    monkeypatch.setenv("STATEFUL_SET", "raftsql")
    with pytest.raises(JOBS["NotYet"], match="raftsql-2 may still join"):
        prepare(1, "ContainerCreating", "raftsql-1")
    prepare(1, "ContainerCreating", "raftsql-1", "raftsql-2")
    prepare(1, "ImagePullBackOff")
    prepare(2, "ContainerCreating")
