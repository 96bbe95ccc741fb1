"""The entry point of a node under test: the real server, with disk and clock fault injection.

`python -m tests.faults.node DIRECTORY [--inject BUG] -- serve ...` patches the disk and clock
functions, optionally injects a bug, and calls raftsql's `main`. The product has no test hooks.

The node starts the processes of its other databases in the same way, with nothing after the `--`.
All processes of a node share its fault settings.
"""

import fcntl
import io
import json
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from raftsql_common.routing import MAIN
from tests.faults import clocks, disks
from tests.faults.knobs import Knobs
from tests.faults.lifecycle import EventKind, event_writer
from tests.faults.network import LINKS_VARIABLE

EVENTS_PREFIX: Final = "events-"
"""The name of the file with a database's lifecycle events, without the database's name."""
PATHS_FILE: Final = "write-paths"
"""The file with one byte for each command that a node has executed: `INLINE` or `SLOW`."""
INLINE, SLOW = b"i", b"s"
LOCK_FILE: Final = "lock"
"""The file on which every process of a node holds a shared lock."""


def main(arguments: list[str]) -> int:
    """Install the patches, and run the server."""
    split = arguments.index("--")
    own, serve = arguments[:split], arguments[split + 1 :]
    directory = Path(own[0])
    fcntl.flock(os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CREAT, 0o600), fcntl.LOCK_SH)
    knobs = Knobs(directory / "knobs")
    clocks.install(knobs)
    from raftsql.databases import child, control, supervisor

    supervisor.COMMAND = (sys.executable, "-m", "tests.faults.node", *own, "--")  # type: ignore[assignment]
    database, undo = MAIN, "undo"
    if not serve:
        start = sys.stdin.buffer.read()
        sys.stdin = io.TextIOWrapper(io.BytesIO(start))
        entry = control.decoder(control.StartChild).decode(start).entry
        database, undo = entry.name, f"undo-{entry.id}"
    disks.install(knobs, directory / undo)
    record_lifecycle(event_writer(directory / (EVENTS_PREFIX + database)))
    record_write_paths(directory / PATHS_FILE)
    if LINKS_VARIABLE in os.environ:
        dial_through(json.loads(os.environ[LINKS_VARIABLE]))
    if own[1:2] == ["--inject"]:
        from tests.faults.injected_bugs import inject

        inject(own[2])
    from raftsql.cli.main import main as raftsql_main

    return raftsql_main(serve) if serve else child.main()


def record_lifecycle(record: Callable[[EventKind, str], None]) -> None:
    """Patch the replica to record its start, roles, memberships, snapshots and fatal errors."""
    from raftsql.raft.ready import RoleName
    from raftsql.replica.applier import Applier
    from raftsql.replica.loop import ReplicaLoop

    start, role_changed = ReplicaLoop.start, ReplicaLoop.role_changed
    applied, installed, fail = Applier._applied, Applier._installed, ReplicaLoop.fail
    known: list[Any] = [None]

    def recording_start(self: Any) -> None:
        start(self)
        record(EventKind.SERVING, "")

    def recording_role_changed(self: Any, change: Any) -> None:
        leads = change.role is RoleName.LEADER
        record(EventKind.LEADER if leads else EventKind.FOLLOWER, str(change.term))
        role_changed(self, change)

    def recording_applied(self: Any, entries: Any, results: Any) -> None:
        applied(self, entries, results)
        if self._replica.node.membership is not known[0]:
            known[0] = self._replica.node.membership
            record(EventKind.VOTERS, ",".join(map(str, sorted(known[0].voters))))

    def recording_installed(self: Any, snapshot: Any, is_installed: bool) -> None:
        installed(self, snapshot, is_installed)
        if is_installed:
            record(EventKind.INSTALLED, "")

    def recording_fail(self: Any, error: BaseException) -> None:
        record(EventKind.STOPPED, "")
        fail(self, error)

    ReplicaLoop.start = recording_start  # type: ignore[method-assign]
    ReplicaLoop.role_changed = recording_role_changed  # type: ignore[method-assign]
    Applier._applied = recording_applied  # type: ignore[method-assign]
    Applier._installed = recording_installed  # type: ignore[method-assign]
    ReplicaLoop.fail = recording_fail  # type: ignore[method-assign]


def record_write_paths(path: Path) -> None:
    """Patch the leader to record which path has run each write and each transaction."""
    from raftsql.engine.writes.uncommitted import UncommittedWork

    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    append = UncommittedWork.append

    def recording_append(self: Any, write: Any, body: Any, *rest: Any, **options: Any) -> Any:
        if body.requests:
            os.write(file, INLINE if options.get("is_inline") else SLOW)
        return append(self, write, body, *rest, **options)

    UncommittedWork.append = recording_append  # type: ignore[method-assign]


def dial_through(proxy_addresses: dict[str, str]) -> None:
    """Patch the dialer to connect to peers through their proxies."""
    from raftsql.net.dialer import Dialer

    original = Dialer.peer_address

    def peer_address(self: Any, address: str) -> str:
        direct = original(self, address)
        return proxy_addresses.get(direct, direct)

    Dialer.peer_address = peer_address  # type: ignore[method-assign]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
