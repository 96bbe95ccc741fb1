"""Tests that the harness detects each invariant violation, and simulates crashes correctly."""

import pytest

from raftsql.raft.messages import Entry, EntryKind, Envelope, HardState, Position, VoteResponse
from raftsql.raft.ready import Save
from tests.raft.disk import Disk
from tests.raft.harness import Cluster
from tests.raft.helpers import leading
from tests.raft.script import run_script
from tests.raft.state_machine import Machine


def command(index: int, term: int) -> Entry:
    return Entry(term, index, EntryKind.COMMAND, b"")


def check(cluster: Cluster) -> None:
    cluster.invariants.check(cluster.replicas)


def test_healthy_cluster_passes() -> None:
    cluster = leading(1, 2, 3)
    cluster.propose(1, "a")
    cluster.stabilize()
    check(cluster)


def test_detects_two_leaders_in_one_term() -> None:
    cluster = leading(1, 2, 3)
    cluster.invariants.leaders[2] = 3
    with pytest.raises(AssertionError, match="two leaders"):
        check(cluster)


def test_detects_second_vote_in_term() -> None:
    cluster = Cluster(1)
    cluster.invariants.sent(Envelope(7, 1, 2, VoteResponse(5, True, pre=False)))
    cluster.invariants.sent(Envelope(7, 1, 2, VoteResponse(5, True, pre=False)))
    cluster.invariants.sent(Envelope(7, 1, 3, VoteResponse(5, True, pre=True)))
    cluster.invariants.sent(Envelope(7, 1, 3, VoteResponse(5, False, pre=False)))
    with pytest.raises(AssertionError, match="voted for 2 and 3"):
        cluster.invariants.sent(Envelope(7, 1, 3, VoteResponse(5, True, pre=False)))


def test_detects_changed_committed_entry() -> None:
    cluster = leading(1, 2, 3)
    cluster.invariants.committed[2] = 1
    with pytest.raises(AssertionError, match="entry 2 was committed"):
        check(cluster)


def test_detects_decreasing_commit_index_or_term() -> None:
    cluster = leading(1, 2, 3)
    cluster.invariants.seen[1] = (2, 9)
    with pytest.raises(AssertionError, match="commit index decreased"):
        check(cluster)
    cluster.invariants.seen[1] = (9, 2)
    with pytest.raises(AssertionError, match="term decreased"):
        check(cluster)


def test_detects_stored_entries_missing_from_disk() -> None:
    cluster = leading(1, 2, 3)
    del cluster.replicas[1].disk.entries[-1]
    with pytest.raises(AssertionError, match="not durable"):
        check(cluster)


def test_detects_stale_read() -> None:
    cluster = leading(1, 2, 3)
    cluster.invariants.asked(1, 7)
    cluster.replicas[1].granted[7] = 1
    with pytest.raises(AssertionError, match="stale read"):
        check(cluster)


def test_detects_log_indexes_out_of_order() -> None:
    cluster = leading(1, 2, 3)
    cluster[1].log.committed = 9
    with pytest.raises(AssertionError, match="out of order"):
        check(cluster)


def test_detects_entry_saved_before_its_term() -> None:
    disk = Disk(HardState(1, 0), [])
    disk.write(Save(1, None, [command(1, 2)], None))
    with pytest.raises(AssertionError, match="stored term"):
        disk.sync()


def test_detects_gap_in_journal() -> None:
    disk = Disk(HardState(1, 0), [])
    disk.write(Save(1, None, [command(2, 1)], None))
    with pytest.raises(AssertionError, match="leaves a gap"):
        disk.sync()


def test_crash_loses_only_pending_writes() -> None:
    disk = Disk(HardState(1, 0), [command(1, 1)])
    disk.write(Save(1, HardState(2, 3), [command(2, 2)], None))
    disk.write(Save(2, None, [command(3, 2)], None))
    disk.sync()
    disk.crash()
    assert disk.state == HardState(2, 3)
    assert disk.last == 2


def test_journal_is_reset_if_it_lacks_applied_entry() -> None:
    disk = Disk(HardState(2, 0), [command(1, 1), command(2, 1)])
    log = disk.log(Position(2, 2))
    assert (log.base, log.last) == (Position(2, 2), Position(2, 2))


def test_detects_entry_applied_twice() -> None:
    machine = Machine([command(1, 1)])
    with pytest.raises(AssertionError, match="applied once"):
        machine.apply([command(1, 1)])


def test_script_rejects_unknown_command() -> None:
    with pytest.raises(AssertionError, match="unknown command"):
        run_script("> explode 1\n")


def test_script_replaces_output_and_keeps_comments() -> None:
    text = "# Why.\n> node 1\nwas printed once\n\n> status 1\n"
    status = "n1 follower term=1 vote=0 leader=0 commit=0 applied=0 log=1@1\n"
    assert run_script(text) == f"# Why.\n> node 1\n\n> status 1\n{status}"
