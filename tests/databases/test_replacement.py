"""`auto_replace`: nodes that return without their data, or with the data of a removed member."""

import shutil
from typing import Any

import pytest

import raftsql
from raftsql.raft.config import RaftConfig
from raftsql.server.logs import NEEDS_REPLACEMENT
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from tests.support.nodes import STABLE_LEADER, Cluster, Node
from tests.support.nodes import raftsql as run
from tests.support.ports import free_port, free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def admin(cluster: Cluster) -> AdminClient:
    """The client of three nodes, which have a row in the database `orders`."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    flags = ("--auto-replace", "--bootstrap-expect", "3", "--join", ",".join(addresses))
    for address in addresses:
        cluster.node(*STABLE_LEADER, *flags, address=address)
    cluster.start()
    admin = AdminClient(parse(cluster.url))
    admin.call("CreateDatabase", seconds=60, name="orders")
    query(cluster.url + "orders", "CREATE TABLE kept AS SELECT 42")
    return admin


def query(url: str, sql: str) -> list[Any]:
    with raftsql.connect(url, autocommit=True) as connection:
        return connection.execute(sql).fetchall()


def member_ids(admin: AdminClient) -> list[int]:
    return [member["node_id"] for member in admin.leader()["members"]]


def lose_disk(node: Node) -> None:
    node.stop()
    shutil.rmtree(node.directory)


def wait_for_refusal(node: Node, reason: str) -> None:
    node.wait_for(lambda status: reason in (status["waiting_for"] or ""), f"the reason {reason!r}")


def assert_has_rejoined(node: Node) -> None:
    """Check that the node is a new voter of both databases as soon as it reports being ready."""
    status = node.wait_for(lambda status: status["ready"], "the node to be ready")
    assert status["node_id"] == 4
    assert [member["voter"] for member in status["members"]] == [True] * 3
    assert 4 in status["databases"][0]["voters"]
    assert query(node.url + "orders", "SELECT * FROM kept") == [(42,)]


def test_node_with_old_copy_of_its_disk_stays_down_until_it_is_removed(
    cluster: Cluster, admin: AdminClient
) -> None:
    leader = cluster.leader()
    node = next(node for node in cluster.nodes if node is not leader)
    old = node.status()["node_id"]
    copy = cluster.directory / "copy"
    node.pause()
    shutil.copytree(node.directory, copy, ignore=shutil.ignore_patterns("databases"))
    node.resume()
    query(leader.url, "CREATE TABLE newer(x)")
    index = leader.status()["commit_index"]
    leader.wait_for(lambda s: all(m["match_index"] >= index for m in s["members"]), "replication")
    lose_disk(node)
    node.expect_errors("acknowledged entries are lost")
    copy.rename(node.directory)
    assert node.start().wait_for_exit() == NEEDS_REPLACEMENT

    earlier = len(node.output())
    assert node.start().wait_for_exit() == NEEDS_REPLACEMENT
    output = node.output()[earlier:]
    assert "is serving on" not in output, "the node has started again, and could vote"
    assert f"raftsql remove {old} " in output

    assert run("remove", str(old), "--yes", "--url", leader.url).returncode == 0
    assert_has_rejoined(node.start())


def test_new_node_is_not_ready_while_a_database_is_copied(cluster: Cluster) -> None:
    first = cluster.bootstrap("--transfer-bytes-per-second", "10000", "--log-tail-entries", "1")
    assert run("database", "create", "orders", "--url", first.url).returncode == 0
    query(first.url + "orders", "CREATE TABLE large AS SELECT randomblob(5000000)")
    assert run("compact", "--url", first.url + "orders").returncode == 0
    node = cluster.node("--join", first.address).start()
    node.wait_for(lambda s: "orders is being copied" in str(s["unready_reason"]), "the copy")


def test_new_node_gets_snapshot_of_each_database_with_long_log(cluster: Cluster) -> None:
    first = cluster.bootstrap()
    assert run("database", "create", "orders", "--url", first.url).returncode == 0
    writes = RaftConfig(node=1, cluster=1).max_entries_for_new_node
    for name in "main", "orders":
        with raftsql.connect(first.url + name, autocommit=True) as connection:
            connection.execute("CREATE TABLE t(x)")
            for _ in range(writes):
                connection.execute("INSERT INTO t VALUES (1)")
    node = cluster.node("--join", first.address).start()
    node.wait_for(lambda status: status["ready"], "the node to be ready")
    for name in "main", "orders":
        old, new = (
            AdminClient(parse(n.url + name)).call("Status", n.address) for n in (first, node)
        )
        assert old["first_index"] < writes < new["first_index"]


def test_leader_with_empty_disk_replaces_itself(cluster: Cluster, admin: AdminClient) -> None:
    node = cluster.leader()
    old = node.status()["node_id"]
    lose_disk(node)
    assert_has_rejoined(node.start())
    assert admin.leader()["removed"] == [old]
    wait_until(lambda: not admin.roster().problems, "equal voters in both databases")


def test_replacement_waits_for_every_database(cluster: Cluster, admin: AdminClient) -> None:
    """The second node runs, but its copy of `orders` is unusable, so `orders` has no majority."""
    lost, damaged = (node for node in cluster.nodes if not node.is_leader())
    lose_disk(lost)
    damaged.stop()
    (identity,) = damaged.directory.glob("databases/*/identity")
    content = identity.read_bytes()
    damaged.expect_database_exit("orders", 1)
    identity.write_bytes(b"corrupted")
    damaged.start()
    wait_for_refusal(lost.start(), "database orders")
    assert member_ids(admin) == [1, 2, 3]
    damaged.stop()
    identity.write_bytes(content)
    damaged.start()
    assert_has_rejoined(lost)


def test_two_empty_nodes_wait_for_recovery(cluster: Cluster, admin: AdminClient) -> None:
    survivor = cluster.leader()
    me = survivor.status()["node_id"]
    lost = [n for n in cluster.nodes if n is not survivor]
    for node in lost:
        lose_disk(node)
    for node in lost:
        node.start()
    for node in lost:
        wait_for_refusal(node, "lost-quorum.md")
    assert member_ids(admin) == [1, 2, 3]

    survivor.stop()
    for node in lost:
        wait_for_refusal(node, "2 found")
    members = f"{me}={survivor.address}"
    result = run("recover", "--data-dir", str(survivor.directory), "--members", members, "--yes")
    assert result.returncode == 0, result.stderr
    survivor.start()
    for node in lost:
        node.wait_for(lambda status: status["ready"], "the node to join")
        assert query(node.url + "orders", "SELECT * FROM kept") == [(42,)]


def test_process_that_only_claims_address_replaces_nothing(
    cluster: Cluster, admin: AdminClient
) -> None:
    member = next(node for node in cluster.nodes if not node.is_leader())
    flags = (*member.flags, "--advertise", member.address)
    impostor = cluster.node(*flags, address=f"127.0.0.1:{free_port()}").start()
    wait_for_refusal(impostor, "does not lead to this process")
    member.stop()

    def silence_ms() -> int:
        return max(each["last_contact_ms"] or 0 for each in admin.leader()["members"])

    wait_until(lambda: silence_ms() > 5_000, "the member to count as silent")
    assert member_ids(admin) == [1, 2, 3]
    assert impostor.status()["node_id"] is None


@pytest.mark.parametrize("is_link", [False, True], ids=["directory", "link"])
def test_removed_node_joins_again_after_restart(
    cluster: Cluster, admin: AdminClient, is_link: bool
) -> None:
    node = next(node for node in cluster.nodes if not node.is_leader())
    old = node.status()["node_id"]
    node.stop()  # Its log ends before the removal.
    admin.call("RemoveMember", seconds=30, node=old)
    data = node.directory
    if is_link:
        data = data.rename(data.with_name("larger-disk"))
        node.directory.symlink_to(data)
    assert_has_rejoined(node.start())
    assert (data.with_suffix(f".removed-{old}") / "database.db").exists()
    assert node.directory.samefile(data)


def test_removed_node_joins_again_if_nobody_responded_at_its_start(
    cluster: Cluster, admin: AdminClient
) -> None:
    node = next(node for node in cluster.nodes if not node.is_leader())
    others = [other for other in cluster.nodes if other is not node]
    admin.call("RemoveMember", seconds=30, node=node.status()["node_id"])
    node.wait_for(lambda status: status["role"] == "removed", "the removal")
    node.stop()
    assert "joins again" not in node.output()
    for other in others:
        other.pause()
    node.start().wait_for(lambda status: status["members"], "the old data to be opened")
    for other in others:
        other.resume()
    assert_has_rejoined(node)


@pytest.mark.parametrize("flags", [(), ("--join", "127.0.0.1:1", "--node-id", "2")])
def test_rejects_settings_with_which_no_node_could_rejoin(flags: tuple[str, ...]) -> None:
    result = run("serve", "--print-config", "--auto-replace", *flags)
    assert result.returncode == 2
    assert "auto_replace" in result.stderr
