"""Tests of `MessageQueue`, which holds each message until the state that it depends on is
durable.
"""

from raftsql.raft.messages import AppendAccepted, Envelope, Message, VoteResponse
from raftsql.raft.saves import MessageQueue


def to(target: int, message: Message) -> Envelope:
    return Envelope(7, 1, target, message)


def vote(term: int) -> Message:
    return VoteResponse(term, granted=True, pre=False)


def accepted(match: int, *, term: int = 1, read_sequence: int = 0) -> Message:
    return AppendAccepted(term, match, read_sequence)


def test_releases_messages_when_their_save_completes() -> None:
    queue = MessageQueue()
    early, late = to(2, accepted(4)), to(2, accepted(9))
    queue.hold(2, late)
    queue.hold(1, early)
    assert queue.release(1, term=1) == [early]
    assert queue.release(2, term=1) == [late]


def test_drops_messages_from_older_term() -> None:
    queue = MessageQueue()
    current = to(3, vote(2))
    queue.hold(1, to(2, vote(1)))
    queue.hold(1, current)
    assert queue.release(1, term=2) == [current]


def test_later_acknowledgment_supersedes_earlier_one() -> None:
    queue = MessageQueue()
    queue.hold(1, to(2, accepted(4, read_sequence=1)))
    newest = to(2, accepted(9, read_sequence=2))
    queue.hold(1, newest)
    assert queue.release(1, term=1) == [newest]


def test_keeps_acknowledgments_that_are_not_superseded() -> None:
    queue = MessageQueue()
    held = [
        to(2, accepted(9, read_sequence=3)),
        to(2, accepted(4, read_sequence=4)),
        to(3, accepted(9, read_sequence=4)),
    ]
    for envelope in held:
        queue.hold(1, envelope)
    assert queue.release(1, term=1) == held
