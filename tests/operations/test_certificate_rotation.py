"""Rotation of certificates and the CA under load, following docs/operations/certificates.md."""

import os
import shutil
import signal
import socket
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

import raftsql as driver
from tests.operations.load import Load
from tests.operations.page import Operator, block
from tests.support.certificates import Authority
from tests.support.nodes import STABLE_LEADER, Node
from tests.support.ports import PEER_PORT_OFFSET, free_port
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180)]

ROTATION = "certificates.md"
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"


class Machine(Node):
    """A node with its own certificate directory, on which the documented commands can be run."""

    def __init__(self, directory: Path, authority: Authority) -> None:
        address = f"127.0.0.1:{free_port()}"
        url = f"raftsql://{address}/?sslrootcert={authority.certificate}"
        super().__init__(directory, address=address, url=url)
        self.etc = directory.with_name(directory.name + "-etc")
        self.etc.mkdir()
        self.install_certificate(authority, "node")
        shutil.copy(authority.certificate, self.etc / "ca.crt")
        self._operator = Operator(
            directory.with_name(directory.name + "-operator"),
            {"/etc/raftsql": str(self.etc)},
            self._systemctl,
        )

    def configure(self, addresses: list[str]) -> None:
        etc = self.etc
        self.flags = [
            *STABLE_LEADER,
            "--join", ",".join(addresses), "--bootstrap-expect", str(len(addresses)),
            "--tls-cert", str(etc / "node.crt"), "--tls-key", str(etc / "node.key"),
            "--tls-ca", str(etc / "ca.crt"),
        ]  # fmt: skip

    def install_certificate(self, authority: Authority, name: str) -> None:
        """Install a certificate and key signed by `authority`."""
        certificate, key = authority.sign(f"{self.directory.name}-{name}")
        shutil.copy(certificate, self.etc / f"{name}.crt")
        shutil.copy(key, self.etc / f"{name}.key")

    def _systemctl(self, verb: str) -> None:
        assert verb == "reload"
        assert self.process is not None
        reloads = self.output().count("reloaded the settings")
        os.kill(self.process.pid, signal.SIGHUP)
        wait_until(lambda: self.output().count("reloaded the settings") > reloads, "the reload")

    def run_documented(self, prefix: str) -> None:
        self._operator.run_all(block(ROTATION, prefix))

    def presented_certificate(self, offset: int = 0) -> bytes:
        """Return the certificate that the node presents to a new connection, in DER format."""
        port = int(self.address.rpartition(":")[2]) + offset
        return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", port), timeout=10))

    @property
    def installed_certificate(self) -> bytes:
        return ssl.PEM_cert_to_DER_cert((self.etc / "node.crt").read_text())


def url(machines: list[Machine], ca: Path) -> str:
    return f"raftsql://{','.join(m.address for m in machines)}/?sslrootcert={ca}"


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "old-ca")


@pytest.fixture
def machines(tmp_path: Path, authority: Authority) -> Iterator[list[Machine]]:
    created = [Machine(tmp_path / f"node{number}", authority) for number in (1, 2, 3)]
    with ExitStack() as stack:
        for machine in created:
            stack.callback(machine.close)
            machine.configure([peer.address for peer in created])
            machine.start()
        for machine in created:
            machine.wait_for(lambda s: sum(m["voter"] for m in s["members"]) == 3, "three voters")
        yield created


@pytest.mark.smoke
def test_rotates_certificates_under_load(machines: list[Machine], authority: Authority) -> None:
    with Load(url(machines, authority.certificate)) as load:
        load.wait_for_progress(wait_until)
        for machine in machines:
            before = machine.installed_certificate
            machine.install_certificate(authority, "new")
            machine.run_documented("mv /etc/raftsql/new.key")
            message = f"reloaded the TLS certificate from {machine.etc / 'node.crt'}"
            # Once for clients, and once for peers.
            wait_until(lambda it=machine, text=message: it.output().count(text) == 2, "the reload")  # type: ignore[misc]
            assert machine.presented_certificate() == machine.installed_certificate != before
            load.wait_for_progress(wait_until)
        for machine in machines:
            restart(machine)
            load.wait_for_progress(wait_until)
    assert load.errors == []


def test_rotates_ca_under_load(
    machines: list[Machine], authority: Authority, tmp_path: Path
) -> None:
    new_authority = Authority(tmp_path, "new-ca")
    trusted = tmp_path / "clients-ca.crt"
    trusted.write_text(authority.certificate.read_text() + new_authority.certificate.read_text())
    with Load(url(machines, trusted)) as load:
        load.wait_for_progress(wait_until)
        for machine in machines:
            shutil.copy(new_authority.certificate, machine.etc / "new-ca.crt")
            machine.run_documented("cat /etc/raftsql/new-ca.crt")
        for machine in machines:
            machine.install_certificate(new_authority, "new")
            machine.run_documented("mv /etc/raftsql/new.key")
            # A restart forces new handshakes between nodes with old and new certificates.
            restart(machine)
            load.wait_for_progress(wait_until)
        for machine in machines:
            machine.run_documented("mv /etc/raftsql/new-ca.crt")
            assert (machine.etc / "ca.crt").read_bytes() == new_authority.certificate.read_bytes()
        for machine in machines:
            restart(machine)
            load.wait_for_progress(wait_until)
    assert load.errors == []
    with pytest.raises(driver.Unavailable):
        driver.connect(url(machines, authority.certificate), connect_timeout=3)
    with driver.connect(url(machines, new_authority.certificate)) as connection:
        load.assert_complete(connection)


def test_peer_port_accepts_only_currently_trusted_cas(
    machines: list[Machine], authority: Authority, tmp_path: Path
) -> None:
    machine = machines[0]
    port = int(machines[0].address.rpartition(":")[2]) + PEER_PORT_OFFSET

    def is_accepted(issuer: Authority) -> bool:
        certificate, key = issuer.sign("caller")
        context = ssl.create_default_context(cadata=(machine.etc / "node-ca.crt").read_text())
        context.set_alpn_protocols(["h2"])
        context.load_cert_chain(certificate, key)
        with socket.create_connection(("127.0.0.1", port), timeout=10) as plain:
            try:
                with context.wrap_socket(plain, server_hostname="localhost") as wrapped:
                    wrapped.sendall(HTTP2_PREFACE)
                    return bool(wrapped.recv(1))
            except ssl.SSLError, ConnectionError:
                return False

    shutil.copy(authority.certificate, machine.etc / "node-ca.crt")
    new_authority = Authority(tmp_path, "new-ca")
    assert is_accepted(authority)
    assert not is_accepted(new_authority)
    shutil.copy(new_authority.certificate, machine.etc / "new-ca.crt")
    machine.run_documented("cat /etc/raftsql/new-ca.crt")
    assert is_accepted(authority)
    assert is_accepted(new_authority)
    machine.run_documented("mv /etc/raftsql/new-ca.crt")
    assert is_accepted(new_authority)
    assert not is_accepted(authority)


def restart(machine: Machine) -> None:
    starts = machine.output().count(" is serving on ")
    assert machine.stop() == 0
    machine.start()
    wait_until(lambda: machine.output().count(" is serving on ") > starts, "the node to restart")
