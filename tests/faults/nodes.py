"""The cluster under test: real node processes with controllable networks, disks and clocks."""

import fcntl
import os
import random
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from raftsql.server.logs import FAILED
from raftsql_common.routing import DIRECTORY, MAIN
from raftsql_proto import admin_pb2, databases_pb2
from raftsql_shell.output import CommandError
from tests.faults import disks
from tests.faults.knobs import Hang, Knobs
from tests.faults.lifecycle import Event, EventKind, EventLog
from tests.faults.network import Link, Network
from tests.faults.node import EVENTS_PREFIX, LOCK_FILE, PATHS_FILE
from tests.support.nodes import Nodes, call_admin, status_of
from tests.support.waiting import wait_until

WAIT_S: Final = 60.0
"""Maximum time in seconds for the nodes to converge after all faults are healed."""
FATAL_ERROR_PREFIX: Final = "raftsql serve:"
PROJECT: Final = Path(__file__).parents[2]


class FaultyNodes(Nodes):
    """A cluster that supports fault injection. Leaving its context stops all nodes."""

    def __init__(self, network: Network, count: int, *, bug: str = "", flags: tuple[str, ...] = ()):
        super().__init__(0, *flags)
        self.network = network
        self._bug = bug
        self.addresses = [network.address(number) for number in range(1, count + 1)]
        self.knobs: dict[int, Knobs] = {}
        self.paused: set[int] = set()
        self.removed: set[int] = set()
        self._had_disk_errors: set[int] = set()
        """The nodes whose current process has had a failing disk that is now healed."""
        self.event_log = EventLog()
        self.databases = [MAIN]
        """The databases that exist for the whole run."""

    def __exit__(self, *reason: Any) -> None:
        self.kill_all(list(self.processes))
        for knobs in self.knobs.values():
            knobs.close()
        super().__exit__(*reason)

    def create_database(self, name: str) -> None:
        call_admin(
            self.url, "CreateDatabase", databases_pb2.CreateDatabaseRequest(name=name), WAIT_S
        )
        self.databases.append(name)

    def url_of(self, number: int, database: str) -> str:
        return f"raftsql://{self.addresses[number - 1]}/{database}"

    def status(self, number: int, database: str = MAIN) -> dict[str, Any]:
        return status_of(self.url_of(number, database))

    def events(self, started_at: float, database: str = MAIN) -> list[Event]:
        """Return the lifecycle events so far, with times relative to `started_at`."""
        log = EventLog(started_at, list(self.event_log.events))
        for number in self.processes:
            log.read(number, self.harness_directory(number) / (EVENTS_PREFIX + database))
        return log.ordered()

    def write_paths(self) -> bytes:
        """Return `INLINE` or `SLOW` for each command that any node has executed so far."""
        files = (self.harness_directory(number) / PATHS_FILE for number in self.processes)
        return b"".join(file.read_bytes() for file in files if file.exists())

    def harness_directory(self, number: int) -> Path:
        """Return the directory that holds a node's fault settings, undo log and lifecycle
        events."""
        return self.directory / f"faults{number}"

    def exit_reason(self, number: int) -> str:
        """Return the node's fatal error message, or else the last line of its log."""
        lines = self.log(number).strip().splitlines() or ["the log is empty"]
        return next(
            (line for line in reversed(lines) if line.startswith(FATAL_ERROR_PREFIX)), lines[-1]
        )

    def start(self, number: int) -> None:
        """Start or restart a node."""
        while number > len(self.addresses):
            self.addresses.append(self.network.address(len(self.addresses) + 1))
        directory = self.harness_directory(number)
        directory.mkdir(exist_ok=True)
        if number not in self.knobs:
            self.knobs[number] = Knobs(directory / "knobs")
        inject = ["--inject", self._bug] if self._bug else []
        command = [
            sys.executable, "-m", "tests.faults.node", str(directory), *inject, "--", "serve",
            "--data-dir", str(self.data(number)), "--node-id", str(number),
            *self.network.flags(number), *self._flags,
        ]  # fmt: skip
        if number > 1:
            command += ["--join", ",".join(self.addresses[:number])]
        environment = {**os.environ, **self.network.environment(number)}
        self._had_disk_errors.discard(number)
        self.event_log.record(number, EventKind.STARTED)
        self.node(number).launch(self.network.wrap(number, command), environment, PROJECT)

    @property
    def members(self) -> list[int]:
        """The nodes that have not been removed from the cluster."""
        return [number for number in self.processes if number not in self.removed]

    def is_up(self, number: int) -> bool:
        return self.processes[number].poll() is None

    def _signal(self, number: int, signal_number: int) -> None:
        """Send a signal to all processes of a node."""
        if self.is_up(number):
            with suppress(ProcessLookupError):
                os.killpg(self.processes[number].pid, signal_number)

    def _has_exited(self, number: int) -> bool:
        """Return whether all processes of a node have exited."""
        with (
            (self.harness_directory(number) / LOCK_FILE).open("a") as file,
            suppress(BlockingIOError),
        ):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return not self.is_up(number)
        return False

    def pause(self, number: int) -> None:
        """Pause a node with SIGSTOP."""
        self.paused.add(number)
        self.event_log.record(number, EventKind.PAUSED)
        self._signal(number, signal.SIGSTOP)

    def resume(self, number: int) -> None:
        """Resume a paused node."""
        self.paused.discard(number)
        self._signal(number, signal.SIGCONT)
        self.event_log.record(number, EventKind.RESUMED)

    def kill(self, number: int) -> None:
        """Kill a node's host process, and wait for its children to exit by themselves."""
        if number not in self.paused:
            self.event_log.record(number, EventKind.STOPPED)
            super().kill(number)
        self.kill_all([number])

    def stop(self, number: int) -> None:
        if number in self.paused:
            self.resume(number)  # A paused process can't handle SIGTERM.
        super().stop(number)
        self.event_log.record(number, EventKind.STOPPED)

    def kill_all(self, numbers: list[int]) -> None:
        """Kill all processes of several nodes simultaneously."""
        for number in numbers:
            self.event_log.record(number, EventKind.STOPPED)
            if self.is_up(number):
                self.node(number).expect_exit(-signal.SIGKILL)
            self._signal(number, signal.SIGKILL)
        for number in numbers:
            self.processes[number].wait()
            wait_until(lambda n=number: self._has_exited(n), f"node {number}'s children to exit")

    def cut(self, links: set[Link]) -> None:
        """Cut these links, and restore all others."""
        self.event_log.record_links(links)
        self.network.cut(links)

    def lose_unsynced(self, number: int, rng: random.Random, *, everything: bool = False) -> int:
        """Revert unsynced writes of a killed node, and return the number of reverted writes."""
        harness = self.harness_directory(number)
        data = self.data(number)
        logs = {"undo": data} | {f"undo-{p.name}": p for p in sorted(data.glob(f"{DIRECTORY}/*"))}
        return sum(
            disks.lose(harness / undo, path, rng, everything=everything)
            for undo, path in logs.items()
        )

    def expect_disk_errors(self, number: int) -> None:
        """Declare that a node's processes may stop because of an injected disk error."""
        node = self.node(number)
        node.expect_errors(r"\(injected\)")
        node.expect_exit(FAILED)
        node.expect_database_exit(r"\S+", FAILED)

    def reset_knobs(self, number: int) -> None:
        """Clear a node's disk and clock faults."""
        knobs = self.knobs[number]
        if knobs.sync_fails or knobs.full:
            self._had_disk_errors.add(number)
        knobs.sync_fails = knobs.full = False
        knobs.slow_ms = knobs.wall_ms = knobs.monotonic_ppm = 0
        knobs.hang = Hang.NO

    def restart_after_disk_errors(self) -> None:
        """Restart the nodes that were still shutting down when their disk was healed."""
        for number in self._had_disk_errors - self.removed:
            if not self.is_up(number) and "(injected)" in self.exit_reason(number):
                self.start(number)

    def leader(self, database: str = MAIN) -> int:
        """Return the leader with the highest term among the running nodes, or 0 if there is
        none."""
        newest = (0, 0)
        for number in self.members:
            if number not in self.paused and self.is_up(number):
                status = self.status(number, database)
                if status.get("role") == "leader":
                    newest = max(newest, (int(status["term"]), number))
        return newest[1]

    def wait_until_caught_up(self) -> None:
        """Wait until all members report the same leader and applied index for each database."""
        for database in self.databases:
            self._wait_until_converged(database)

    def _wait_until_converged(self, database: str) -> None:
        statuses: list[dict[str, Any]] = []

        def have_converged() -> bool:
            self.restart_after_disk_errors()
            for number in self.members:
                assert self.is_up(number), f"node {number} has exited: {self.exit_reason(number)}"
            statuses[:] = self.detect_removed()
            if database != MAIN:
                statuses[:] = [self.status(number, database) for number in self.members]
            return all(statuses) and len({(s["leader"], s["applied_index"]) for s in statuses}) == 1

        try:
            wait_until(have_converged, f"{database} to converge", WAIT_S)
        except AssertionError as error:
            raise AssertionError(f"{error}: {statuses}") from None

    def remove(self, number: int) -> bool:
        """Try to remove a member, and return whether it has left every database."""
        with suppress(CommandError):
            if leader := self.leader():
                call_admin(
                    self.url_of(leader, MAIN),
                    "RemoveMember",
                    admin_pb2.RemoveMemberRequest(node=number),
                )
                return True
        return False

    def detect_removed(self) -> list[dict[str, Any]]:
        """Stop each node that reports its own removal, and return the statuses of the remaining
        members.

        A removal can succeed even though its request returned an error.
        """
        statuses = {
            number: self.status(number)
            for number in self.members
            if number not in self.paused and self.is_up(number)
        }
        for number, status in statuses.items():
            if status.get("role") == "removed" and (
                self.databases == [MAIN] or self.remove(number)
            ):
                self.removed.add(number)
                self.kill(number)
        return [statuses.get(number, {}) for number in self.members]
