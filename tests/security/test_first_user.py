"""Tests of which clients and nodes may create the first user, which enables authentication."""

import pytest

import raftsql as driver
from tests.support.nodes import Cluster, Node, raftsql
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PASSWORD = "root's own word"


def add_root(address: str) -> tuple[int, str]:
    """Create the first user through a node. Return the command's exit code and output."""
    arguments = ("user", "add", "root", "--role", "admin", "--url", address)
    done = raftsql(*arguments, stdin=f"{PASSWORD}\n")
    return done.returncode, done.stdout + done.stderr


def can_connect(node: Node, *, as_root: bool) -> bool:
    login = f"root:{PASSWORD.replace(' ', '%20')}@" if as_root else ""
    try:
        with driver.connect(f"raftsql://{login}{node.address}/", connect_timeout=10) as connection:
            # Connections in one process share a stream, which may predate the first user.
            connection.execute("SELECT 1", consistency="stale").fetchall()
    except driver.AuthenticationFailed, driver.ProgrammingError:
        return False
    return True


def assert_requires_login(nodes: list[Node]) -> None:
    for node in nodes:
        # The node rejects anonymous clients once it has applied the first user.
        wait_until(
            lambda it=node: not can_connect(it, as_root=False), "authentication to be required"
        )  # type: ignore[misc]
        assert can_connect(node, as_root=True)


def test_creates_first_user_through_follower(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    follower = next(node for node in nodes if node is not cluster.leader())
    assert can_connect(follower, as_root=False)
    assert add_root(follower.address) == (0, "")
    assert_requires_login(nodes)


def test_auth_on_requires_creating_first_user_on_leader(
    cluster: Cluster,
) -> None:
    """With --auth on, the leader doesn't trust a follower's claim that the client is local."""
    # The status requires a login here, so the test watches the nodes' logs instead.
    first = cluster.node("--auth", "on", "--node-id", "1").start()
    wait_until(lambda: "is leader" in first.output(), "a leader")
    second = cluster.node("--auth", "on", "--join", first.address).start()
    wait_until(lambda: "node 2 is now a voter" in second.output(), "a second voter")
    code, output = add_root(second.address)
    assert code == 1
    assert f"on the leader's machine ({first.address})" in output
    assert not can_connect(first, as_root=False)
    assert add_root(first.address) == (0, "")
    assert_requires_login([first, second])


def test_warns_about_users_without_tls_on_non_loopback_address(cluster: Cluster) -> None:
    plain, local = cluster.node("--insecure"), cluster.node()
    port = plain.address.rpartition(":")[2]
    plain.flags += ["--listen", f"0.0.0.0:{port}", "--advertise", plain.address]
    for node in (plain, local):
        node.start().wait_until_ready()
        assert add_root(node.address) == (0, "")
        assert_requires_login([node])
    warning = "this cluster has users but does not use TLS"
    wait_until(lambda: warning in plain.output(), "the warning")
    assert f"the network of 0.0.0.0:{port}" in plain.output()
    assert plain.output().count(warning) == 1
    assert warning not in local.output()
