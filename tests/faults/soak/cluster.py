"""The soaked cluster: three nodes with every feature that does periodic work."""

import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from raftsql.cli.certificates import certificates_in
from raftsql_common.routing import MAIN
from raftsql_proto.databases_pb2 import CreateDatabaseRequest
from tests.faults.soak.node import program
from tests.support.archive import archive_flags
from tests.support.nodes import Cluster, Node, call_admin
from tests.support.ports import free_ports

SECOND: Final = "second"
DATABASES: Final = (MAIN, SECOND)
CREATE_SECONDS: Final = 120.0
ENVIRONMENT: Final = {"MALLOC_ARENA_MAX": "2"}
"""glibc keeps freed memory in up to eight arenas per core. The jobs' threads would fill them one by
one, for longer than the warm-up."""
FLAGS: Final = (
    "--max-log-entries=3000",
    "--log-tail-entries=1000",
    "--verify-interval-seconds=7",
    # A leader needs more resources, so an election after a stall would look like a leak.
    "--election-timeout-ms=10000",
    "--http-sql",
    "--console",
    f"--local-reads-group={os.getegid()}",
)


class SoakCluster(Cluster):
    """Three nodes with TLS, a password and an archive, which may have an injected leak."""

    def __init__(self, directory: Path, leak: str) -> None:
        super().__init__(directory)
        self.metrics_urls: dict[Node, str] = {}
        self._certificates = certificates_in(directory / "certificates")
        self._password = secrets.token_hex()
        (directory / "password").write_text(self._password)
        flags = [
            *FLAGS,
            *self._certificates.flags(),
            *archive_flags(directory),
            f"--admin-password-file={directory / 'password'}",
        ]
        for _ in range(3):
            address, http, monitoring = (f"127.0.0.1:{port}" for port in free_ports(3))
            own = [f"--http={http}", f"--monitoring-http={monitoring}"]
            if self.nodes:
                own.append(f"--join={self.nodes[0].address}")
            node = self.node(*flags, *own, address=address, url=self._url_of(address, MAIN))
            node.program = program(leak)
            self.metrics_urls[node] = f"http://{monitoring}/metrics"

    @property
    def urls(self) -> list[str]:
        """The URL of each database."""
        hosts = ",".join(node.address for node in self.nodes)
        return [self._url_of(hosts, database) for database in DATABASES]

    def _url_of(self, hosts: str, database: str) -> str:
        authority = self._certificates.authority
        return f"raftsql://root:{self._password}@{hosts}/{database}?sslrootcert={authority}"


@contextmanager
def running_cluster(leak: str) -> Iterator[SoakCluster]:
    """Start a cluster with both databases in a temporary directory."""
    # The process of a database may briefly outlive its node, and still create a file.
    temporary = TemporaryDirectory(prefix="soak-", ignore_cleanup_errors=True)
    with temporary as directory, SoakCluster(Path(directory), leak) as cluster:
        for node in cluster.nodes:
            node.launch(node.command(), os.environ | ENVIRONMENT)
        cluster.start()
        request = CreateDatabaseRequest(name=SECOND)
        call_admin(cluster.nodes[0].url, "CreateDatabase", request, CREATE_SECONDS)
        yield cluster
