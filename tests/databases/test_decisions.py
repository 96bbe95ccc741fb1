"""The catalog, the plan and inherited administrators, without processes."""

import pytest

from raftsql.auth.authenticator import CallRejected
from raftsql.databases.catalog import MAX_DATABASES, Catalog
from raftsql.databases.plan import Balancer, Copies, Plan, objection, preferred_host, unused_node_id
from raftsql.raft.membership import DemoteMember, Member, Membership, PromoteMember, RemoveMember
from raftsql.sql.access import (
    NO_USERS,
    AddUser,
    Change,
    Inherit,
    InvalidAccessChange,
    RemoveUser,
    Revoke,
    Role,
    SetSecret,
    apply_change,
)

CREATING = Catalog().add("orders", "1")
READY = CREATING.mark_ready("1")


@pytest.mark.parametrize("catalog", [CREATING, READY])
@pytest.mark.parametrize("name", ["", "../x", "A", "1a", "a.id", "a\n", "a" * 64, "main", "orders"])
def test_catalog_rejects_invalid_and_used_names(catalog: Catalog, name: str) -> None:
    with pytest.raises(CallRejected):
        catalog.add(name, "2")


def test_catalog_has_a_maximum_and_reuses_slots() -> None:
    catalog = Catalog()
    for number in range(1, MAX_DATABASES):
        catalog = catalog.add(f"d{number}", str(number))
    with pytest.raises(CallRejected, match="too many"):
        catalog.add("more", "x")
    assert catalog.drop(catalog.entries["7"]).add("more", "x").entries["x"].slot == 7


def test_catalog_hides_database_until_it_is_ready() -> None:
    assert CREATING.find("orders") is None
    assert READY.require("orders").id == "1"


def test_cleanup_and_completion_exclude_each_other() -> None:
    abandoned = CREATING.entries["1"]
    assert READY.drop(abandoned) == READY
    with pytest.raises(CallRejected):
        CREATING.drop(abandoned).mark_ready("1")


def test_plan_promotes_only_caught_up_learners_and_promotes_first() -> None:
    votes = {1: True, 2: True, 1003: False, 4: False, 5: False}
    group = Membership({n: Member("", f"{n % 1000}-a", vote) for n, vote in votes.items()})
    plan = Plan({2: False, 3: True, 4: True, 5: False}, {})
    changes = list(plan.changes(group, caught_up={1003, 5}))
    assert changes == [PromoteMember(1003), RemoveMember(1), DemoteMember(2)]


def test_only_an_operators_drop_allows_deletion() -> None:
    assert CREATING.drop(CREATING.entries["1"]) == Catalog(abandoned=("1",))
    assert READY.drop(READY.entries["1"]) == Catalog(dropped=("1",))


@pytest.mark.parametrize(
    ("copies", "is_allowed", "can_be_forced"),
    [
        pytest.param(Copies({1, 2, 3}, ()), True, True, id="same voters as main"),
        pytest.param(Copies({2, 3}, {1}), True, True, id="only the leaving node lacks it"),
        pytest.param(Copies({1, 2}, ()), False, True, id="replacement is a learner"),
        pytest.param(Copies({1, 2, 3}, {3}), False, True, id="remaining voter has failed"),
        pytest.param(Copies((), {1, 2, 3}), False, True, id="state is unknown"),
        pytest.param(Copies({1}, {2, 3}), False, False, id="only copy"),
    ],
)
def test_node_may_leave_only_if_no_database_depends_on_it(
    copies: Copies, is_allowed: bool, can_be_forced: bool
) -> None:
    databases = {"billing": Copies({1, 2, 3}, ()), "orders": copies}
    for force, expected in ((False, is_allowed), (True, can_be_forced)):
        problem = objection(databases, [1, 2, 3], leaving=1, force=force)
        assert (not problem) if expected else ("orders" in problem and "billing" not in problem)


@pytest.mark.parametrize(
    ("copies", "is_allowed"),
    [
        pytest.param(Copies({2}, {3}), True, id="has followed the demotion"),
        pytest.param(Copies({1, 2}, {3}), False, id="still needs the vote"),
        pytest.param(Copies((), {2, 3}), False, id="voters unknown"),
    ],
)
def test_learner_of_main_may_leave_only_if_no_database_needs_its_vote(
    copies: Copies, is_allowed: bool
) -> None:
    problem = objection({"orders": copies}, [2, 3], leaving=1, force=False)
    assert (not problem) if is_allowed else "orders" in problem


@pytest.mark.parametrize(
    ("copies", "is_allowed"),
    [
        pytest.param(Copies({1, 2, 3}, ()), True, id="healthy majority"),
        pytest.param(Copies({1, 2, 3}, {3}), False, id="no majority"),
        pytest.param(Copies({1, 2, 3, 4}, ()), False, id="loses a vote"),
    ],
)
def test_two_nodes_without_vote_do_not_block_each_other(copies: Copies, is_allowed: bool) -> None:
    problem = objection({"orders": copies}, [1, 2, 3, 4, 5], leaving=4, force=False)
    assert (not problem) if is_allowed else "orders" in problem


def test_node_ids_are_never_reused() -> None:
    assert unused_node_id(2, Membership()) == 2
    assert unused_node_id(2, Membership({1002: Member("", "")}, removed=(2,))) == 2002


def test_voters_with_highest_priority_take_turns_leading() -> None:
    voter, remote = Member("", ""), Member("", "", priority=-1)
    main = Membership({1: voter, 2: remote, 3: Member("", "", voter=False), 4: voter})
    assert [preferred_host(main, slot) for slot in (1, 2, 3)] == [4, 1, 4]


def test_balancer_keeps_manual_transfer_until_preferred_member_returns() -> None:
    balancer = Balancer()
    assert balancer.should_transfer(2, is_available=True)
    balancer.observe(preferred=2, leader=2)
    balancer.observe(preferred=2, leader=1)
    decisions = [balancer.should_transfer(2, is_available=each) for each in (True, False, True)]
    assert decisions == [False, False, True]


INHERITED = apply_change(NO_USERS, Inherit({"root": (5, b"a")}), by=0, index=1)
ACCESS = apply_change(INHERITED, AddUser("app", b"b", Role.ADMIN), by=1, index=2)


@pytest.mark.parametrize("by", [1, 2])
@pytest.mark.parametrize(
    "change", [RemoveUser("root"), Revoke("root"), SetSecret("root", b""), Inherit({})]
)
def test_inherited_admin_cannot_be_changed(change: Change, by: int) -> None:
    with pytest.raises(InvalidAccessChange):
        apply_change(ACCESS, change, by=by, index=3)


def test_new_password_invalidates_only_that_admin() -> None:
    assert apply_change(ACCESS, Inherit({"root": (5, b"a")}), by=0, index=3) == ACCESS
    users = apply_change(ACCESS, Inherit({"root": (6, b"c")}), by=0, index=3).users
    assert (users["root"].secret, users["root"].since) == (b"c", 3)
    assert users["app"] == ACCESS.users["app"]


def test_local_user_gains_nothing_from_admin_of_same_name() -> None:
    (user,) = apply_change(ACCESS, Inherit({"app": (7, b"c")}), by=0, index=3).users.values()
    assert (user.name, user.secret, user.since) == ("app", b"c", 3)
    assert user.number not in ACCESS.numbers
