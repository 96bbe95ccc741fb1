"""The cluster commands and the admin client, tested against a fake cluster."""

import grpc
import pytest

from raftsql_driver.conninfo import parse
from raftsql_shell import admin as admin_module
from raftsql_shell.admin import AdminClient, ClusterUnreachable, StatusResult
from raftsql_shell.commands.cluster import metric_rows, quantile, status_rows
from raftsql_shell.output import CommandError
from raftsql_shell.reports import describe_holder
from tests.shell.fake import METRICS, ShellServer


@pytest.fixture
def admin(cluster: ShellServer) -> AdminClient:
    return AdminClient(parse(cluster.url))


def test_discovers_all_members_from_one_address(cluster: ShellServer) -> None:
    admin = AdminClient(parse(cluster.nodes[1].address))
    assert {status.state["node_id"] for status in admin.statuses()} == {1, 2, 3}


def test_lists_node_with_two_addresses_once(server: ShellServer) -> None:
    admin = AdminClient(parse(f"localhost:{server.nodes[0].port}"))
    assert [status.state["node_id"] for status in admin.statuses()] == [1]


def test_address_of_returns_reachable_address(
    cluster: ShellServer,
) -> None:
    cluster.hide_ports = True
    cluster.kill(3)
    admin = AdminClient(parse(cluster.url))
    assert admin.address_of(1) == cluster.nodes[0].address
    with pytest.raises(ClusterUnreachable, match="node 3 at node3"):
        admin.address_of(3)
    with pytest.raises(CommandError, match=r"no such node: 4; the members are 1, 2, 3"):
        admin.address_of(4)
    cluster.revive(3)


def test_status_shows_unresponsive_node(cluster: ShellServer, admin: AdminClient) -> None:
    admin.statuses()
    cluster.kill(3)
    rows = status_rows(admin.statuses())
    assert [row[0] for row in rows] == [1, 2, 3]
    assert [row[5] for row in rows] == [2, 1, None]
    assert rows[2][2] == f"(no response from {cluster.nodes[2].address})"
    cluster.revive(3)


def test_describes_write_lock_holder_with_and_without_details(admin: AdminClient) -> None:
    holder = admin.leader()["write_lock_holder"]
    summary = "transaction 12 for 7.5 s (user ann, billing at 10.0.0.7); 3 waiting for 6.1 s"
    assert describe_holder(holder) == f"{summary}; last statement: DELETE FROM t"
    redacted = {name: holder[name] for name in ("transaction", "held_seconds")}
    assert describe_holder(redacted | {"blocked_writers": 0}) == "transaction 12 for 7.5 s"


def test_leader_returns_status_of_current_leader(cluster: ShellServer, admin: AdminClient) -> None:
    cluster.leader = 2
    assert admin.leader()["node_id"] == 2


def test_call_fails_over_to_next_node(cluster: ShellServer, admin: AdminClient) -> None:
    cluster.kill(1)
    assert admin.call("Transfer", node=3)["leader"] == 3
    cluster.revive(1)


def lose_responses(admin: AdminClient, monkeypatch: pytest.MonkeyPatch, method: str) -> list[str]:
    """Let every call of `method` go unanswered, and return a list that records those calls."""
    calls: list[str] = []
    bind = admin._bind

    def bind_to_nothing(channel: grpc.Channel, name: str) -> object:
        if name != method:
            return bind(channel, name)
        calls.append(name)
        return grpc.insecure_channel("127.0.0.1:1").unary_unary(name, lambda _: b"")

    monkeypatch.setattr(admin, "_bind", bind_to_nothing)
    return calls


@pytest.mark.parametrize(
    "method",
    ["CreateDatabase", "DropDatabase", "Unlock", "Change", "ImportUsers", "Transfer", "New"],
)
def test_unlisted_call_without_a_response_is_not_repeated(
    admin: AdminClient, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setitem(admin_module._METHODS, "New", admin_module._METHODS["Status"])
    calls = lose_responses(admin, monkeypatch, method)
    with pytest.raises(CommandError, match="may or may not"):
        admin.call(method)
    assert len(calls) == 1


@pytest.mark.parametrize("method", sorted(admin_module._REPEATABLE))
def test_repeatable_call_without_a_response_tries_every_node(
    admin: AdminClient, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    calls = lose_responses(admin, monkeypatch, method)
    with pytest.raises(ClusterUnreachable):
        admin.call(method)
    assert len(calls) == 3


def test_restore_waits_for_election(
    cluster: ShellServer, admin: AdminClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    query_all = admin._query_all

    def query_and_elect() -> list[StatusResult]:
        statuses = query_all()
        cluster.leader = 2
        return statuses

    cluster.leader = 0
    monkeypatch.setattr(admin, "_query_all", query_and_elect)
    list(admin.restore(iter([b"a copy"])))
    assert cluster.restored


def test_restore_sends_nothing_if_no_leader_is_elected(
    cluster: ShellServer, admin: AdminClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin_module, "ELECTION_SECONDS", 0.2)
    cluster.leader = 0
    with pytest.raises(ClusterUnreachable, match="no leader"):
        list(admin.restore(iter([b"a copy"])))
    assert not cluster.restored


def test_rejected_call_is_not_retried(admin: AdminClient) -> None:
    with pytest.raises(CommandError, match="not a member"):
        admin.call("SetMemberRole", node=9)


def test_metrics_are_filtered_and_shown_without_prefix() -> None:
    rows, descriptions = metric_rows(METRICS)
    assert [row[0] for row in rows] == [
        "raft_term",
        "statement_duration_seconds kind=read",
        "statement_duration_seconds kind=write",
        "process_cpu_seconds_total",
    ]
    assert descriptions["statement_duration_seconds"] == "Statement latency"


def test_metric_pattern_matches_substring() -> None:
    rows, descriptions = metric_rows(METRICS, "TERM")
    assert rows == [("raft_term", 3, None, None)]
    assert descriptions == {"raft_term": "Current Raft term"}


def test_histogram_is_shown_as_count_and_percentiles() -> None:
    rows, _ = metric_rows(METRICS, "statement")
    assert rows[0][1:] == (100, pytest.approx(0.556), pytest.approx(1.9))
    assert rows[1][1:] == (0, None, None)


def test_parses_metric_labels_with_special_characters() -> None:
    rows, _ = metric_rows('raftsql_odd{a="x \\"} 5",b="}"} 7\n')
    assert [row[1] for row in rows] == [7]


def test_quantile_in_overflow_bucket_is_last_finite_bound() -> None:
    assert quantile([(0.5, 1.0), (float("inf"), 10.0)], 0.99) == 500


@pytest.mark.parametrize("leader", [1, 3], ids=["in the URL", "not in the URL"])
def test_prefers_leader_and_then_follower_that_has_applied_most(
    cluster: ShellServer, leader: int
) -> None:
    cluster.leader = leader
    one, two, _ = (node.address for node in cluster.nodes)
    admin = AdminClient(parse(f"raftsql://{one},{two}/"))
    assert admin._entry_node() == (one if leader == 1 else two)


def test_lists_databases_after_closest_node_has_failed(
    cluster: ShellServer, admin: AdminClient
) -> None:
    admin.leader()
    cluster.kill(1)
    assert admin.databases()
    cluster.revive(1)
