"""A directed scenario in which only the time of the lease keeps a reader from a stale read."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftsql.sql.commands import Consistency
from tests.simulator.network import two_way
from tests.simulator.replicas.clients import Client, Script
from tests.simulator.replicas.process import Process
from tests.simulator.replicas.reads import ReadStream

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

PAUSE_MS = 400


class _DirectClient(Client):
    """A client that always finds the leader, and always prefers a read stream."""

    def _choose_node(self) -> Process:
        return self.sim.leader() or super()._choose_node()

    def choose_read_stream(self, process: Process) -> ReadStream | None:
        return process.reads.read_stream

    def _key(self) -> int:
        return 0

    def write_and_read_from(self, former: Process) -> Script:
        while self.sim.leader() is former:
            yield 500
        yield from self._increment()
        yield from self._read_counter(former, self._key(), Consistency.LINEARIZABLE)


def pause_leader_at_end_of_lease(sim: ReplicaSimulation) -> None:
    """Pause an isolated leader just before its lease ends, so that its status is still fresh.

    Its peers believe that it has exited, and therefore elect a successor as early as they may.
    """
    client = _DirectClient(sim, 998)
    client.start(client._open_session())
    sim.wait(lambda: client not in sim.active_clients, "a session")
    leader = sim.leader()
    assert leader is not None, "scenario: there is no leader"
    node = leader.node
    assert node is not None
    leader.post(leader.incarnation, leader.reads.open_read_stream)
    sim.advance(10)
    others = [process for process in sim.processes.values() if process is not leader]
    sim.network.block(two_way([leader.id], [process.id for process in others]))
    sim.advance(10)
    for process in others:
        process.post(process.incarnation, partial(_report_exit, process, leader))
    sim.advance(node.lease_until - leader.clock.now() - 10)
    leader.post(leader.incarnation, leader.publish)
    assert node.lease_until, "scenario: the lease has ended before the pause"
    leader.pause()
    client.start(client.write_and_read_from(leader))
    sim.advance(PAUSE_MS)
    leader.resume()


def _report_exit(process: Process, peer: Process) -> None:
    assert process.node is not None
    process.node.report_process_exit(peer.id, process.clock.now())
