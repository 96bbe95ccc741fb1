"""How long a stopping leader keeps trying to hand over."""

import asyncio
from unittest.mock import Mock

from raftsql.cluster.peers import Peers
from raftsql.replica.database import TransferFailed


def attempts_to_hand_over(terms: list[int]) -> int:
    """Stop a leader whose transfers fail, after each of which it leads the next of `terms`."""
    group = Mock(leads=True, term=1)

    async def fail() -> None:
        group.term = terms.pop(0)
        raise TransferFailed("node 2 is still applying earlier writes")

    group.transfer_leadership.side_effect = lambda *_, **__: fail()
    peers = Peers(Mock(), Mock(), Mock(), Mock(spawn=lambda work: work.close() or Mock()))
    peers._group = group
    peers._me = Mock()
    asyncio.run(peers.hand_over(600))
    return int(group.transfer_leadership.call_count)


def test_stopping_leader_gives_up_after_a_failed_transfer() -> None:
    assert attempts_to_hand_over([1]) == 1


def test_stopping_leader_tries_again_after_it_is_elected_again() -> None:
    assert attempts_to_hand_over([2, 3, 3]) == 3
