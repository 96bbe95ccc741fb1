"""The chart's jobs, which run in the raftsql image.

    prepare             Before an upgrade, remove the members whose pods it is going to delete.
    roll-out            After an upgrade, replace the outdated pods, and wait for their votes.
    backup DIRECTORY    Back up every database into a new subdirectory.
    restore DIRECTORY   Restore every database. Further arguments go to `raftsql restore --all`.

The first two can be interrupted and repeated. They wait instead of stopping a healthy pod while
another is down.
"""

import json
import os
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Callable
from enum import Enum
from http import HTTPStatus
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

FILES = Path("/etc/raftsql")
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")

POLL_SECONDS = 1.0
REQUEST_SECONDS = 30.0

START_FAILURES = {"Unschedulable", "ImagePullBackOff", "CrashLoopBackOff"}

removed_pods: set[str] = set()
"""The pods whose members this job has removed. They don't join again unless they are restarted."""


class NotYet(Exception):
    """A step can't finish yet, and must be repeated. The message says why."""


class State(Enum):
    DOWN = "down"
    """The node's process is not running."""
    UNREADY = "not ready"
    """The node is running, so it may still vote."""
    READY = "ready"


class Pod(NamedTuple):
    name: str
    state: State
    is_outdated: bool = False
    uid: str = ""


def next_to_replace(pods: list[Pod]) -> Pod | None:
    """Return an outdated pod that the cluster can do without, or None."""
    ready = sum(pod.state is State.READY for pod in pods)
    can_stop = {
        State.DOWN: True,
        # Either the ready pods are a majority, or there is no service left to interrupt.
        State.UNREADY: 2 * ready > len(pods) or not ready,
        State.READY: ready == len(pods),
    }
    return next((pod for pod in reversed(pods) if pod.is_outdated and can_stop[pod.state]), None)


# Kubernetes.


def request(method: str, group: str, path: str, body: object = None) -> Any:
    """Call the Kubernetes API, and return the response, or None if the object doesn't exist."""
    connection = HTTPSConnection(
        os.environ["KUBERNETES_SERVICE_HOST"],
        int(os.environ["KUBERNETES_SERVICE_PORT"]),
        timeout=REQUEST_SECONDS,
        context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt"),
    )
    url = f"/{group}/namespaces/{(ACCOUNT / 'namespace').read_text()}/{path}"
    token = (ACCOUNT / "token").read_text()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    try:
        connection.request(method, url, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        content = response.read().decode()
    except OSError as error:
        raise NotYet(f"cannot reach the Kubernetes API: {error}") from error
    finally:
        connection.close()
    if response.status == HTTPStatus.NOT_FOUND:
        return None
    if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        sys.exit(f"{method} {url}: {content}")  # For example, the release was uninstalled.
    if response.status >= HTTPStatus.BAD_REQUEST:
        raise NotYet(f"{method} {url}: {content}")
    return json.loads(content)


def read_stateful_set() -> Any:
    return request("GET", "apis/apps/v1", f"statefulsets/{os.environ['STATEFUL_SET']}")


def read_pods(revision: str = "") -> list[Pod]:
    """Return the pods that the release should have. Those of another revision are outdated."""
    return [read_pod(address.partition(".")[0], revision) for address in addresses()]


def read_pod(name: str, revision: str) -> Pod:
    pod = request("GET", "api/v1", f"pods/{name}")
    if pod is None or "deletionTimestamp" in pod["metadata"]:
        return Pod(name, State.DOWN)
    metadata, status = pod["metadata"], pod["status"]
    if any(c["type"] == "Ready" and c["status"] == "True" for c in status.get("conditions", ())):
        state = State.READY
    elif any("running" in container["state"] for container in status.get("containerStatuses", ())):
        state = State.UNREADY
    else:
        state = State.DOWN
    is_outdated = metadata["labels"]["controller-revision-hash"] != revision
    return Pod(name, state, is_outdated, metadata["uid"])


def can_start(name: str) -> bool:
    """Return whether a pod's node is running or on its way."""
    pod = request("GET", "api/v1", f"pods/{name}")
    if pod is None:
        return False
    status = pod["status"]
    waiting = [each["state"].get("waiting", {}) for each in status.get("containerStatuses", ())]
    reasons = {each.get("reason") for each in (*status.get("conditions", ()), *waiting)}
    return not reasons & START_FAILURES


def check_ready(pods: list[Pod]) -> None:
    if others := [f"{pod.name} is {pod.state.value}" for pod in pods if pod.state != State.READY]:
        raise NotYet(", ".join(others))


def replace(pod: Pod) -> None:
    options = {"preconditions": {"uid": pod.uid}}
    if pod.state is State.READY:
        # Unlike a deletion, an eviction fails if a drain has just taken another pod.
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        request(
            "POST", "api/v1", f"pods/{pod.name}/eviction", eviction | {"deleteOptions": options}
        )
    else:
        request("DELETE", "api/v1", f"pods/{pod.name}", options)


# raftsql.


def addresses() -> list[str]:
    return os.environ["ADDRESSES"].split(",")


def environment() -> dict[str, str]:
    """Return the environment in which the `raftsql` command logs in as the administrator."""
    password = quote((FILES / "password").read_text().partition("\n")[0], safe="")
    url = f"raftsql://root:{password}@{','.join(addresses())}/?sslrootcert={FILES / 'ca.crt'}"
    return {**os.environ, "RAFTSQL_URL": url}


def raftsql(*arguments: str) -> Any:
    command = ["raftsql", *arguments, "--json"]
    result = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
    if result.returncode:
        raise NotYet(result.stderr.strip())
    return json.loads(result.stdout)


def check_votes(members: list[Any]) -> None:
    """Check that every pod is a working voter in every database. A ready pod may not be."""
    working = {m["address"] for m in members if m["voter"] and not m["missing_databases"]}
    if missing := [address for address in addresses() if address not in working]:
        raise NotYet(f"{', '.join(missing)} must vote in every database")


def reconcile_members() -> None:
    """Remove the members that have no pod, and check that every pod votes in every database."""
    members = raftsql("members")
    check_votes(members)
    for member in members:
        if member["address"] not in addresses():
            check_ready(read_pods())
            raftsql("remove", str(member["node_id"]), "--yes")
            removed_pods.add(member["address"].partition(".")[0])
            print(f"removed node {member['node_id']} at {member['address']}")
    kept = {member["node_id"] for member in members if member["address"] in addresses()}
    for database in raftsql("status")["databases"]:
        if {*database["voters"]} != kept:
            raise NotYet(f"database {database['name']} still has the voters {database['voters']}")


# The jobs.


def prepare() -> None:
    """Do nothing unless the cluster shrinks, so that an upgrade can repair a broken cluster."""
    stateful_set = read_stateful_set()
    before, after = stateful_set["spec"]["replicas"] if stateful_set else 0, len(addresses())
    if before <= after:
        return
    reconcile_members()
    if 2 * after <= before:
        # If the surplus pods joined now, deleting them would take the majority away.
        for name in (f"{os.environ['STATEFUL_SET']}-{n}" for n in range(after, before)):
            if name not in removed_pods and can_start(name):
                raise NotYet(f"{name} may still join. If it was removed earlier, delete the pod")


def roll_out() -> None:
    stateful_set = read_stateful_set()
    if stateful_set is None or stateful_set["spec"]["replicas"] != len(addresses()):
        sys.exit("the StatefulSet has been deleted or scaled since this upgrade")
    if stateful_set["status"].get("observedGeneration") != stateful_set["metadata"]["generation"]:
        raise NotYet("Kubernetes has not processed the StatefulSet")
    pods = read_pods(stateful_set["status"]["updateRevision"])
    if pod := next_to_replace(pods):
        if pod.state is State.READY:
            check_votes(raftsql("members"))
        replace(pod)
        raise NotYet(f"{pod.name} is being replaced")
    check_ready(pods)
    reconcile_members()


def repeat(step: Callable[[], None]) -> None:
    reported = ""
    while True:
        try:
            return step()
        except NotYet as reason:
            if str(reason) != reported:
                print(f"waiting: {reason}")
            reported = str(reason)
        time.sleep(POLL_SECONDS)


def main() -> None:
    # A container's first process ignores this signal by default.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    match sys.argv[1:]:
        case ["prepare"]:
            repeat(prepare)
        case ["roll-out"]:
            repeat(roll_out)
        case ["backup", directory, *options]:
            target = f"{directory.rstrip('/')}/{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}"
            os.execvpe("raftsql", ["raftsql", "backup", "--all", target, *options], environment())
        case ["restore", *options]:
            os.execvpe("raftsql", ["raftsql", "restore", "--all", "--yes", *options], environment())
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
