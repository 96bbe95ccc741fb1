"""Rolling upgrades under load, following docs/operations/upgrade.md.

The new release is a copy of this source tree with a different version number. Some tests also
change its SQL fingerprint, to simulate a new version of SQLite.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftsql as driver
from tests.docs.markdown import ROOT
from tests.operations.load import Load
from tests.operations.page import Operator, block, environment
from tests.support.admin_cluster import FAST
from tests.support.nodes import Cluster, Node, launch, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180)]

NEXT = "9.9.9"
UPGRADE = "upgrade.md"
EXAMPLE_FINGERPRINT = "raftsql 1, SQLite 3.54.1 0123456789abcdef"


def replace_in_file(path: Path, old: str, new: str) -> None:
    text = path.read_text()
    assert text.count(old) == 1
    path.write_text(text.replace(old, new))


def next_release(directory: Path, *, another_sqlite: bool) -> Path:
    """Copy the source tree, and change its version and optionally its SQL fingerprint."""
    for name in ("raftsql", "driver", "shell", "proto"):
        # Copy the bytecode too, except for temporary files that another process is writing.
        being_written = shutil.ignore_patterns("*.pyc.*")
        shutil.copytree(ROOT / name, directory / name, ignore=being_written)
    init = directory / "raftsql" / "__init__.py"
    replace_in_file(init, f'__version__ = "{driver.__version__}"', f'__version__ = "{NEXT}"')
    if another_sqlite:
        fingerprint = directory / "raftsql" / "engine" / "fingerprint.py"
        replace_in_file(fingerprint, "        probe(),\n", '        probe(),\n        "next",\n')
    return directory


class Machine(Node):
    """A node with a configuration file and an installed release that can be changed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.release = ROOT
        self.config = directory.with_suffix(".toml")

    def configure(self, addresses: list[str]) -> None:
        self.config.write_text(f"join = {addresses}\nbootstrap_expect = {len(addresses)}\n")
        self.flags = ["--config", str(self.config), *FAST]

    def start(self) -> Machine:
        assert self.process is None, "the node is already running"
        self.process = launch(self.command(), self.log, environment(self.release), self.release)
        return self

    def operator(self, **values: str) -> Operator:
        """Return an `Operator` that uses the installed release.

        The keyword `fingerprint` replaces the example fingerprint in the documented commands.
        """
        number = len(list(self.directory.parent.glob("operator*")))
        return Operator(
            self.directory.parent / f"operator{number}",
            {
                "/etc/raftsql/node.toml": str(self.config),
                "10.0.0.1:4001": self.address,
                EXAMPLE_FINGERPRINT: values.get("fingerprint", "unused"),
            },
            self._systemctl,
            self.release,
        )

    def _systemctl(self, verb: str) -> None:
        if verb == "reload":
            assert self.process is not None
            reloads = self.output().count("reloaded the settings")
            os.kill(self.process.pid, signal.SIGHUP)
            wait_until(lambda: self.output().count("reloaded the settings") > reloads, "the reload")
        else:
            assert verb == "restart"
            assert self.stop() == 0
            self.start()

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


def fingerprint_of(release: Path, directory: Path) -> str:
    operator = Operator(directory, {}, lambda _: None, release)
    (result,) = operator.run_all(block(UPGRADE, "raftsql version"))
    name, _, fingerprint = result.stdout.splitlines()[1].partition(": ")
    assert name == "fingerprint"
    return fingerprint


def test_rolling_upgrade_fails_no_request(machines: list[Machine], tmp_path: Path) -> None:
    release = next_release(tmp_path / "next", another_sqlite=False)
    with Load(url(machines)) as load:
        load.wait_for_progress(wait_until)
        for count, machine in enumerate(leader_last(machines), 1):
            upgrade(machine, release)
            load.wait_for_progress(wait_until)
            wait_until_known(machines, [driver.__version__] * (3 - count) + [NEXT] * count)
            output = machine.operator().run_all(block(UPGRADE, "raftsql members"))[0].stdout
            assert output.count(NEXT) == count
            assert output.count(driver.__version__) == 3 - count
    with driver.connect(url(machines)) as connection:
        load.assert_complete(connection)


def test_rolling_upgrade_to_new_sql_fingerprint(machines: list[Machine], tmp_path: Path) -> None:
    release = next_release(tmp_path / "next", another_sqlite=True)
    old = machines[0].status()["fingerprint"]
    new = fingerprint_of(release, tmp_path / "look")
    assert old != new
    allow, forget = block(UPGRADE, "echo"), block(UPGRADE, "sed")
    with Load(url(machines)) as load:
        load.wait_for_progress(wait_until)
        for machine in machines:
            machine.operator(fingerprint=new).run_all(allow)
        for machine in leader_last(machines):
            machine.operator(fingerprint=old).run_all([forget[0], allow[0]])
            upgrade(machine, release)
            load.wait_for_progress(wait_until)
        for machine in machines:
            machine.operator().run_all(forget)
            assert "allow_fingerprint" not in machine.config.read_text()
        (compared,) = machines[0].operator().run_all(block(UPGRADE, "raftsql verify"))
        assert "all nodes are equal" in compared.stdout
    with driver.connect(url(machines)) as connection:
        load.assert_complete(connection)
    assert {machine.status()["fingerprint"] for machine in machines} == {new}


def test_rejects_node_with_fingerprint_that_was_not_allowed(
    machines: list[Machine], tmp_path: Path
) -> None:
    release = next_release(tmp_path / "next", another_sqlite=True)
    machine = leader_last(machines)[0]
    machine.stop()
    machine.release = release
    machine.start()
    wait_until(lambda: "install the same versions" in machine.output(), "the rejection")
    assert NEXT in "".join(peer.output() for peer in machines)
    assert not machine.status()["ready"]
