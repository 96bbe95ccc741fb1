"""Tests of the values in `ready.py` that appear in logs, errors and the node's status."""

from raftsql.raft.ready import DropReason, ProposalDropped, RoleChange, RoleName


def test_dropped_proposal_has_readable_message() -> None:
    dropped = ProposalDropped(DropReason.OVERLOADED, leader=3)
    assert str(dropped) == DropReason.OVERLOADED.value
    assert (dropped.reason, dropped.leader) == (DropReason.OVERLOADED, 3)


def test_role_names_are_stable() -> None:
    """The role names are part of the status API."""
    assert set(RoleName) == {"leader", "follower", "candidate", "learner", "removed"}


def test_role_change_is_a_tuple() -> None:
    assert RoleChange(RoleName.LEADER, 3, 1) == ("leader", 3, 1, "")
