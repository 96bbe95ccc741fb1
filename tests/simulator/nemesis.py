"""The nemesis, which injects random faults into the simulated cluster.

Each fault is a method. The seed's settings determine which faults are enabled and their weights.
Every fault is healed after a random time or at the end of the safety phase. Only a wiped disk is
never healed. A node with a wiped disk never restarts, and must be removed from the cluster.
"""

from typing import TYPE_CHECKING

from raftsql.raft.membership import (
    AddMember,
    Change,
    DemoteMember,
    InvalidMembershipChange,
    PromoteMember,
    RemoveMember,
    UpdateMember,
)
from raftsql.raft.messages import HardState, NodeId
from raftsql.raft.ready import ProposalDropped
from tests.simulator.clients import ReadOperation, submit_read
from tests.simulator.disk import Disk
from tests.simulator.network import Link, SlowLink, one_way, two_way
from tests.simulator.process import HUNG_DISK_US, Process
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.cluster import Cluster


class Nemesis:
    """The fault injector of one simulation."""

    def __init__(self, sim: Cluster) -> None:
        self.sim = sim
        self.rng = sim.rng
        self.settings = sim.settings
        self.running = True
        self._crash_next_voter = False
        sim.on_vote = self._voted
        self._names = list(self.settings.faults)
        self._weights = list(self.settings.faults.values())

    def crash_voter(self) -> None:
        """Arrange for a node to crash just after it grants a vote, and to restart immediately."""
        self._crash_next_voter = True

    def _voted(self, voter: Process) -> None:
        if self._crash_next_voter and self.rng.random() < 0.5:
            self._crash_next_voter = False
            delay = self.rng.randrange(MS)
            self.sim.timeline.after(delay, self._crash, voter, self._random_delay(1, 3))

    def begin(self) -> None:
        """Schedule the next fault after a random delay."""
        delay = int(self.rng.expovariate(1.0) * self.settings.fault_every_ms * MS)
        self.sim.timeline.after(delay + MS, self._inject_fault)

    def _inject_fault(self) -> None:
        if not self.running:
            return
        if self.sim.leader() is None and self.rng.random() < 0.85:
            self.begin()  # Usually wait until there is a leader to disrupt.
            return
        name = self.rng.choices(self._names, self._weights)[0]
        self.sim.record("fault", name)
        getattr(self, name)()
        self.begin()

    def _random_delay(self, low_ms: int, high_ms: int) -> int:
        return self.rng.randrange(low_ms, high_ms) * MS

    def _cut(self, links: list[Link], high_ms: int = 0) -> None:
        """Cut links for a random time."""
        self.sim.network.block(links)
        high_ms = high_ms or self.rng.choice([200, 1000, 2000])
        self.sim.timeline.after(
            self._random_delay(high_ms // 4, high_ms), self.sim.network.unblock, links
        )

    def heal_all(self) -> None:
        """Stop injecting faults, heal the network and the disks, and restart all nodes."""
        self.running = False
        sim = self.sim
        sim.network.heal()
        sim.network.conditions = type(sim.network.conditions).healthy()
        for process in sim.alive():
            process.set_disk_speed(100)
            process.set_backlog(0)
            process.resume()
            if not process.up:
                process.start()

    # Network faults.

    def partition(self) -> None:
        """Partition the nodes into two groups, a bridge or a ring."""
        nodes = [process.id for process in self.sim.alive()]
        self.rng.shuffle(nodes)
        cut = self.rng.randrange(1, len(nodes)) if len(nodes) > 1 else 0
        some, others = nodes[:cut], nodes[cut:]
        shape = self.rng.random()
        if shape < 0.2 and len(nodes) > 3:  # Ring: each node reaches only its neighbors.
            for index, node in enumerate(nodes):
                neighbors = {nodes[index - 1], nodes[(index + 1) % len(nodes)]}
                self._cut(one_way([node], [n for n in nodes if n not in neighbors]))
            return
        if shape < 0.4 and len(others) > 1:  # Bridge: one node reaches both groups.
            others = others[1:]
        self._cut(two_way(some, others))

    def one_way(self) -> None:
        """Cut the links from random sources to random targets, in one direction only."""
        nodes = [process.id for process in self.sim.alive()]
        count = len(nodes)
        sources = self.rng.sample(nodes, self.rng.randrange(1, count + 1))
        targets = self.rng.sample(nodes, self.rng.randrange(1, count + 1))
        self._cut(one_way(sources, targets))

    def isolate_leader(self) -> None:
        """Partition the leader from at least half of its peers, in one or both directions."""
        leader = self.sim.leader()
        if leader is None:
            return
        others = [process.id for process in self.sim.alive() if process is not leader]
        if not others:
            return
        others = self.rng.sample(
            others, self.rng.randrange((len(others) + 1) // 2, len(others) + 1)
        )
        shape = self.rng.random()
        if shape < 0.6:
            self._cut(one_way([leader.id], others))
        if shape > 0.3:
            self._cut(one_way(others, [leader.id]))

    def clog(self) -> None:
        """Hold the messages on random links, and report some of those peers as unreachable."""
        nodes = [process.id for process in self.sim.alive()]
        pairs = one_way(nodes, nodes)
        if not pairs:
            return
        chosen = self.rng.sample(pairs, self.rng.randrange(1, len(pairs) + 1))
        self.sim.network.clog(chosen)
        held_us = self._random_delay(50, 1500)
        self.sim.timeline.after(held_us, self.sim.network.unclog)
        for source, target in chosen:
            if self.rng.random() < 0.3:
                process = self.sim.processes[source]
                delay = self.rng.randrange(held_us)
                self.sim.timeline.after(delay, process.input, process.unreachable, target)

    def slow_links(self) -> None:
        """Limit the bandwidth of a node's links, to a rate that suits the tiny entries."""
        victim, network, pick = self._choose_victim(), self.sim.network, self.rng.choice
        if victim is None:
            return
        for link in two_way([victim.id], self.sim.processes):
            network.slow[link] = SlowLink(
                pick([3_000, 30_000]), pick([1, 10, 75]) * MS, fragment_bytes=pick([8, 100])
            )
        self.sim.timeline.after(self._random_delay(500, 3000), network.slow.clear)

    def heal(self) -> None:
        """Restore all links."""
        self.sim.network.heal()

    def unreachable(self) -> None:
        """Report a random peer as unreachable, without dropping any messages."""
        source, target = (
            self.rng.choice(self.sim.alive()),
            self.rng.choice(self.sim.alive()),
        )
        source.input(source.unreachable, target.id)

    # Process and disk faults.

    def _choose_victim(self) -> Process | None:
        up = [process for process in self.sim.alive() if process.up]
        leader = self.sim.leader()
        if leader is not None and self.rng.random() < 0.4:
            return leader
        return self.rng.choice(up) if up else None

    def backlog(self) -> None:
        """Make a node read its messages later and later, while its timers run on time."""
        victim = self._choose_victim()
        if victim is not None:
            victim.set_backlog(self._random_delay(100, 2000))
            self.sim.timeline.after(self._random_delay(500, 4000), victim.set_backlog, 0)

    def crash(self) -> None:
        """Crash a node, and restart it after a random time."""
        victim = self._choose_victim()
        if victim is not None:
            self._crash(victim, self._random_delay(1, self.rng.choice([5, 100, 3000]) + 2))

    def _crash(self, victim: Process, down_us: int) -> None:
        if not victim.up or not self.running:
            return
        victim.crash()
        self.sim.timeline.after(down_us, self._restart, victim)
        for peer in self.sim.alive():
            if peer is not victim and self.rng.random() < 0.5:
                delay = self._random_delay(1, self.rng.choice([3, 1000]))
                self.sim.timeline.after(delay, peer.input, peer.peer_exited, victim.id)

    def _restart(self, victim: Process) -> None:
        if not victim.up and not victim.disk_lost:
            victim.start()

    def crash_many(self) -> None:
        """Crash a random subset of the nodes, possibly all of them."""
        up = [process for process in self.sim.alive() if process.up]
        if up:
            for victim in self.rng.sample(up, self.rng.randrange(1, len(up) + 1)):
                self._crash(victim, self._random_delay(1, 1500))

    def pause(self) -> None:
        """Pause a node for a random time."""
        victim = self._choose_victim()
        if victim is not None and not victim.paused:
            victim.pause()
            if victim.leads:
                self._schedule_reads(victim, times=self.rng.choice([0, 5, 20]), every_ms=100)
            self.sim.timeline.after(
                self._random_delay(5, self.rng.choice([100, 500, 3000])), self._resume, victim
            )

    def _resume(self, victim: Process) -> None:
        if victim.up:
            victim.resume()

    def suspend(self) -> None:
        """Suspend a random subset of the machines, and resume each machine at a different time.

        Messages to a suspended machine are either dropped or delivered when it resumes. The clock
        of a suspended machine may stop, unless the machine hosts the leader.
        """
        running = [process for process in self.sim.alive() if process.up and not process.paused]
        for victim in self.rng.sample(running, self.rng.randrange(len(running) + 1)):
            duration_us = self._random_delay(100, self.rng.choice([400, 1500, 5000]))
            victim.pause(stop_clock=not victim.leads and self.rng.random() < 0.5)
            if victim.leads:
                self._schedule_reads(victim, times=20, every_ms=100)
            if self.rng.random() < 0.5:
                others = [process.id for process in self.sim.alive()]
                links = two_way([victim.id], others)
                self.sim.network.block(links)
                self.sim.timeline.after(duration_us, self.sim.network.unblock, links)
            self.sim.timeline.after(duration_us, self._resume, victim)

    def slow_disk(self) -> None:
        """Slow down a node's disk by a factor of up to 1,000, and sometimes crash the node."""
        victim = self._choose_victim()
        if victim is None:
            return
        normal_us = self.settings.disk_us
        victim.set_disk_speed(normal_us * self.rng.choice([10, 100, 1000]))
        self.sim.timeline.after(self._random_delay(50, 2000), self._restore_disk_speed, victim)
        if self.rng.random() < 0.3:  # Crash while saves are pending.
            self.sim.timeline.after(
                self._random_delay(20, 500), self._crash, victim, self._random_delay(1, 2000)
            )

    def hung_disk(self) -> None:
        """Make a node's disk stop responding for a random time."""
        victim = self._choose_victim()
        if victim is not None:
            victim.set_disk_speed(HUNG_DISK_US)
            self.sim.timeline.after(self._random_delay(300, 6000), self._restore_disk_speed, victim)

    def _restore_disk_speed(self, victim: Process) -> None:
        if self.running:
            victim.set_disk_speed(self.settings.disk_us)

    def challenge_lease(self) -> None:
        """Make the followers elect a new leader as early as possible while the old leader serves
        reads.

        An early election is the most demanding scenario for the leader lease.
        """
        sim, leader = self.sim, self.sim.leader()
        others = [p for p in sim.alive() if p is not leader and p.up]
        if leader is None or not others:
            return
        if self.rng.random() < 0.4:  # Delay the followers' responses until after the election.
            sim.network.clog(one_way([p.id for p in others], [leader.id]))
            delay_us = self._random_delay(0, 100)
            sim.timeline.after(delay_us, self._isolate_lease_holder, leader, others, False, 0.0)
            sim.timeline.after(self._random_delay(400, 750), sim.network.unclog)
            return
        # Partition some followers early. The rest may crash, and so forget the leader.
        early = self.rng.sample(others, self.rng.randrange(1, max(2, len(others))))
        if self.rng.random() < 0.6:
            sim.quiet_until = sim.timeline.now + self._random_delay(1000, 2000)
        self._cut(self._isolating_links(leader, early), 5000)
        both, crash_probability = self.rng.random() < 0.5, self.rng.choice([0.0, 0.9])
        delay_us = self._random_delay(300, 700)
        if crash_probability:
            sim.timeline.after(delay_us, self._report_exit, leader, early, 30)
        else:
            self._report_exit(leader, early, 200)
        rest = [process for process in others if process not in early]
        sim.timeline.after(
            delay_us, self._isolate_lease_holder, leader, rest, both, crash_probability
        )

    def _report_exit(self, leader: Process, others: list[Process], max_delay_ms: int) -> None:
        """Falsely report to `others` that the leader's process has exited, as a stale connection
        error would.
        """
        for other in others:
            delay = self._random_delay(2, max_delay_ms)
            self.sim.timeline.after(delay, other.input, other.peer_exited, leader.id)

    def _isolating_links(
        self, leader: Process, others: list[Process], *, both: bool | None = None
    ) -> list[Link]:
        ids = [process.id for process in others]
        if both is None:
            both = self.rng.random() < 0.5
        return two_way([leader.id], ids) if both else one_way([leader.id], ids)

    def _isolate_lease_holder(
        self, leader: Process, others: list[Process], both: bool, crash_probability: float
    ) -> None:
        if not self.running:
            return
        sim = self.sim
        self._cut(self._isolating_links(leader, others, both=both), 2000)
        for other in others:
            if self.rng.random() < crash_probability:
                sim.timeline.after(
                    self._random_delay(0, 10), self._crash, other, self._random_delay(1, 3)
                )
        self._report_exit(leader, others, self.rng.choice([20, 20, 300]))
        self._schedule_reads(leader, times=60, every_ms=10)
        self._write_at(others, 350, 900)

    def _write_at(self, processes: list[Process], low_ms: int, high_ms: int) -> None:
        """Schedule one write per client on random nodes among `processes`."""
        if not processes:
            return
        for client in self.sim.clients:
            target = self.rng.choice(processes)
            delay = self._random_delay(low_ms, high_ms)
            self.sim.timeline.after(delay, self.sim.background_write, client, target)

    def transfer_and_isolate(self) -> None:
        """Start a leadership transfer, and isolate the leader before it learns the outcome."""
        sim, leader = self.sim, self.sim.leader()
        if leader is None or leader.node is None:
            return
        others = [p for p in sim.alive() if p is not leader and p.up]
        if not others:
            return
        self.crash_voter()
        leader.input(self._transfer, leader, self.rng.choice(others).id)
        if self.rng.random() < 0.5:  # Start a second transfer before the first one completes.
            second = self.rng.choice(others).id
            sim.timeline.after(
                self._random_delay(0, 3), leader.input, self._transfer, leader, second
            )
        for other in others:
            if self.rng.random() < 0.3:
                sim.timeline.after(
                    self._random_delay(0, 20), self._crash, other, self._random_delay(1, 5)
                )
        sim.timeline.after(self._random_delay(0, 10), self._isolate, leader, others)
        self._schedule_reads(leader, times=40, every_ms=10)

    def competing_transfers(self) -> None:
        """Start two leadership transfers, and crash a voter between the two elections."""
        leader = self.sim.leader()
        if leader is None:
            return
        self.crash_voter()
        for _ in range(2):
            target = self.rng.choice(self.sim.alive()).id
            self.sim.timeline.after(
                self._random_delay(0, 2), leader.input, self._transfer, leader, target
            )

    def demote_leader(self) -> None:
        """Make the leader demote itself, then isolate it and restart some of its followers."""
        sim, leader = self.sim, self.sim.leader()
        if leader is None or leader.node is None or leader.paused:
            return
        others = [p for p in sim.alive() if p is not leader and p.up]
        if not others or len(leader.node.membership.voters) < 2 or sim.wiped is not None:
            return
        self.propose(leader, DemoteMember(leader.id))
        leader.input(lambda: None)
        for other in others:
            if self.rng.random() < 0.7:
                sim.timeline.after(
                    self._random_delay(1, 20), self._crash, other, self._random_delay(1, 5)
                )
        sim.timeline.after(self._random_delay(1, 20), self._isolate, leader, others)
        self._schedule_reads(leader, times=30, every_ms=10)
        self._write_at(others, 5, 300)

    def _isolate(self, leader: Process, others: list[Process]) -> None:
        if self.running:
            self._cut(self._isolating_links(leader, others), 1500)

    def strand_writes(self) -> None:
        """Send writes to a leader that can't replicate them, while the other nodes keep making
        progress.
        """
        sim, leader = self.sim, self.sim.leader()
        if leader is None:
            return
        others = [process.id for process in sim.alive() if process is not leader]
        self._cut(one_way([leader.id], others), 2500)
        for client in sim.clients:
            for _ in range(self.rng.randrange(1, 5)):
                sim.timeline.after(self._random_delay(0, 30), sim.background_write, client, leader)
        if self.rng.random() < 0.5:
            self.change()
        self._write_at([p for p in sim.alive() if p is not leader] or [leader], 400, 2000)
        if self.rng.random() < 0.7:
            sim.timeline.after(
                self._random_delay(20, 80), self._crash, leader, self._random_delay(200, 2500)
            )
            for other in sim.alive():
                if other is not leader and self.rng.random() < 0.7:
                    delay = self._random_delay(80, 400)
                    sim.timeline.after(delay, other.input, other.peer_exited, leader.id)

    def _schedule_reads(self, leader: Process, *, times: int, every_ms: int) -> None:
        """Schedule periodic reads on a leader, which may be deposed in the meantime."""
        for round_ in range(times):
            self.sim.timeline.after(round_ * every_ms * MS, self._read_at, leader)

    def _read_at(self, process: Process) -> None:
        if self.running and process.up:
            operation = ReadOperation(self.sim.clients[0], self.rng.randrange(self.settings.keys))
            operation.background = True
            process.input(submit_read, process, operation, self.rng.random() < 0.6)

    # Client and operator actions.

    def burst(self) -> None:
        """Send several concurrent writes from every client."""
        for client in self.sim.clients:
            for _ in range(self.rng.randrange(1, 6)):
                self.sim.timeline.after(self._random_delay(0, 5), self.sim.background_write, client)

    def transfer(self) -> None:
        """Transfer leadership to a random node."""
        leader = self.sim.leader()
        if leader is not None:
            target = self.rng.choice(self.sim.alive()).id
            leader.input(self._transfer, leader, target)

    def _transfer(self, leader: Process, target: NodeId) -> None:
        if leader.node is not None:
            try:
                leader.node.transfer_leadership(target)
            except ProposalDropped as error:
                self.sim.record("transfer rejected", error.reason)

    def change(self) -> None:
        """Propose a membership change on any node that considers itself the leader."""
        leaders = [process for process in self.sim.alive() if process.leads]
        if leaders:
            leader = self.rng.choice(leaders)
            leader.input(self._change, leader)

    def _change(self, leader: Process) -> None:
        if not leader.leads:
            return
        change = self.sim.wiped_node_removal(leader) or self._random_change(leader)
        if change is not None:
            self.propose(leader, change)

    def propose(self, leader: Process, change: Change) -> None:
        """Propose a membership change, and record whether the leader accepted the change."""
        assert leader.node is not None
        try:
            leader.node.change(change)
            self.sim.record("change", leader.id, change)
        except (ProposalDropped, InvalidMembershipChange) as error:
            self.sim.record("change rejected", error)
            return
        voters = leader.node.membership.voters
        if (
            self.running
            and len(voters) == 1
            and leader.id not in voters
            and self.rng.random() < 0.5
        ):
            self._restart_last_voter(leader, voters[0])

    def _restart_last_voter(self, leader: Process, voter: NodeId) -> None:
        """Restart the only remaining voter while the departing leader still holds its lease."""
        self._cut([(voter, leader.id)], high_ms=1000)
        for process in self.sim.alive():
            if process.id == voter:
                delay = self._random_delay(5, 50)
                self.sim.timeline.after(delay, self._crash, process, self._random_delay(1, 3))

    def _random_change(self, leader: Process) -> Change | None:
        assert leader.node is not None
        membership, rng = leader.node.membership, self.rng
        members = list(membership.members)
        kind = rng.choices(
            ["add", "remove", "demote", "promote", "update", "again"], [5, 4, 2, 2, 2, 1]
        )[0]
        target = rng.choice(members) if rng.random() < 0.7 else leader.id
        if kind == "add" and len(self.sim.alive()) < self.settings.max_processes:
            new_process = self.sim.add_process(Disk(HardState(0, 0)))
            self.sim.timeline.after(self._random_delay(0, 300), self._restart, new_process)
            promote = rng.random() < 0.85
            return AddMember(
                new_process.id, "n", f"d{new_process.id}", promote, rng.choice([0, 0, 0, 1])
            )
        if kind == "again":
            return AddMember(target, "n", "another directory")
        if kind == "remove" and len(membership.voters) > 1:
            return RemoveMember(target)
        if kind == "demote" and len(membership.voters) > 2:
            return DemoteMember(target)
        if kind == "promote":
            return PromoteMember(target)
        return UpdateMember(target, "moved", rng.choice([0, 0, 1, 2]))

    def wipe(self) -> None:
        """Destroy a voter and its disk permanently, unless the cluster could lose its majority as a
        result.
        """
        alive = self.sim.alive()
        memberships = {process.newest_membership().encode() for process in alive}
        is_committed = all(
            p.node is not None and p.node.history.index <= p.node.log.committed for p in alive
        )
        if len(memberships) != 1 or not is_committed or self.sim.wiped is not None:
            return
        voters = alive[0].newest_membership().voters
        if len(voters) < 3:
            return
        victim = self.sim.processes[self.rng.choice(voters)]
        self.sim.record("wiped", victim.id)
        victim.crash()
        victim.disk_lost = True
        self.sim.wiped = victim.id
