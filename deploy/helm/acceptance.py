"""Tests the chart on the cluster that `kubectl` points to, while a client keeps writing.

Usage: python3.15 deploy/helm/acceptance.py REPOSITORY:TAG

Requires kubectl, Helm, an image that the cluster can use, and a default storage class. The script
works in a new namespace with the "restricted" Pod Security level, and deletes it after a success.
After each step, it checks the acknowledged writes, and prints the longest time between two of them.
"""

import base64
import json
import secrets
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

CHART = str(Path(__file__).parent / "raftsql")
NAMESPACE = f"raftsql-test-{secrets.token_hex(3)}"
NODES = "--selector=app.kubernetes.io/component=node"
DATABASES = ("main", "orders")
DATA = "/var/lib/raftsql/data"
APP_PASSWORD = "the-old-password"
WAIT_SECONDS = 400

WRITER = """
import itertools, json, os, sys, time
import raftsql

connection = raftsql.connect(sys.argv[1], autocommit=True, timeout=600, connect_timeout=60)
name, acknowledged_at = os.urandom(4).hex(), time.monotonic()
for number in itertools.count():
    key, outcome, gap = f"{name}-{number}", "ok", 0
    try:
        connection.execute("INSERT INTO written VALUES (?)", [key])
        gap, acknowledged_at = time.monotonic() - acknowledged_at, time.monotonic()
    except raftsql.Error as error:
        outcome = f"{type(error).__name__}: {error}"
    print(json.dumps([key, outcome, gap]), flush=True)
    time.sleep(0.1)
"""
"""The table has no unique key, so a write that is applied twice shows up as a duplicate."""


class Failed(Exception):
    """A command or a check has failed."""


def check(condition: object, problem: str) -> None:
    if not condition:
        raise Failed(problem)


def run(*command: str, stdin: str = "") -> str:
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    check(result.returncode == 0, f"{' '.join(command)}: {result.stderr}")
    return result.stdout


def wait_for[T](condition: Callable[[], T], what: str) -> T:
    """Wait until `condition` returns a true value instead of failing, and return that value."""
    deadline, problem = time.monotonic() + WAIT_SECONDS, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except Failed as error:
            problem = str(error)
        time.sleep(1)
    raise Failed(f"timed out waiting for {what}. {problem}")


# Kubernetes.


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run("kubectl", "--namespace", NAMESPACE, *arguments, stdin=stdin)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", *arguments, "--output=json"))


def create(kind: str, name: str, **fields: object) -> None:
    manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
    kubectl("create", "--filename=-", stdin=json.dumps(manifest))


def uids() -> dict[str, str]:
    return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in get("pods", NODES)["items"]}


def secret_data() -> list[Any]:
    return [get("secret", f"raftsql-{kind}")["data"] for kind in ("tls", "cluster", "admin")]


def write_secret(name: str, key: str, *lines: str) -> None:
    kubectl("patch", "secret", name, "--patch", json.dumps({"stringData": {key: "\n".join(lines)}}))


def read_secret(name: str, key: str) -> str:
    return base64.b64decode(get("secret", name)["data"][key]).decode()


def evict(pod: str) -> None:
    eviction = json.dumps(
        {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    )
    path = f"/api/v1/namespaces/{NAMESPACE}/pods/{pod}/eviction"
    kubectl("create", "--raw", path, "--filename=-", stdin=eviction)


def delete_pods(*pods: str) -> None:
    """kubectl's own wait can miss a deletion if a pod with the same name follows at once."""
    old = {uid for name, uid in uids().items() if name in pods}
    kubectl("delete", "pod", *pods, "--wait=false")
    wait_for(lambda: old.isdisjoint(uids().values()), f"the deletion of {pods}")


def delete_volumes(*pods: str) -> None:
    kubectl("delete", "pvc", *(f"data-{pod}" for pod in pods), "--wait=false")
    delete_pods(*pods)


def wait_until_ready(*pods: str) -> None:
    kubectl("wait", "pod", *pods, "--for=condition=Ready", f"--timeout={WAIT_SECONDS}s")


def wait_for_log(source: str, text: str) -> None:
    wait_for(lambda: text in kubectl("logs", source), f"{text!r} in the log of {source}")


def open_volume(pod: str) -> None:
    """Start the pod `rescue`, which has the volume of another pod."""
    copy = ("--copy-to=rescue", "--same-node", "--profile=restricted", "--container=raftsql")
    kubectl("debug", pod, *copy, "--", "sleep", "3600")
    wait_until_ready("rescue")


def job_output(job: str) -> str:
    wait_for(lambda: get("job", job)["status"].get("succeeded"), f"the job {job}")
    return kubectl("logs", f"job/{job}")


def url(database: str, user: str, password: str) -> str:
    login = f"{user}:{quote(password, safe='')}"
    return f"raftsql://{login}@raftsql:4001/{database}?sslrootcert=/etc/raftsql/ca.crt"


class Release:
    """The Helm release, and the pod `client`, which runs commands through its Service."""

    def __init__(self, image: str) -> None:
        self.image = image
        repository, _, tag = image.rpartition(":")
        self.values: dict[str, object] = {"image.repository": repository, "image.tag": tag}
        self.password = ""

    def helm(self, *options: str) -> list[str]:
        """Return the command that installs or upgrades the release."""
        values = [f"--set-json={name}={json.dumps(value)}" for name, value in self.values.items()]
        target = ["raftsql", CHART, "--namespace", NAMESPACE, f"--timeout={WAIT_SECONDS}s"]
        return ["helm", "upgrade", "--install", *target, *values, *options]

    def upgrade(self, values: dict[str, object]) -> None:
        self.values |= values
        run(*self.helm())

    def check_rejected(self, value: str, expected: str, *options: str) -> None:
        try:
            run(*self.helm("--set", value, *options))
        except Failed as error:
            check(expected in str(error).partition(": ")[2], str(error))
        else:
            raise Failed(f"Helm accepted {value}")

    def start_pod(self, name: str, commands: dict[str, list[str]]) -> None:
        container = {
            "image": self.image,
            "imagePullPolicy": "IfNotPresent",
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
            },
            "volumeMounts": [{"name": "ca", "mountPath": "/etc/raftsql"}],
        }
        authority = {"secretName": "raftsql-tls", "items": [{"key": "ca.crt", "path": "ca.crt"}]}
        spec = {
            "containers": [container | {"name": n, "command": c} for n, c in commands.items()],
            "volumes": [{"name": "ca", "secret": authority}],
            "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
            "enableServiceLinks": False,
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
        }
        create("Pod", name, spec=spec)
        wait_until_ready(name)

    def raftsql(self, *arguments: str, database: str = "main", stdin: str = "") -> str:
        variable = f"RAFTSQL_URL={url(database, 'root', self.password)}"
        return kubectl(
            "exec", "-i", "client", "--", "env", variable, "raftsql", *arguments, stdin=stdin
        )

    def members(self) -> Any:
        return json.loads(self.raftsql("members", "--json"))

    def status(self) -> Any:
        return json.loads(self.raftsql("status", "--json"))

    def leader(self) -> str:
        return str(next(m for m in self.members() if m["leader"])["address"].partition(".")[0])

    def check_voters(self, count: int) -> bool:
        """Check that there are so many ready pods, and that they are every database's voters."""
        pods = [f"raftsql-{number}" for number in range(count)]
        status = get("statefulset", "raftsql")["status"]
        check(status.get("readyReplicas") == status["replicas"] == count, f"the pods: {status}")
        status = self.status()
        voters = {m["node_id"]: m["address"] for m in status["members"] if m["voter"]}
        check(sorted(a.partition(".")[0] for a in voters.values()) == pods, f"main has {voters}")
        others = [database["voters"] for database in status["databases"]]
        check(others == [sorted(voters)], f"main has {voters}, but orders has {others}")
        return True

    def wait_until_healed(self, count: int = 3) -> None:
        wait_for(lambda: self.check_voters(count), f"{count} voters")


class Writer:
    """A pod that writes to both databases as an application, and the outcomes of its writes."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._outcomes: dict[str, dict[str, str]] = {name: {} for name in DATABASES}
        self._gaps: list[float] = []
        self._errors: list[str] = []

    def start(self) -> None:
        commands = {n: ["python", "-c", WRITER, url(n, "app", APP_PASSWORD)] for n in DATABASES}
        self._release.start_pod("writer", commands)

    def stop(self) -> None:
        self._collect()
        kubectl("delete", "pod", "writer")

    def _read(self, database: str) -> bool:
        """Read the outcomes of new writes, and return whether any was acknowledged."""
        outcomes, is_writing = self._outcomes[database], False
        for line in kubectl("logs", "writer", "--container", database).splitlines():
            check(line.startswith("["), f"the writer has failed: {line}")
            key, outcome, gap = json.loads(line)
            if key not in outcomes:
                outcomes[key] = outcome
                self._gaps.append(gap)
                self._errors += [outcome] if outcome != "ok" else []
                is_writing |= outcome == "ok"
        return is_writing

    def _collect(self) -> None:
        """Read all outcomes, up to a write that is acknowledged after this call has begun."""
        for database in DATABASES:
            self._read(database)
            wait_for(partial(self._read, database), f"a write to {database}")

    def _check_rows(self, database: str) -> None:
        query = ("--format", "csv", "-c", "SELECT key FROM written")
        rows = Counter(self._release.raftsql(*query, database=database).split())
        for key, outcome in self._outcomes[database].items():
            allowed = [1] if outcome == "ok" else [0, 1] if "OutcomeUnknown" in outcome else [0]
            check(rows[key] in allowed, f"{database} has {rows[key]} rows of {key} ({outcome})")

    @contextmanager
    def step(self, name: str, *, may_fail: bool = False) -> Iterator[None]:
        """Run a step, check that no write was lost or has failed, and print the longest pause."""
        started = time.monotonic()
        yield
        self._collect()
        for database in DATABASES:
            self._check_rows(database)
        total = sum(list(outcomes.values()).count("ok") for outcomes in self._outcomes.values())
        print(
            f"{name:44} took {time.monotonic() - started:3.0f} s, longest pause"
            f" {max(self._gaps):5.2f} s, {len(self._errors)} failed, all {total} writes present",
            flush=True,
        )
        check(may_fail or not self._errors, f"writes have failed: {set(self._errors)}")
        self._gaps, self._errors = [], []


# The steps.


def install(release: Release, writer: Writer) -> None:
    release.check_rejected("replicas=0", "replicas")
    release.check_rejected("settings.lease=1", "lease")
    release.check_rejected("secrets.tls=absent", "absent")
    # The small request lets five pods fit on a small machine.
    release.upgrade({"resources.requests.cpu": "50m", "networkPolicy.enabled": True})
    release.password = read_secret("raftsql-admin", "password")
    release.start_pod("client", {"client": ["sleep", "inf"]})
    release.raftsql("database", "create", "orders")
    for database in DATABASES:
        release.raftsql("-c", "CREATE TABLE written(key)", database=database)
        add = ("user", "add", "app", "--role", "write")
        release.raftsql(*add, database=database, stdin=APP_PASSWORD)
    release.check_voters(3)
    writer.start()


def delete_leader(release: Release) -> None:
    delete_pods(release.leader())
    release.wait_until_healed()


def upgrade(release: Release) -> None:
    pods, generated = uids(), secret_data()
    release.upgrade({"settings.slow_statement_ms": 2000})
    check(not {*pods.values()} & {*uids().values()}, "a pod was not replaced")
    check(secret_data() == generated, "a generated Secret has changed")
    release.check_voters(3)


def evict_leader(release: Release) -> None:
    leader = release.leader()
    uid = uids()[leader]
    evict(leader)
    wait_for(lambda: uids().get(leader, uid) != uid, "a new pod")
    release.wait_until_healed()


def scale(release: Release, count: int) -> None:
    pods = uids()
    release.upgrade({"replicas": count})
    release.wait_until_healed(count)
    check(len(pods.items() & uids().items()) == 3, "scaling has restarted a pod")


def lose_volume(release: Release) -> None:
    before = {member["node_id"] for member in release.members()}
    delete_volumes(release.leader())
    release.wait_until_healed()
    after = {member["node_id"] for member in release.members()}
    check(len(after - before) == 1, f"the members were {before}, and are {after}")


@contextmanager
def stalled_upgrade(
    release: Release, down: str, *options: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Start an upgrade, and check that it leaves the other pods alone while one pod is down."""
    others = {name: uid for name, uid in uids().items() if name != down}
    helm = subprocess.Popen(release.helm(*options), stdout=subprocess.DEVNULL)
    try:
        wait_for_log("job/raftsql-roll-out", "being replaced")
        wait_for(lambda: restarts(down), f"{down} to crash")
        time.sleep(5)  # The hook gets several chances to make a mistake.
        check(others.items() <= uids().items(), "the upgrade has replaced a healthy pod")
        wait_until_ready(*others)
        check(helm.poll() is None, "the upgrade did not wait")
        yield helm
    finally:
        helm.kill()
        helm.wait()


def restarts(pod: str) -> int:
    return sum(
        each["restartCount"] for each in get("pod", pod)["status"].get("containerStatuses", ())
    )


def upgrade_while_pod_is_down(release: Release) -> None:
    open_volume("raftsql-0")
    kubectl("exec", "rescue", "--", "mv", f"{DATA}/identity", f"{DATA}/hidden")
    delete_pods("raftsql-0")
    release.values["settings.slow_statement_ms"] = 3000
    with stalled_upgrade(release, "raftsql-0") as helm:
        kubectl("exec", "rescue", "--", "mv", f"{DATA}/hidden", f"{DATA}/identity")
        kubectl("delete", "pod", "rescue", "raftsql-0", "--now", "--wait=false")
        check(helm.wait() == 0, "the upgrade did not continue")
    release.check_voters(3)


def correct_broken_upgrades(release: Release) -> None:
    pods = uids()
    release.check_rejected("image.tag=missing", "pre-upgrade", "--timeout=5s")
    check(uids() == pods, "a missing image has replaced a pod")
    with stalled_upgrade(release, "raftsql-2", "--set=settings.lease_ms=1") as helm:
        helm.send_signal(signal.SIGINT)
        helm.wait()
    release.upgrade({})
    release.check_voters(3)


def rotate_and_roll_back(release: Release) -> None:
    """The rollback to the revision before the rotation is also the rotation's last restart."""
    status = run("helm", "status", "raftsql", "--namespace", NAMESPACE, "--output=json")
    old, new = read_secret("raftsql-cluster", "secret"), secrets.token_hex(32)
    for number, lines in enumerate([(old, new), (new, old)]):
        write_secret("raftsql-cluster", "secret", *lines)
        run(*release.helm(f"--set-string=podAnnotations.rotation={number}"))
    wait_for(lambda: not release.status()["passwords_to_reencrypt"], "the reencryption")
    write_secret("raftsql-cluster", "secret", new)
    release.raftsql("user", "passwd", "root", stdin="a rotated password")
    release.password = "a rotated password"
    write_secret("raftsql-admin", "password", release.password)

    pods, rotated = uids(), secret_data()
    revision = str(json.loads(status)["version"])
    options = ("--namespace", NAMESPACE, f"--timeout={WAIT_SECONDS}s")
    run("helm", "rollback", "raftsql", revision, *options)
    check(secret_data() == rotated, "the rollback has changed a Secret")
    check(not {*pods.values()} & {*uids().values()}, "a pod was not restarted")
    release.check_voters(3)
    for database in DATABASES:
        login = url(database, "app", APP_PASSWORD)
        kubectl("exec", "client", "--", "raftsql", login, "-c", "SELECT 1")


def change_volume_size(release: Release) -> None:
    """The claims stay as they are, because not every storage class can enlarge a volume."""
    pods = uids()
    kubectl("delete", "statefulset", "raftsql", "--cascade=orphan")
    release.upgrade({"storage.size": "21Gi"})
    check(uids() == pods, "a pod was restarted")


def back_up_on_schedule(release: Release) -> None:
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create("PersistentVolumeClaim", "backups", spec=spec)
    release.upgrade({"backup.claim": "backups", "backup.schedule": "* * * * *"})
    wait_for(
        lambda: get("cronjob", "raftsql-backup")["status"].get("lastSuccessfulTime"), "a backup"
    )


def reinstall_and_restore(release: Release, writer: Writer) -> None:
    """The new release has a new cluster secret, and uses two Secrets that it didn't generate."""
    writer.stop()
    kubectl("create", "job", "last-backup", "--from=cronjob/raftsql-backup")
    directory = job_output("last-backup").splitlines()[-1].partition(":")[0]
    run("helm", "uninstall", "raftsql", "--namespace", NAMESPACE)
    kubectl("delete", "pvc", NODES)
    kubectl("delete", "secret", "raftsql-cluster", "raftsql-admin")
    release.password = "a new p@ss/word?"
    create("Secret", "own-admin", stringData={"password": release.password})
    own = {"secrets.admin": "own-admin", "secrets.tls": "raftsql-tls"}
    release.upgrade({"backup.schedule": "", **own})

    dry_run = ("--from=cronjob/raftsql-backup", "--dry-run=client", "--output=json")
    path = "/spec/template/spec/containers/0/args"
    patch = json.dumps([{"op": "replace", "path": path, "value": ["restore", directory]}])
    job = kubectl("create", "job", "restore", *dry_run)
    local = ("--local", "--filename=-", "--type=json", "--output=json")
    kubectl("create", "--filename=-", stdin=kubectl("patch", *local, "--patch", patch, stdin=job))
    job_output("restore")
    release.check_voters(3)
    writer.start()


def recover_from_lost_quorum(release: Release) -> None:
    survivor = next(m for m in release.members() if m["address"].startswith("raftsql-1."))
    delete_volumes("raftsql-0", "raftsql-2")
    for pod in ("raftsql-0", "raftsql-2"):
        wait_for_log(pod, "lost-quorum.md")
    open_volume("raftsql-1")
    kubectl("delete", "statefulset", "raftsql", "--cascade=foreground")
    members = f"{survivor['node_id']}={survivor['address']}"
    recover = ("recover", "--data-dir", DATA, "--members", members, "--yes")
    kubectl("exec", "rescue", "--", "raftsql", *recover)
    kubectl("delete", "pod", "rescue", "--now")
    release.upgrade({})
    release.check_voters(3)
    release.raftsql("verify")


def run_steps(release: Release) -> None:
    writer = Writer(release)
    step = writer.step
    with step("Install"):
        install(release, writer)
    with step("Delete the leader's pod"):
        delete_leader(release)
    with step("Upgrade"):
        upgrade(release)
    with step("Evict the leader's pod"):
        evict_leader(release)
    with step("Scale from 3 to 5"):
        scale(release, 5)
    with step("Scale from 5 to 3"):
        scale(release, 3)
    with step("Evict the leader's pod after scaling down"):
        evict_leader(release)
    with step("Scale to 5, with the old volumes"):
        scale(release, 5)
    with step("Scale to 3 again"):
        scale(release, 3)
    with step("Delete the leader's volume"):
        lose_volume(release)
    with step("Upgrade while a pod is down"):
        upgrade_while_pod_is_down(release)
    with step("Correct a broken image and a broken setting"):
        correct_broken_upgrades(release)
    with step("Rotate the secret, and roll back"):
        rotate_and_roll_back(release)
    with step("Change the size of the volumes"):
        change_volume_size(release)
    with step("Back up on a schedule"):
        back_up_on_schedule(release)
    with step("Reinstall and restore (writer stopped)"):
        reinstall_and_restore(release, writer)
    with step("Lose two volumes, and recover", may_fail=True):
        recover_from_lost_quorum(release)


def main() -> None:
    if len(sys.argv) != 2 or ":" not in sys.argv[1]:
        sys.exit(__doc__)
    kubectl("create", "namespace", NAMESPACE)
    kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    try:
        wait_for(lambda: get("serviceaccount", "default"), "the namespace")
        run_steps(Release(sys.argv[1]))
    except Failed as error:
        logs = ("logs", "--selector=app.kubernetes.io/name=raftsql", "--prefix", "--tail=40")
        for arguments in (logs, ("get", "pods")):
            subprocess.run(["kubectl", "--namespace", NAMESPACE, *arguments], check=False)
        sys.exit(f"FAILED: {error}\nThe namespace {NAMESPACE} was kept.")
    kubectl("delete", "namespace", NAMESPACE, "--wait=false")
    print("passed")


if __name__ == "__main__":
    main()
