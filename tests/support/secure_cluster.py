"""A cluster of real processes with TLS certificates and users."""

from pathlib import Path
from typing import Any

import grpc

import raftsql
from raftsql_driver.conninfo import parse
from raftsql_proto import users_pb2
from raftsql_shell.admin import AdminClient
from tests.support.certificates import Authority
from tests.support.nodes import Cluster, call_admin
from tests.support.ports import free_ports

PASSWORDS = {"root": "root's own word", "ann": "ann's own word", "eva": "eva's own word"}
OFFSET = 1_000


class Secured:
    """A cluster with three users. `root` is an admin, `ann` can write to `orders` and read
    `prices`, and `eva` has no permissions."""

    def __init__(self, directory: Path, count: int = 1, *common: str, tls: bool = True) -> None:
        self.directory = directory
        self.has_tls = tls
        self.clients = Authority(directory, "for-clients")
        self.peers = Authority(directory, "for-peers")
        self.strangers = Authority(directory, "of-strangers")
        ports = free_ports(count)
        joins = ",".join(f"127.0.0.1:{port}" for port in ports)
        self._cluster = Cluster(directory)
        self.nodes = self._cluster.nodes
        for number, port in enumerate(ports, start=1):
            flags = [*self.flags(number), *common]
            if number > 1:
                flags += ["--join", joins]
            address, url = f"127.0.0.1:{port}", self.url(port, "root")
            self._cluster.node(*flags, address=address, url=url)

    def flags(self, number: int) -> list[str]:
        """Return a node's command-line flags for TLS and the audit log."""
        common = ["--node-id", str(number), "--audit-log", str(self.audit(number))]
        if not self.has_tls:
            return common
        certificate, key = self.clients.sign(f"node{number}")
        peer_certificate, peer_key = self.peers.sign(f"peer{number}")
        return [
            "--tls-cert", str(certificate), "--tls-key", str(key),
            "--tls-peer-cert", str(peer_certificate), "--tls-peer-key", str(peer_key),
            "--tls-peer-ca", str(self.peers.certificate), *common,
        ]  # fmt: skip

    def audit(self, number: int = 1) -> Path:
        """Return the path of a node's audit log."""
        return self.directory / f"audit{number}.log"

    def url(self, port: int, user: str = "", password: str | None = None) -> str:
        """Return the URL with which a user connects to a port."""
        secret = PASSWORDS.get(user, "") if password is None else password
        login = f"{user}:{secret.replace(' ', '%20')}@" if user else ""
        options = f"?sslrootcert={self.clients.certificate}" if self.has_tls else ""
        return f"raftsql://{login}127.0.0.1:{port}/{options}"

    @property
    def port(self) -> int:
        """The client port of the first node."""
        return int(self.nodes[0].address.rpartition(":")[2])

    def start(self) -> Secured:
        """Start the nodes, and wait until all of them are voters."""
        self._cluster.start()
        return self

    def voters(self) -> list[Any]:
        return [m for m in self.nodes[0].status().get("members", []) if m["voter"]]

    def with_users(self) -> Secured:
        """Create the users, the tables and ann's permissions."""
        self.change("root", add=users_pb2.AddUser(password=PASSWORDS["root"], role="ROLE_ADMIN"))
        for name in ("ann", "eva"):
            self.change(name, add=users_pb2.AddUser(password=PASSWORDS[name]))
        root = self.connect("root")
        root.executescript(
            "CREATE TABLE orders(id INTEGER PRIMARY KEY, what); INSERT INTO orders VALUES (1, 'a');"
            "CREATE TABLE prices(what, price); INSERT INTO prices VALUES ('a', 7);"
            "CREATE TABLE secrets(what); INSERT INTO secrets VALUES ('hidden')"
        )
        root.close()
        self.change("ann", grant=users_pb2.GrantPermission(role="ROLE_WRITE", table="orders"))
        self.change("ann", grant=users_pb2.GrantPermission(role="ROLE_READ", table="Prices"))
        return self

    def change(self, name: str, actor: str = "root", port: int = 0, **fields: Any) -> None:
        """Change the user `name`, logged in as `actor`."""
        request = users_pb2.ChangeRequest(user=name, **fields)
        call_admin(self.url(port or self.port, actor), "Change", request)
        if len(self.nodes) > 1:
            self._wait_until_replicated()

    def _wait_until_replicated(self) -> None:
        """Wait until the running nodes have applied all entries, and so know the same users."""
        running = [node for node in self.nodes if node.process is not None]
        index = max(node.status().get("applied_index", 0) for node in running)
        for node in running:
            node.wait_for(lambda status: status["applied_index"] >= index, "the new users")

    def token(self, user: str, password: str | None = None) -> str:
        """Log in and return the token."""
        address = parse(self.url(self.port, user, password))
        return str(AdminClient(address).log_in(address.nodes[0]).token)

    def connect(
        self, user: str, password: str | None = None, *, port: int = 0, **options: Any
    ) -> Any:
        """Return a driver connection in autocommit mode."""
        options = {"autocommit": True, "timeout": 20, "connect_timeout": 10} | options
        return raftsql.connect(self.url(port or self.port, user, password), **options)

    def channel(self, *, port: int = 0, certificate: tuple[Path, Path] | None = None) -> Any:
        """Return a TLS channel without user credentials. `port` defaults to the client port."""
        root = self.clients if port in (0, self.port) else self.peers
        pair = certificate or (None, None)
        credentials = grpc.ssl_channel_credentials(
            root.certificate.read_bytes(),
            pair[1].read_bytes() if pair[1] else None,
            pair[0].read_bytes() if pair[0] else None,
        )
        return grpc.secure_channel(f"127.0.0.1:{port or self.port}", credentials)

    def stop(self) -> None:
        """Stop all nodes."""
        self._cluster.close()
