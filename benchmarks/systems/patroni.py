"""PostgreSQL with Patroni in synchronous mode, and a three-node etcd for Patroni's leader lock."""

import json
import os
import signal
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

from benchmarks import results
from benchmarks.systems import base, etcd, postgresql
from benchmarks.systems.base import HOST, System

TIMEOUTS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3}
"""The lowest values that Patroni accepts."""
CLIENT_TIMEOUTS = {
    "connect_timeout": "2",
    "tcp_user_timeout": "2000",
    "keepalives_idle": "1",
    "keepalives_interval": "1",
}
"""By default, libpq waits for a lost host for many minutes."""


class Cluster(base.Cluster):
    """The processes are Patroni's, and the peer ports are those of its REST API."""

    ready_seconds = 3 * base.TIMEOUT_SECONDS  # Joining takes several rounds of `loop_wait`.
    renewal_seconds = TIMEOUTS["loop_wait"]

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._etcd = etcd.Cluster(directory / "etcd")

    @classmethod
    def describe(cls) -> tuple[str, str]:
        release = base.output_of("patroni", "--version").split()[-1]
        servers = " and ".join(each.Cluster.describe()[0] for each in (postgresql, etcd))
        return f"Patroni {release}", f"{servers}, `synchronous_mode`, `use_pg_rewind`"

    def command(self, node: int) -> list[str]:
        return ["patroni", str(self.data(node).with_suffix(".yml"))]

    def start(self) -> None:
        self._etcd.directory.mkdir()
        self._etcd.start()
        for node in range(len(self.ports)):
            self.data(node).with_suffix(".yml").write_text(json.dumps(self._configuration(node)))
        super().start()

    def _configuration(self, node: int) -> dict[str, Any]:
        def listen(port: int) -> dict[str, str]:
            return dict.fromkeys(("listen", "connect_address"), f"{HOST}:{port}")

        shared = {**TIMEOUTS, "synchronous_mode": True, "postgresql": {"use_pg_rewind": True}}
        return {
            "scope": "bench",
            "name": f"node{node}",
            "restapi": listen(self.peer_ports[node]),
            "etcd3": {"hosts": [f"{HOST}:{port}" for port in self._etcd.ports]},
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": shared, "initdb": [{"locale": "C"}, {"encoding": "UTF8"}]},
            "postgresql": {
                **listen(self.ports[node]),
                "bin_dir": str(Path(postgresql.program("postgres")).resolve().parent),
                "data_dir": str(self.data(node)),
                "pgpass": str(self.data(node).with_suffix(".pgpass")),
                "authentication": {
                    "superuser": {"username": "bench"},
                    "replication": {"username": "replicator"},
                },
                "basebackup": [{"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": ""},
                "pg_hba": [f"host {name} all {HOST}/32 trust" for name in ("all", "replication")],
            },
        }

    def _request(self, node: int, path: str, body: object = None) -> bytes:
        url = f"http://{HOST}:{self.peer_ports[node]}{path}"
        data = None if body is None else json.dumps(body).encode()
        with urllib.request.urlopen(url, data, base.TIMEOUT_SECONDS) as response:
            return response.read()

    def _roles(self) -> dict[str, int]:
        """Return the node that etcd lists for each role."""
        members = json.loads(self._request(0, "/cluster"))["members"]
        return {member["role"]: self.ports.index(member["port"]) for member in members}

    def find_leader(self) -> int | None:
        roles = self._roles()
        standbys = json.loads(self._request(roles["leader"], "/primary"))["replication"]
        is_streaming = [each["state"] for each in standbys] == ["streaming"] * (len(self.ports) - 1)
        # Patroni promotes only a standby that etcd lists as synchronous.
        return self.ports[roles["leader"]] if is_streaming and "sync_standby" in roles else None

    def switch_over(self, leader: int) -> None:
        names = {"leader": f"node{leader}", "candidate": f"node{self._roles()['sync_standby']}"}
        self._request(leader, "/switchover", names)

    def crash(self, node: int) -> None:
        """Kill Patroni, and make PostgreSQL exit without a checkpoint."""
        pid_file = self.data(node) / "postmaster.pid"
        with suppress(ProcessLookupError):
            os.killpg(self.processes[node].pid, signal.SIGKILL)
        self.processes[node].wait()
        with suppress(FileNotFoundError, ProcessLookupError):
            # A negative ID belongs to a single-user server, which was in Patroni's process group.
            if (pid := int(pid_file.read_text().split()[0])) > 0:
                os.kill(pid, postgresql.Cluster.stop_signal)
                base.wait_for(lambda: not pid_file.exists(), "PostgreSQL to exit")

    def stop(self) -> None:
        try:
            for node in self.processes:
                self.crash(node)
        finally:
            self._etcd.stop()


SYSTEMS = [System(results.PATRONI, Cluster, postgresql.Client, options=CLIENT_TIMEOUTS)]
