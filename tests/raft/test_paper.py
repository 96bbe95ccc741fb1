"""One test for each rule in the Raft paper. Each docstring cites the relevant section.

Ongaro and Ousterhout, In Search of an Understandable Consensus Algorithm (extended version).
"""

from collections.abc import Sequence

import pytest

from raftsql.raft.config import RaftConfig
from raftsql.raft.messages import (
    ORIGIN,
    Append,
    AppendAccepted,
    AppendRejected,
    Entry,
    EntryKind,
    Heartbeat,
    HeartbeatResponse,
    InstallSnapshot,
    Message,
    Position,
    SnapshotMeta,
    TimeoutNow,
    VoteResponse,
)
from raftsql.raft.ready import RoleName
from tests.raft.harness import Cluster
from tests.raft.helpers import commands, follower, leading, responses, terms, vote_request
from tests.raft.network import Pattern

# Figure 2: AppendEntries.


def test_rejects_append_from_older_term() -> None:
    """Raft paper, Figure 2, AppendEntries RPC, rule 1; section 5.1."""
    cluster = follower(1, term=5)
    append = Append(4, Position(1, 1), commands((2, 4)), 1, read_sequence=0)
    assert responses(cluster, 2, 1, append) == [HeartbeatResponse(5, read_sequence=0)]
    assert terms(cluster, 1) == [1]


@pytest.mark.parametrize("prev", [Position(3, 1), Position(2, 2), Position(9, 1)])
def test_rejects_append_if_previous_entry_differs(prev: Position) -> None:
    """Raft paper, Figure 2, AppendEntries RPC, rule 2; section 5.3."""
    cluster = follower(1, 1)
    append = Append(3, prev, commands((prev.index + 1, 3)), 0, read_sequence=4)
    (response,) = responses(cluster, 2, 1, append)
    assert isinstance(response, AppendRejected)
    assert (response.term, response.prev_index, response.read_sequence) == (3, prev.index, 4)
    assert terms(cluster, 1) == [1, 1]


def test_conflict_truncates_entry_and_all_later_ones() -> None:
    """Raft paper, Figure 2, AppendEntries RPC, rule 3."""
    cluster = follower(1, 2, 2, 2)
    responses(cluster, 2, 1, Append(3, Position(1, 1), commands((2, 3)), 0, read_sequence=0))
    assert terms(cluster, 1) == [1, 3]


def test_appends_only_new_entries() -> None:
    """Raft paper, Figure 2, AppendEntries RPC, rule 4."""
    cluster = follower(1, 2, 2)
    append = Append(2, Position(1, 1), commands((2, 2)), 0, read_sequence=0)
    assert responses(cluster, 2, 1, append) == [AppendAccepted(2, match=2, read_sequence=0)]
    assert terms(cluster, 1) == [1, 2, 2]
    responses(
        cluster, 2, 1, Append(2, Position(2, 2), commands((3, 2), (4, 2)), 0, read_sequence=0)
    )
    assert terms(cluster, 1) == [1, 2, 2, 2]


@pytest.mark.parametrize(("leader_commit", "committed"), [(1, 1), (2, 2), (3, 2), (9, 2)])
def test_commit_index_is_capped_at_last_new_entry(leader_commit: int, committed: int) -> None:
    """Raft paper, Figure 2, AppendEntries RPC, rule 5."""
    cluster = follower(1, 1, 1)
    responses(
        cluster, 2, 1, Append(2, Position(1, 1), commands((2, 2)), leader_commit, read_sequence=0)
    )
    assert cluster[1].log.committed == committed


# Figure 2: RequestVote.


def test_rejects_vote_request_from_older_term() -> None:
    """Raft paper, Figure 2, RequestVote RPC, rule 1; section 5.1."""
    cluster = follower(1, term=5)
    assert responses(cluster, 2, 1, vote_request(4, 9, 4)) == [VoteResponse(5, False, pre=False)]


@pytest.mark.parametrize(("vote", "granted"), [(0, True), (2, True), (3, False)])
def test_votes_for_one_candidate_per_term(vote: int, granted: bool) -> None:
    """Raft paper, Figure 2, RequestVote RPC, rule 2; section 5.2."""
    cluster = follower(1, term=5, vote=vote)
    expected = VoteResponse(5, granted, pre=False)
    assert responses(cluster, 2, 1, vote_request(5, 1, 1)) == [expected]
    assert cluster[1].vote == (2 if granted else vote)


@pytest.mark.parametrize(
    ("log", "last", "granted"),
    [
        ((1,), (1, 1), True),
        ((1,), (2, 1), True),
        ((1, 1), (1, 1), False),
        ((1,), (1, 2), True),
        ((1,), (2, 2), True),
        ((1, 1), (1, 2), True),
        ((2,), (1, 1), False),
        ((2,), (2, 1), False),
        ((2, 2), (1, 1), False),
    ],
)
def test_rejects_vote_for_outdated_log(
    log: Sequence[int], last: tuple[int, int], granted: bool
) -> None:
    """Raft paper, section 5.4.1; Figure 2, RequestVote RPC, rule 2."""
    cluster = follower(*log)
    assert responses(cluster, 2, 1, vote_request(3, *last)) == [VoteResponse(3, granted, pre=False)]


# Figure 2: rules for servers.


def test_persists_term_and_vote_before_responding() -> None:
    """Raft paper, Figure 2, Persistent state, "updated on stable storage before responding to
    RPCs".
    """
    cluster = follower(1)
    cluster.pause_disk(1)
    assert responses(cluster, 2, 1, vote_request(4, 1, 1)) == []
    cluster.sync(1)
    assert [item.message for item in cluster.network.in_flight] == [
        VoteResponse(4, True, pre=False)
    ]
    assert cluster.replicas[1].disk.state.vote == 2


def test_persists_entries_before_acknowledging() -> None:
    """Raft paper, Figure 2, Persistent state: log[]."""
    cluster = follower(1)
    cluster.pause_disk(1)
    append = Append(2, Position(1, 1), commands((2, 2)), 0, read_sequence=0)
    assert responses(cluster, 2, 1, append) == []
    cluster.sync(1)
    assert [item.message for item in cluster.network.in_flight] == [
        AppendAccepted(2, match=2, read_sequence=0)
    ]
    assert cluster.replicas[1].disk.last == 2


def test_applies_committed_entries_in_order() -> None:
    """Raft paper, Figure 2, All Servers, rule 1."""
    cluster = follower(1, 1, 1)
    responses(cluster, 2, 1, Append(2, Position(3, 1), [], 2, read_sequence=0))
    assert [entry.index for entry in cluster.replicas[1].machine.entries] == [1, 2]
    responses(cluster, 2, 1, Append(2, Position(3, 1), [], 3, read_sequence=0))
    assert [entry.index for entry in cluster.replicas[1].machine.entries] == [1, 2, 3]


@pytest.mark.parametrize(
    "message",
    [
        Append(7, Position(1, 1), [], 0, read_sequence=0),
        Heartbeat(7, 0, read_sequence=0),
        AppendAccepted(7, match=1, read_sequence=0),
        AppendRejected(7, 1, ORIGIN, read_sequence=0),
        HeartbeatResponse(7, read_sequence=0),
        VoteResponse(7, False, pre=False),
        TimeoutNow(7),
    ],
)
def test_higher_term_converts_to_follower(message: Message) -> None:
    """Raft paper, Figure 2, All Servers, rule 2; section 5.1."""
    cluster = leading(1, 2, 3)
    responses(cluster, 2, 1, message)
    assert cluster[1].term == 7
    assert cluster[1].status().role is RoleName.FOLLOWER


def test_follower_campaigns_after_election_timeout() -> None:
    """Raft paper, Figure 2, Followers, rule 2; section 5.2."""
    cluster = Cluster(1, 2, 3)
    cluster.advance(799)
    assert cluster[1].status().role is RoleName.FOLLOWER
    cluster.advance(1)
    assert cluster[1].status().role is RoleName.CANDIDATE


@pytest.mark.parametrize("event", ["heartbeat", "vote"])
def test_heartbeat_or_vote_resets_election_timeout(event: str) -> None:
    """Raft paper, Figure 2, Followers, rule 2: "without receiving AppendEntries ... or granting
    vote".
    """
    cluster = follower(1)
    cluster.advance(400)
    message = Heartbeat(2, 0, read_sequence=0) if event == "heartbeat" else vote_request(2, 1, 1)
    responses(cluster, 2, 1, message)
    cluster.advance(799)
    assert cluster[1].status().role is RoleName.FOLLOWER
    cluster.advance(1)
    assert cluster[1].status().role is RoleName.CANDIDATE


def test_candidate_increments_term_and_requests_votes() -> None:
    """Raft paper, Figure 2, Candidates, rule 1; section 5.2."""
    cluster = Cluster(1, 2, 3)
    cluster.campaign(1)
    sent = responses(cluster, 2, 1, VoteResponse(2, True, pre=True))
    assert (cluster[1].term, cluster[1].vote) == (2, 1)
    assert sent == [vote_request(2, 1, 1)] * 2


def test_majority_of_votes_elects_leader() -> None:
    """Raft paper, Figure 2, Candidates, rule 2; section 5.2."""
    cluster = Cluster(1, 2, 3, 4, 5)
    cluster.campaign(1)
    for voter in (2, 3):
        responses(cluster, voter, 1, VoteResponse(2, True, pre=True))
    responses(cluster, 2, 1, VoteResponse(2, True, pre=False))
    assert cluster[1].status().role is RoleName.CANDIDATE
    responses(cluster, 3, 1, VoteResponse(2, True, pre=False))
    assert cluster[1].status().role is RoleName.LEADER


def test_candidate_follows_leader_of_its_term() -> None:
    """Raft paper, Figure 2, Candidates, rule 3; section 5.2."""
    cluster = Cluster(1, 2, 3)
    cluster.campaign(1)
    responses(cluster, 2, 1, VoteResponse(2, True, pre=True))
    responses(cluster, 3, 1, Append(2, Position(1, 1), [], 0, read_sequence=0))
    assert cluster[1].status().role is RoleName.FOLLOWER
    assert cluster[1].leader == 3


def test_candidate_retries_after_timeout() -> None:
    """Raft paper, Figure 2, Candidates, rule 4; section 5.2."""
    cluster = Cluster(1, 2, 3)
    cluster.campaign(1)
    cluster.network.take(Pattern())
    cluster.advance(750)
    targets = [item.target for item in cluster.network.in_flight if item.source == 1]
    assert targets == [2, 3]


def test_leader_sends_initial_and_periodic_heartbeats() -> None:
    """Raft paper, Figure 2, Leaders, rule 1; section 5.2."""
    cluster = Cluster(1, 2, 3)
    cluster.campaign(1)
    responses(cluster, 2, 1, VoteResponse(2, True, pre=True))
    sent = responses(cluster, 2, 1, VoteResponse(2, True, pre=False))
    assert [item for item in sent if isinstance(item, Heartbeat)] == [
        Heartbeat(2, 0, read_sequence=1)
    ] * 2
    cluster.advance(75)
    heartbeats = [item for item in cluster.network.in_flight if isinstance(item.message, Heartbeat)]
    assert [item.target for item in heartbeats] == [2, 3]


def test_leader_appends_and_replicates_proposals() -> None:
    """Raft paper, Figure 2, Leaders, rules 2-3; section 5.3."""
    cluster = leading(1, 2, 3)
    cluster.propose(1, "a")
    sent = [item.message for item in cluster.network.take(Pattern())]
    entry = Entry(2, 3, EntryKind.COMMAND, b"a")
    assert sent == [Append(2, Position(2, 2), [entry], 2, read_sequence=1)] * 2


def test_leader_retries_rejected_append_at_lower_index() -> None:
    """Raft paper, Figure 2, Leaders, rule 3: "decrement nextIndex and retry"; section 5.3."""
    cluster = Cluster()
    cluster.initial_membership = Cluster(1, 2).initial_membership
    cluster.start(1, log=(1, 1, 1, 1))
    cluster.start(2, log=(1,))
    cluster.elect(1)
    assert terms(cluster, 2) == [1, 1, 1, 1, 2]


def test_commits_current_term_entry_on_majority() -> None:
    """Raft paper, Figure 2, Leaders, rule 4; section 5.3."""
    cluster = leading(1, 2, 3, 4, 5)
    cluster.propose(1, "a")
    responses(cluster, 2, 1, AppendAccepted(2, match=3, read_sequence=0))
    assert cluster[1].log.committed == 2
    responses(cluster, 3, 1, AppendAccepted(2, match=3, read_sequence=0))
    assert cluster[1].log.committed == 3


def test_does_not_commit_older_term_entry_by_counting() -> None:
    """Raft paper, Figure 2, Leaders, rule 4: "log[N].term == currentTerm"; section 5.4.2.

    Figure 8 shows the scenario.
    """
    cluster = Cluster()
    cluster.initial_membership = Cluster(1, 2, 3).initial_membership
    cluster.start(1, log=(1, 2))
    cluster.campaign(1)
    responses(cluster, 2, 1, VoteResponse(3, True, pre=True))
    responses(cluster, 2, 1, VoteResponse(3, True, pre=False))
    responses(cluster, 2, 1, AppendAccepted(3, match=2, read_sequence=0))
    responses(cluster, 3, 1, AppendAccepted(3, match=2, read_sequence=0))
    assert cluster[1].log.committed == 0
    responses(cluster, 3, 1, AppendAccepted(3, match=3, read_sequence=0))
    assert cluster[1].log.committed == 3


# Sections 5.2 to 5.6.


def test_election_timeouts_are_randomized() -> None:
    """Raft paper, section 5.2: "election timeouts are chosen randomly from a fixed interval"."""
    for random_ms in (0, 300, 749):
        cluster = Cluster()
        cluster.initial_membership = Cluster(1, 2, 3).initial_membership
        cluster.random_values[1] = random_ms
        cluster.start(1)
        cluster.advance(749 + random_ms)
        assert cluster[1].status().role is RoleName.FOLLOWER
        cluster.advance(1)
        assert cluster[1].status().role is RoleName.CANDIDATE


def test_leader_never_overwrites_its_entries() -> None:
    """Raft paper, section 5.3, Leader Append-Only.

    An append from a second leader of the same term is fatal.
    """
    cluster = leading(1, 2, 3)
    cluster.propose(1, "a")
    cluster.message(2, 1, Append(2, Position(1, 1), commands((2, 2)), 0, read_sequence=0))
    assert "two leaders" in cluster.replicas[1].stopped
    assert cluster.replicas[1].disk.last == 3


def test_new_leader_has_all_committed_entries() -> None:
    """Raft paper, section 5.4, leader completeness."""
    cluster = leading(1, 2, 3)
    cluster.network.partition(1, 3)
    cluster.propose(1, "a")
    cluster.stabilize()
    cluster.crash(1)
    cluster.network.heal()
    cluster.campaign(3)
    cluster.stabilize()
    assert cluster[3].term == 2, "node 3 lacks a committed entry, so it must lose the pre-vote"
    cluster.elect(2)
    assert cluster.replicas[2].machine.entries[2].payload == b"a"


def test_appends_are_idempotent() -> None:
    """Raft paper, section 5.5: RPCs are idempotent."""
    cluster = follower(1)
    append = Append(2, Position(1, 1), commands((2, 2), (3, 2)), 2, read_sequence=0)
    first = responses(cluster, 2, 1, append)
    assert responses(cluster, 2, 1, append) == first
    assert terms(cluster, 1) == [1, 2, 2]


def test_leader_retries_until_crashed_follower_returns() -> None:
    """Raft paper, section 5.5."""
    cluster = leading(1, 2, 3)
    cluster.crash(3)
    cluster.propose(1, "a")
    cluster.advance(3000, stabilize=True)
    cluster.restart(3)
    cluster.advance(100, stabilize=True)
    assert cluster[3].log.committed == 3


def test_heartbeats_are_much_more_frequent_than_elections() -> None:
    """Raft paper, section 5.6: broadcastTime << electionTimeout."""
    config = RaftConfig(node=1, cluster=1)
    assert config.heartbeat_interval_ms * 5 <= config.election_timeout_ms


# Section 7: snapshots.


def test_compaction_keeps_last_included_position() -> None:
    """Raft paper, section 7: the consistency check needs the last included index and term."""
    cluster = leading(1, 2, 3)
    cluster.propose(1, "a", "b")
    cluster.stabilize()
    cluster.compact(1, 3)
    assert cluster[1].log.base == Position(3, 2)
    assert cluster[1].log.term(2) is None
    assert cluster[1].log.term(3) == 2


def test_sends_snapshot_for_compacted_entries() -> None:
    """Raft paper, section 7, InstallSnapshot."""
    cluster = leading(1, 2, 3)
    cluster.network.partition(1, 3)
    cluster.propose(1, "a", "b")
    cluster.stabilize()
    cluster.compact(1, 4)
    cluster.network.heal()
    cluster.advance(150, stabilize=True)
    assert cluster.replicas[1].snapshots_needed == [3]
    cluster.send_snapshot(1, 3)
    cluster.stabilize()
    assert cluster.replicas[3].machine.entries == cluster.replicas[1].machine.entries


def test_matching_snapshot_keeps_later_entries() -> None:
    """Raft paper, Figure 13, step 6."""
    cluster = follower(1, 1, 1, 1)
    snapshot = SnapshotMeta(Position(2, 1), cluster.initial_membership.encode())
    response = responses(cluster, 2, 1, InstallSnapshot(2, snapshot))
    assert response == [AppendAccepted(2, match=2, read_sequence=0)]
    assert terms(cluster, 1) == [1, 1, 1, 1]
    assert cluster[1].log.committed == 2


def test_conflicting_snapshot_discards_log() -> None:
    """Raft paper, Figure 13, steps 7 and 8. The membership also comes from the snapshot."""
    cluster = leading(1, 2, 3)
    cluster.propose(1, "a")
    cluster.stabilize()
    cluster.initial_membership = Cluster(4, 5).initial_membership
    cluster.start(4, log=(1, 1, 1, 1, 1))
    cluster.send_snapshot(1, 4)
    cluster.deliver()
    assert cluster[4].log.base == cluster[4].log.last == Position(3, 2)
    assert cluster[4].membership.voters == [1, 2, 3]
