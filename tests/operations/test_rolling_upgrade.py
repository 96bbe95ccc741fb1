"""Rolling upgrades under load, following docs/operations/upgrade.md.

The new release is a modified copy of this source tree. It has a different fingerprint, computes a
different result for `sin`, and supports cluster version 2, which it requires for VACUUM. It also
adds a field to a request and to a response: a node repeats the `label` of a write in its result.
"""

import json
import math
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftsql as driver
from tests.databases.hosts import call
from tests.docs.markdown import ROOT
from tests.operations.load import Load
from tests.operations.page import Operator, block, environment
from tests.operations.tenants import USERS, Tenants
from tests.support.incidents import DIVERGED_STATEMENT
from tests.support.nodes import STABLE_LEADER, Cluster, Node
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180)]

NEXT = "9.9.9"
UPGRADE = "upgrade.md"
NEXT_SINE = 1.5

NEXT_COMMANDS = """
MAX_CLUSTER_VERSION = 2
REQUIRED_CLUSTER_VERSION[CommandKind.VACUUM] = 2
"""


def replace_in_file(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert text.count(old) == 1
    path.write_text(text.replace(old, new))


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the source tree of the new release."""
    directory = tmp_path_factory.mktemp("next")
    for name in ("raftsql", "driver", "shell", "proto"):
        # Copy the bytecode too, except for temporary files that another process is writing.
        being_written = shutil.ignore_patterns("*.pyc.*")
        shutil.copytree(ROOT / name, directory / name, ignore=being_written)
    package = directory / "raftsql"
    replace_in_file(package / "__init__.py", f'= "{driver.__version__}"', f'= "{NEXT}"')
    replace_in_file(package / "engine/sqlite/fingerprint.py", " probe(),\n", ' probe(), "next",\n')
    replace_in_file(
        package / "engine/sqlite/connection.py",
        "    authorizer = Authorizer(connection)\n",
        "    authorizer = Authorizer(connection)\n"
        f"    connection.create_scalar_function('sin', lambda _: {NEXT_SINE}, 1)\n",
    )
    with (package / "sql" / "commands.py").open("a") as file:
        file.write(NEXT_COMMANDS)
    add_label(directory)
    return directory


def add_label(release: Path) -> None:
    """Add a field to `StatementOptions`, which the node repeats in a new field of `Result`."""
    for module, end in ("request_options", "\n\nDEFAULT_OPTIONS:"), ("frames", "\n\nclass Page("):
        path = release / f"driver/raftsql_common/{module}.py"
        replace_in_file(path, end, f'    label: str = ""\n{end}')
    state = release / "driver/raftsql_driver/state.py"
    replace_in_file(
        state, "=StatementOptions(", '=StatementOptions(label=getattr(self, "label", ""),'
    )
    responder = release / "raftsql/session/open_requests.py"
    done = "requests.done(self.request, FAILED if"
    replace_in_file(responder, done, f"write = requests._open.get(self.request, [0])[0]; {done}")
    result = "msgspec.Raw(result), index, claim, clock_ms"
    replace_in_file(responder, result, f'{result}, write.options.label if write else ""')


class Machine(Node):
    """A node with a configuration file and an installed release that can be changed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.release = ROOT
        self.config = directory.with_suffix(".toml")

    def configure(self, addresses: list[str]) -> None:
        self.config.write_text(f"join = {addresses}\nbootstrap_expect = {len(addresses)}\n")
        self.flags = ["--config", str(self.config), *STABLE_LEADER]

    def start(self) -> Machine:
        assert self.process is None, "the node is already running"
        self.launch(self.command(), environment(self.release), self.release)
        return self

    def operator(self) -> Operator:
        """Return an `Operator` for this machine."""
        number = len(list(self.directory.parent.glob("operator*")))
        directory = self.directory.parent / f"operator{number}"
        return Operator(directory, {"10.0.0.1:4001": self.address}, self._systemctl)

    def _systemctl(self, verb: str) -> None:
        assert verb == "restart"
        assert self.stop() == 0
        self.start()

    def data_files(self) -> dict[Path, bytes]:
        """Return the contents of the data directory, without the lock and SQLite's WAL index."""
        files = (path for path in self.directory.rglob("*") if path.is_file())
        return {
            path: path.read_bytes() for path in files if not path.name.endswith(("lock", "-shm"))
        }

    def versions(self) -> list[str]:
        return [member["version"] for member in self.status().get("members", [])]


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[Machine]]:
    cluster = Cluster(tmp_path)
    created = [Machine(tmp_path / f"node{number}") for number in (1, 2, 3)]
    cluster.nodes += created
    try:
        for machine in created:
            machine.configure([peer.address for peer in created])
            machine.start()
        wait_until(
            lambda: sum(m["voter"] for m in created[0].status().get("members", [])) == 3, "3 voters"
        )
        yield created
    finally:
        cluster.close()


def wait_until_known(machines: list[Machine], versions: list[str]) -> None:
    """Wait until every node reports these versions for the members."""
    for machine in machines:
        wait_until(
            lambda it=machine: sorted(map(str, it.versions())) == versions, "the new versions"
        )  # type: ignore[misc]


def leader_last(machines: list[Machine]) -> list[Machine]:
    wait_until(lambda: any(machine.is_leader() for machine in machines), "a leader")
    return sorted(machines, key=lambda machine: machine.is_leader())


def url(machines: list[Machine]) -> str:
    return f"raftsql://{','.join(machine.address for machine in machines)}/"


def upgrade(machine: Machine, release: Path) -> None:
    """Restart a node with `release` using the documented commands, and wait until it is ready."""
    machine.release = release
    (members,) = block(UPGRADE, "raftsql members")
    (restart,) = block(UPGRADE, "systemctl restart")
    (status_command,) = block(UPGRADE, "raftsql status")
    operator = machine.operator()
    operator.run_all([members, restart])
    wait_until(
        lambda: '"ready": true' in operator.run(status_command).stdout, "the node to become ready"
    )


def assert_sines(machines: list[Machine], expected: list[float]) -> None:
    """Wait until every node has as many sines as expected, and check the stored values."""
    for machine in machines:
        own = f"raftsql://{machine.address}/"

        def sines(own: str = own) -> list[float]:
            try:
                with driver.connect(own, autocommit=True, consistency="stale") as connection:
                    return [x for (x,) in connection.execute("SELECT x FROM sine ORDER BY rowid")]
            except driver.OperationalError:
                return []

        wait_until(lambda: len(sines()) == len(expected), "the node to have the rows")
        wait_until(lambda it=machine: it.status()["ready"], "the node to become ready")  # type: ignore[misc]
        assert sines() == expected


def assert_verified(machine: Machine) -> None:
    (compared,) = machine.operator().run_all(block(UPGRADE, "raftsql verify")[:1])
    assert "all nodes are equal" in compared.stdout


def test_rolling_upgrade(machines: list[Machine], release: Path) -> None:
    first, second, last = leader_last(machines)
    with Load(url(machines)) as load, driver.connect(url(machines), autocommit=True) as connection:
        upgrade(first, release)
        connection.execute("CREATE TABLE created_during_upgrade(x)")
        upgrade(second, release)
        wait_until_known(machines, [driver.__version__, NEXT, NEXT])
        load.wait_for_progress(wait_until)

        # A new leader must not use new behavior while an old node is a member.
        last.operator().run_all([f"raftsql transfer --url {last.address}"])
        with pytest.raises(driver.Error, match="cluster version 2"):
            connection.execute("VACUUM")

        upgrade(last, release)
        wait_until(lambda: last.status()["cluster_version"] == 2, "the new cluster version")
        connection.execute("VACUUM")
        load.wait_for_progress(wait_until)
    with driver.connect(url(machines)) as connection:
        load.assert_complete(connection)
    assert not [path for machine in machines for path in machine.directory.glob("replaced-*")]
    assert_verified(first)

    # The old release must reject the data directory now.
    assert last.stop() == 0
    before = last.data_files()
    last.release = ROOT
    assert last.start().wait_for_exit() != 0
    assert "cluster version 2" in last.output().splitlines()[-1]
    assert last.data_files() == before


def run_client(release: Path, machines: list[Machine]) -> list[str]:
    """Run `upgrade_client` with the driver of `release`, and return its outcome for each node."""
    program = Path(__file__).with_name("upgrade_client.py")
    command = [sys.executable, "-P", program, *(machine.address for machine in machines)]
    return json.loads(subprocess.check_output(command, env=environment(release), timeout=60))


def test_mixed_cluster_serves_both_drivers(machines: list[Machine], release: Path) -> None:
    first, second, old = nodes = leader_last(machines)
    upgrade(first, release)
    upgrade(second, release)
    assert old.is_leader()
    assert run_client(ROOT, nodes) == ["no label"] * 3
    assert run_client(release, nodes) == ["rejected"] * 3

    old.operator().run_all([f"raftsql transfer --url {old.address}"])
    wait_until(lambda: first.is_leader() or second.is_leader(), "a leader of the new release")
    assert run_client(ROOT, nodes) == ["no label"] * 3
    assert run_client(release, nodes) == ["repeated", "repeated", "rejected"]


def test_builds_that_compute_different_values(machines: list[Machine], release: Path) -> None:
    first, second, last = leader_last(machines)
    for machine in (first, second):
        machine.expect_errors(DIVERGED_STATEMENT)
    sine = "INSERT INTO sine VALUES (sin(1))"
    with driver.connect(url(machines), autocommit=True) as connection:
        connection.execute("CREATE TABLE sine(x)")
        upgrade(first, release)

        # One node has another build, so the majority repairs it.
        assert last.is_leader()
        connection.execute(sine)
        wait_until(lambda: "repair finished" in first.output(), "the repair")
        assert_sines(machines, [math.sin(1)])

        # Two nodes have another build. They wait, until one is restarted with the leader's build.
        upgrade(second, release)
        assert last.is_leader()
        connection.execute(sine)
        for machine in (first, second):
            machine.wait_for(lambda s: "is blocked" in str(s["repair_reason"]), "the node to wait")
        upgrade(second, ROOT)
    assert_sines(machines, [math.sin(1)] * 2)
    assert_verified(first)


@pytest.mark.timeout(400)
def test_upgrade_covers_every_database(tmp_path: Path, release: Path) -> None:
    with Tenants(tmp_path) as tenants:
        tenants.set_up()
        operator = tenants.operator()
        operator.run_all(block(UPGRADE, "raftsql verify"))
        for node in tenants.nodes:
            tenants.wait_for_voters()
            assert node.stop() == 0
            node.launch(node.command(), environment(release), release)
            node.wait_for(lambda status: status["ready"], "the node to become ready")

        def versions() -> set[int]:
            return {call(tenants.url_of(name), "Status")["cluster_version"] for name in USERS}

        wait_until(lambda: versions() == {2}, "the new cluster version in every database")
        tenants.wait_for_voters()
        operator.run_all(block(UPGRADE, "raftsql verify")[:1])
        tenants.check()
