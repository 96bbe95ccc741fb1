"""The summary that `raftsql status` prints."""

from typing import Any

import pytest

from raftsql.cli.health import Status, check_databases, summarize
from raftsql_proto import admin_pb2
from raftsql_shell.messages import to_dict


def three_nodes() -> dict[int, Status]:
    """Return the statuses of a healthy cluster that node 1 leads."""
    members = [
        admin_pb2.MemberStatus(node_id=node, address=f"h{node}:1", voter=True, leader=node == 1)
        for node in (1, 2, 3)
    ]
    common = to_dict(admin_pb2.StatusResponse(members=members, ready=True, leader=1))
    common["leader_address"] = "h1:1"
    return {
        node: common | {"node_id": node, "role": "leader" if node == 1 else "follower"}
        for node in (1, 2, 3)
    }


def health(statuses: dict[int, Status], *, through: int = 1) -> list[str]:
    """Return the verdict and the problems."""
    lines = summarize(statuses[through], statuses.get(1, statuses[through]), statuses)
    return [line.strip() for line in lines[: lines.index("")]]


def test_healthy_cluster_has_no_problems() -> None:
    assert health(three_nodes()) == ["healthy: 3 of 3 voters working, tolerates 1 failure"]


@pytest.mark.parametrize(
    ("reason", "goal"),
    [("slow_successor", "keep up"), ("catching_up", "catch up"), ("taking_over", "take over")],
)
def test_names_follower_for_which_writes_are_delayed(reason: str, goal: str) -> None:
    statuses = three_nodes()
    statuses[1]["writes_delayed_for"] = 3
    statuses[1]["writes_delayed_reason"] = reason
    verdict, problem = health(statuses, through=2)
    assert verdict == "degraded: writes are delayed"
    assert f"node 3 can {goal}" in problem


def test_names_other_database_whose_writes_are_delayed() -> None:
    statuses = three_nodes()
    shop = admin_pb2.DatabaseSummary(name="shop", id="1", leader=2, voters=[1, 2, 3])
    statuses[1]["databases"] = [to_dict(shop)]
    statuses[2]["databases"] = [to_dict(shop) | {"writes_delayed_for": 3}]
    verdict, problem = health(statuses)
    assert verdict == "degraded: database shop is degraded"
    assert "delays writes so that node 3" in problem


def test_silent_voter_uses_up_fault_tolerance() -> None:
    statuses = three_nodes()
    del statuses[3]
    statuses[1]["members"][2]["last_contact_ms"] = 900_000
    verdict, problem = health(statuses)
    assert verdict == "degraded: 2 of 3 voters working, no fault tolerance"
    assert problem.startswith("node 3 ")
    assert "15 min" in problem


@pytest.mark.parametrize(
    ("voters", "last_contact_ms", "expected"),
    [([1, 2, 3], 9_000, "degraded"), ([1, 2, 3], 50, "healthy"), ([1, 2], 9_000, "healthy")],
    ids=["dead voter", "voter that only the leader reaches", "dead learner"],
)
def test_database_is_degraded_while_a_voter_is_down(
    voters: list[int], last_contact_ms: int, expected: str
) -> None:
    statuses = three_nodes()
    del statuses[3]
    statuses[1]["members"][2] |= {"voter": 3 in voters, "last_contact_ms": last_contact_ms}
    summary = health(statuses)
    for status in statuses.values():
        status["databases"] = [to_dict(admin_pb2.DatabaseSummary(leader=2, voters=voters))]
    assert [database.health for database in check_databases(statuses[1], statuses)] == [expected]
    assert health(statuses) == summary, "the node is reported once, with the fault tolerance"


def test_member_that_only_the_leader_reaches_counts_as_working() -> None:
    statuses = three_nodes()
    del statuses[3]
    verdict, note = health(statuses)
    assert verdict.startswith("healthy: 3 of 3")
    assert "h3:1" in note


def test_reports_stuck_member_that_only_the_leader_reaches() -> None:
    statuses = three_nodes()
    del statuses[3]
    statuses[1]["members"][2]["stuck"] = True
    verdict, problem = health(statuses)
    assert verdict.startswith("needs repair: run `raftsql repair`")
    assert problem.startswith("node 3 ")


@pytest.mark.parametrize("leader", [None, 1])
def test_cluster_is_unavailable_if_no_healthy_node_leads(leader: int | None) -> None:
    stuck = {"leader": leader, "ready": False, "repair_reason": "entry 7 differs"}
    verdict = health({node: status | stuck for node, status in three_nodes().items()})[0]
    assert verdict.startswith("unavailable")
    assert "`raftsql repair`" in verdict


def test_health_is_unknown_without_the_leaders_view() -> None:
    statuses = three_nodes()
    del statuses[1]
    assert health(statuses, through=2)[0].startswith("unknown")


def test_cluster_without_leader_is_unavailable() -> None:
    alone = three_nodes()[2] | {"leader": None, "ready": False, "unready_reason": "no leader"}
    assert health({2: alone}, through=2)[0].startswith("unavailable")


@pytest.mark.parametrize(
    ("node", "fields", "verdict", "problem"),
    [
        (3, {"ready": False, "repair_reason": "entry 7 differs"}, "needs repair", "entry 7"),
        (3, {"ready": False, "unready_reason": "it lags"}, "degraded: 2 of 3", "it lags"),
        (2, {"last_verify": {"equal": False}}, "degraded: 3 of 3", "raftsql verify"),
        (3, {"problems": ["job checkpoint is overdue"]}, "degraded: 3 of 3", "node 3: job"),
    ],
)
def test_reports_problem_of_any_node(
    node: int, fields: dict[str, Any], verdict: str, problem: str
) -> None:
    statuses = three_nodes()
    statuses[node] |= fields
    first, second = health(statuses)
    assert first.startswith(verdict)
    assert problem in second


def test_reports_voter_without_archive() -> None:
    statuses = three_nodes()
    for node in 1, 2:
        statuses[node] |= {"archive": {"index": None}}
    verdict, problem = health(statuses)
    assert verdict.startswith("degraded")
    assert "node 3" in problem
    assert "archive_to" in problem
    statuses[1]["members"][2]["voter"] = False
    assert health(statuses)[0].startswith("healthy")


def test_node_without_cluster_says_what_it_waits_for() -> None:
    own = to_dict(admin_pb2.StatusResponse(unready_reason="waiting for 2 nodes"))
    assert summarize(own, own, {}) == ["starting: waiting for 2 nodes"]


@pytest.mark.parametrize(
    ("changes", "verdict", "problems"),
    [
        ({}, "healthy: 3 of 3 voters working, tolerates 1 failure", []),
        (
            {1: {"problem": "not running", "leader": None, "voters": []}},
            "degraded: database orders is degraded",
            ["database orders on node 1: not running"],
        ),
        (
            {2: {"term": 2, "voters": [1, 2]}},
            "degraded: database orders is degraded",
            ["database orders has no voter on node 3"],
        ),
        (
            {node: {"leader": None} for node in (1, 2, 3)},
            "degraded: database orders is unavailable",
            ["database orders has no leader"],
        ),
    ],
)
def test_verdict_covers_other_databases(
    changes: dict[int, Status], verdict: str, problems: list[str]
) -> None:
    orders = admin_pb2.DatabaseSummary(name="orders", id="a1", leader=2, voters=[1, 2, 3], term=1)
    statuses = three_nodes()
    for node, status in statuses.items():
        status["databases"] = [to_dict(orders) | changes.get(node, {})]
    assert health(statuses) == [verdict, *problems]
