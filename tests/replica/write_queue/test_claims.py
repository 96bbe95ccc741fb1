"""A new leader's reservation of the write lock, and the order in which it honors claims."""

from collections import defaultdict

import pytest

from raftsql.engine.statements.headers import header_of
from raftsql.raft.messages import (
    Append,
    AppendAccepted,
    Heartbeat,
    HeartbeatResponse,
    Message,
    TimeoutNow,
    VoteResponse,
)
from raftsql.replica.requests import Write
from raftsql.replica.write_queue.claims import (
    MAX_CLOCK_AGE_MS,
    MAX_RESERVATION_MS,
    RESERVATION_MS,
    is_superseded,
)
from raftsql.replica.write_queue.scheduled_transaction import LockMode
from raftsql.sql.commands import CommandKind, encode
from raftsql_common.request_options import Claim
from raftsql_common.stored_types import ErrorCode, Settings
from tests.support.replica_harness import Client, RecordingReply, ReplicaHarness, command, noop
from tests.support.write_paths import BOTH_PATHS

STAMP = "INSERT INTO t (y) VALUES (round(unixepoch('subsec') * 1000)) RETURNING y"
NOW_MS = 2_005_000
"""The time on the new leader."""


def win_election(leader: ReplicaHarness, *, drained: bool = False) -> Claim:
    """Let the node succeed another leader, and return the claim of that leader's lock holder."""
    node = leader.node
    leader.lose_leadership()
    leader.replicate(noop(node.log.last.index + 1, node.term))
    claim = Claim(node.term, node.log.last.index)
    leader.receive(TimeoutNow(node.term, drained), 3)
    leader.receive(VoteResponse(node.term, granted=True, pre=False))
    return claim


def take_over(leader: ReplicaHarness, *, drained: bool = False) -> Claim:
    """Like `win_election`, but also commit the first entry of the term."""
    claim = win_election(leader, drained=drained)
    leader.settle()
    return claim


def replay(leader: ReplicaHarness, claim: Claim) -> tuple[Client, RecordingReply]:
    scheduler = leader.replica.scheduler
    client = Client(
        leader,
        scheduler.begin(Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE, previous_claim=claim),
    )
    return client, client.execute()


@pytest.mark.parametrize("drained", [False, True])
def test_reservation_delays_only_writes_after_unclean_change(
    leader: ReplicaHarness, drained: bool
) -> None:
    take_over(leader, drained=drained)
    write = leader.write("INSERT INTO t (y) VALUES (1)")
    read = leader.read("SELECT 1")
    leader.settle()
    assert read.rows == [[1]]
    assert write.response_count == drained
    leader.advance(RESERVATION_MS)
    leader.settle()
    assert write.done


@pytest.mark.parametrize(
    ("round_trips_ms", "disk_ms", "stall_ms", "expected_ms"),
    [
        pytest.param({2: 5}, 0, 0, RESERVATION_MS, id="dead peer"),
        pytest.param({2: 5, 3: 80}, 0, 0, RESERVATION_MS, id="distant peer"),
        pytest.param({2: 5}, 100, 0, RESERVATION_MS, id="slow disk"),
        pytest.param({2: 5}, 0, 60, RESERVATION_MS, id="late first response"),
        pytest.param({2: 80}, 0, 0, 640, id="regions"),
        pytest.param({2: 150}, 0, 0, MAX_RESERVATION_MS, id="continents"),
    ],
)
def test_reservation_grows_only_with_the_distance_to_a_majority(
    leader: ReplicaHarness,
    round_trips_ms: dict[int, int],
    disk_ms: int,
    stall_ms: int,
    expected_ms: int,
) -> None:
    win_election(leader)
    responses: dict[int, list[tuple[Message, int]]] = defaultdict(list)
    elapsed_ms = reserved_ms = 0
    while leader.replica.lock.is_reserved:
        sent, leader.io.sent = leader.io.sent, []
        for envelope in (each for each in sent if each.target in round_trips_ms):
            peer = envelope.target
            due_ms = max(stall_ms, elapsed_ms + round_trips_ms[peer])
            match envelope.message:
                case Heartbeat(term, _, sequence):
                    responses[due_ms].append((HeartbeatResponse(term, sequence), peer))
                case Append(term, previous, entries, _, sequence):
                    accepted = AppendAccepted(term, previous.index + len(entries), sequence)
                    responses[due_ms + disk_ms].append((accepted, peer))
        elapsed_ms += 1
        reserved_ms += leader.node.committed_in_term
        leader.advance(1)
        for response in responses[elapsed_ms]:
            leader.receive(*response)
    assert reserved_ms == expected_ms


def test_claims_go_first_in_their_original_order(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    ordinary = leader.begin(immediate=True)
    ordinary.execute()
    leader.write("INSERT INTO t (y) VALUES ('batch')")
    second, _ = replay(leader, Claim(claim.term, claim.index + 1))
    first, _ = replay(leader, claim)
    leader.advance(RESERVATION_MS)
    for name, client in (("first", first), ("second", second), ("ordinary", ordinary)):
        assert client.state == "idle"
        client.execute(f"INSERT INTO t (y) VALUES ('{name}')")
        client.commit()
        leader.settle()
    assert leader.rows("SELECT y FROM t") == [["first"], ["second"], ["batch"], ["ordinary"]]


def test_honors_only_one_of_two_equal_claims(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    first, _ = replay(leader, claim)
    _, reply = replay(leader, claim)
    leader.advance(RESERVATION_MS)
    first.rollback()
    assert reply.error_code is ErrorCode.TRANSACTION_ABORTED


def test_late_claim_is_honored_after_commands_that_write_nothing(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    leader.advance(RESERVATION_MS)
    leader.session()
    assert replay(leader, claim)[1].done


def test_compacted_entries_may_have_been_writes(leader: ReplicaHarness) -> None:
    claim = take_over(leader)
    node = leader.node
    assert not is_superseded(node.log, claim)
    node.compact(node.log.applied)
    assert is_superseded(node.log, claim)


def time_seen(client: Client, named_ms: int) -> object:
    reply = client.execute(STAMP, clock_ms=named_ms)
    client.harness.settle()
    assert reply.done.rows == [[client.transaction.clock_ms]]
    return client.transaction.clock_ms


def replay_now(leader: ReplicaHarness, now_ms: int = NOW_MS) -> Client:
    leader.io.wall_ms = now_ms
    client, _ = replay(leader, take_over(leader))
    leader.advance(RESERVATION_MS)
    return client


class TestEarlierTime:
    pytestmark = BOTH_PATHS

    @pytest.mark.parametrize(
        ("age_ms", "is_used"),
        [(1, True), (MAX_CLOCK_AGE_MS, True), (MAX_CLOCK_AGE_MS + 1, False), (-1, False)],
    )
    def test_is_used_only_if_recent(
        self, leader: ReplicaHarness, age_ms: int, is_used: bool
    ) -> None:
        named_ms = NOW_MS - age_ms
        assert time_seen(replay_now(leader), named_ms) == (named_ms if is_used else NOW_MS)

    def test_needs_a_claim(self, leader: ReplicaHarness) -> None:
        replay_now(leader).rollback()
        assert time_seen(leader.begin(immediate=True), NOW_MS - 1) == NOW_MS

    @pytest.mark.parametrize("writer", ["autocommit", "transaction", "another leader"])
    def test_never_precedes_a_write(self, leader: ReplicaHarness, writer: str) -> None:
        leader.io.wall_ms = NOW_MS
        if writer == "autocommit":
            leader.wrote(STAMP)
        elif writer == "transaction":
            (other := leader.begin()).execute(STAMP)
            other.commit()
            leader.settle()
        else:
            leader.lose_leadership()
            leader.replicate(command(leader.node.log.last.index + 1, leader.node.term, STAMP))
        ((written_ms,),) = leader.rows("SELECT CAST(y AS INTEGER) FROM t")
        client = replay_now(leader, written_ms + 9)
        assert time_seen(client, written_ms - 1) == written_ms
        assert time_seen(client, written_ms + 2) == written_ms + 2
        assert time_seen(client, written_ms + 1) == written_ms + 2

    def test_follows_a_corrected_clock(self, leader: ReplicaHarness) -> None:
        leader.io.wall_ms = 2 * NOW_MS
        leader.wrote(STAMP)
        leader.replica.write(Write(CommandKind.SET_CLOCK, encode(NOW_MS - 9), RecordingReply()))
        leader.settle()
        assert time_seen(replay_now(leader), NOW_MS - 1) == NOW_MS - 1

    def test_survives_other_commands_and_earlier_claims(self, leader: ReplicaHarness) -> None:
        claim = take_over(leader)
        leader.io.wall_ms = NOW_MS
        leader.replica.write(Write(CommandKind.QUERY_OUTCOME, b"", RecordingReply()))
        leader.advance(RESERVATION_MS)
        leader.session()
        for number in range(2):
            client, _ = replay(leader, Claim(claim.term, claim.index + number))
            assert time_seen(client, NOW_MS - 9 + number) == NOW_MS - 9 + number
            client.commit()
            leader.settle()

    def test_is_not_the_time_of_the_commit(self, leader: ReplicaHarness) -> None:
        """A restore to a point in time selects entries by the time in their headers."""
        client = replay_now(leader)
        time_seen(client, NOW_MS - 9)
        client.commit()
        last = leader.node.log.last.index
        (entry,) = leader.node.log.slice(last, last, max_bytes=0, max_entries=1)
        assert header_of(entry.payload).clock_ms == NOW_MS
