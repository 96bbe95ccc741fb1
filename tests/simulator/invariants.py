"""The safety invariants of Raft, which the simulator checks after every step.

Each check examines only the state that changed in the latest step. A violation message starts with
the name of the invariant and a colon.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftsql.raft.leader import Leader
from raftsql.raft.membership import Membership, decode, majority
from raftsql.raft.messages import (
    AppendAccepted,
    Entry,
    EntryKind,
    Envelope,
    NodeId,
    Position,
    VoteRequest,
    VoteResponse,
)
from raftsql.raft.ready import Save

if TYPE_CHECKING:
    from tests.simulator.process import Process


class Invariants:
    """A checker that accumulates the elections, votes and log entries of all nodes."""

    def __init__(self, first_entry: Entry) -> None:
        self.processes: list[Process] = []
        self.leaders: dict[int, NodeId] = {}
        """The leader of each term."""
        self.votes: dict[tuple[NodeId, int], NodeId] = {}
        """The candidate that each node voted for, by (node, term)."""
        self.committed: list[Entry] = []
        """The committed log. The entry with index i is at offset i - 1 and never changes."""
        self.terms_committed = {1}
        self.entries: dict[tuple[int, int], tuple[Entry, int | None]] = {(1, 1): (first_entry, 0)}
        """Every appended entry and the term of its predecessor, by (index, term)."""
        first = decode(first_entry.payload)
        self.memberships: dict[tuple[int, int], tuple[int, Membership]] = {(1, 1): (1, first)}
        """The membership in effect at each entry, with the index at which it took effect.

        The key is the entry's (index, term).
        """

    def after_input(self, process: Process) -> None:
        """Check the entries that a node committed while it handled one input."""
        node = process.node
        if node is not None and node.log.committed > process.seen.committed:
            self._committed(process, process.seen.committed + 1, node.log.committed)
            process.seen.committed = node.log.committed

    def after_step(
        self, process: Process, envelopes: Sequence[Envelope], save: Save | None
    ) -> None:
        """Check a node's state, outgoing messages and save after a step."""
        node = process.node
        assert node is not None
        log, seen, term = node.log, process.seen, node.term
        committed = log.committed
        if isinstance(node.role, Leader) and self.leaders.get(term) != process.id:
            self._elected(process)
        self.after_input(process)
        if save is not None:
            self._appended(process, save)
        assert log.base.index <= log.applied <= committed <= log.last.index, (
            f"pointers: base {log.base.index}, applied {log.applied}, committed {committed}, "
            f"last {log.last.index}"
        )
        assert log.applied <= log.stored <= log.last.index, (
            f"pointers: applied {log.applied}, stored {log.stored}, last {log.last.index}"
        )
        assert term >= seen.term, "monotonic: the term decreased"
        assert committed >= seen.committed, "monotonic: the commit index decreased"
        assert log.applied >= seen.applied, "monotonic: the applied index decreased"
        assert term > seen.term or not seen.vote or node.vote == seen.vote, (
            f"monotonic: the vote of term {term} changed from {seen.vote} to {node.vote}"
        )
        seen.term, seen.vote, seen.committed, seen.applied = term, node.vote, committed, log.applied
        for envelope in envelopes:
            self._check_message(process, envelope)

    def _appended(self, process: Process, save: Save) -> None:
        node, entries = process.node, save.entries
        assert node is not None
        if not entries:
            return
        before = node.log.term(entries[0].index - 1)
        for entry in entries:
            position = (entry.index, entry.term)
            known = self.entries.get(position)
            if known is None:
                self.entries[position] = (entry, before)
                self._new_entry(entry, before)
            else:
                known_entry, known_before = known
                assert known_entry is entry or known_entry == entry, (
                    f"log matching: different entries at index {entry.index} and term {entry.term}"
                )
                assert before is None or known_before is None or known_before == before, (
                    f"log matching: entry {entry.index} of term {entry.term} follows term "
                    f"{known_before} in one log and term {before} in another"
                )
            before = entry.term
        index, expected = self.memberships[entries[-1].index, entries[-1].term]
        assert node.membership == expected, (
            f"membership: node {process.id} is not using its latest membership, from entry {index}"
        )

    def _new_entry(self, entry: Entry, before: int | None) -> None:
        """Record a new entry.

        If the entry changes the membership, check that the change is safe.
        """
        assert before is not None, "log matching: a new entry has no known predecessor"
        index, membership = self.memberships[entry.index - 1, before]
        if entry.kind is EntryKind.MEMBERSHIP:
            assert index <= len(self.committed), (
                f"membership: changed at {entry.index} before the change at {index} was committed"
            )
            assert entry.term in self.terms_committed, (
                f"membership: changed at {entry.index} before term {entry.term} committed anything"
            )
            after = decode(entry.payload)
            changed = set(membership.voters) ^ set(after.voters)
            assert len(changed) <= 1, f"membership: voters {sorted(changed)} changed in one entry"
            index, membership = entry.index, after
        self.memberships[entry.index, entry.term] = (index, membership)

    def _elected(self, process: Process) -> None:
        node = process.node
        assert node is not None
        other = self.leaders.setdefault(node.term, process.id)
        assert other == process.id, (
            f"election safety: nodes {other} and {process.id} both lead term {node.term}"
        )
        if self.committed:
            newest = self.committed[-1]
            assert node.log.last.index >= newest.index, (
                f"leader completeness: {process.id} leads term {node.term} without committed "
                f"entry {newest.index}"
            )
            self._check_holds(process, newest)
        self._check_leases(process, node.term)

    def _check_leases(self, process: Process, term: int) -> None:
        """Check that no leader of an earlier term still holds a valid lease."""
        for other in self.processes:
            if other.leads and other is not process and other.holds_lease():
                assert other.node is not None
                assert other.node.term > term, (
                    f"lease: {process.id} leads term {term} while {other.id} holds a lease"
                )

    def _check_holds(self, process: Process, entry: Entry) -> None:
        node = process.node
        assert node is not None
        term = node.log.term(entry.index)
        assert term == entry.term or entry.index < node.log.base.index, (
            f"leader completeness: {process.id}, leading term {node.term}, has term {term} at "
            f"committed entry {entry.index} of term {entry.term}"
        )

    def _committed(self, process: Process, first: int, last: int) -> None:
        node = process.node
        assert node is not None
        log, known = node.log, self.committed
        first = max(first, log.base.index + 1)
        while first <= last and first <= len(known):
            assert log.term(first) == known[first - 1].term, (
                f"state machine safety: node {process.id} commits term {log.term(first)} at "
                f"index {first}, where term {known[first - 1].term} was committed"
            )
            first += 1
        if first > last:
            return
        while first <= last:
            entries = log.slice(first, last, max_bytes=1 << 62, max_entries=1 << 62)
            known += entries
            self.terms_committed.update(entry.term for entry in entries)
            assert known[-1].index == len(known), "applied: a committed entry was never seen"
            first = len(known) + 1
        if process.leads:
            assert known[-1].term == node.term, (
                f"commit rule: node {process.id}, leader of term {node.term}, commits entry "
                f"{len(known)} of term {known[-1].term} by counting replicas"
            )
            self._check_leases(process, node.term)
        self._check_quorum(process, known[-1])
        for other in self.processes:
            leader = other.node
            if leader is not None and leader.term > node.term and isinstance(leader.role, Leader):
                self._check_holds(other, known[-1])

    def _check_quorum(self, process: Process, entry: Entry) -> None:
        """Check that a newly committed entry is durable on a majority of the current voters."""
        node = process.node
        assert node is not None
        voters = node.membership.voters
        position = Position(entry.index, entry.term)
        durable = [p.id for p in self.processes if p.id in voters and p.has_durably(position)]
        assert len(durable) >= majority(len(voters)), (
            f"quorum: entry {entry.index} of term {entry.term} is committed by {process.id}, but "
            f"is durable only on {durable} of voters {voters}"
        )

    def _check_message(self, process: Process, envelope: Envelope) -> None:
        """Check that an outgoing message acknowledges only durable entries and durable votes."""
        match envelope.message:
            case AppendAccepted(term, match):
                node = process.node
                assert node is not None
                match_term = node.log.term(match)
                assert match_term is None or process.has_durably(Position(match, match_term)), (
                    f"durable: {process.id} acknowledges {match} in term {term} before syncing"
                )
            case VoteResponse(term, granted=True, pre=False):
                self._voted(process, term, envelope.target)
            case VoteRequest(term, pre=False, forced=forced):
                self._voted(process, term, process.id)
                if not forced:
                    process.check_campaign(term)
            case _:
                pass

    def _voted(self, process: Process, term: int, candidate: NodeId) -> None:
        before = self.votes.setdefault((process.id, term), candidate)
        assert before == candidate, (
            f"one vote per term: {process.id} votes for {before} and {candidate} in term {term}"
        )
        durable = process.disk.state
        assert durable.term > term or (durable.term, durable.vote) == (term, candidate), (
            f"durable: {process.id} votes for {candidate} in term {term} before syncing"
        )

    def leader_timed_out(self, process: Process) -> None:
        """Check that a leader which has stepped down by itself has not heard from a quorum."""
        node = process.node
        assert node is not None
        since = node.now - node.config.election_timeout_ms
        voters = node.membership.voters
        heard = [
            voter
            for voter in voters
            if voter == node.id or process.responded_at.get((voter, node.term), since) > since
        ]
        assert len(heard) < majority(len(voters)), (
            f"stable leader: node {node.id} steps down, but hears from {heard} of voters {voters}"
        )

    def lost(self, entries: Sequence[Entry]) -> None:
        """Check that none of the entries removed from a disk is committed."""
        for entry in entries:
            committed = entry.index <= len(self.committed) and self.committed[entry.index - 1]
            assert committed is not entry, (
                f"durable: committed entry {entry.index} was removed from a disk"
            )

    def applied(self, entry: Entry) -> None:
        """Check that an applied entry equals the committed entry at the same index."""
        known = self.committed[entry.index - 1] if entry.index <= len(self.committed) else None
        assert known is not None, f"applied: entry {entry.index} is not committed"
        assert known is entry or known == entry, (
            f"applied: entry {entry.index} is not the one that was committed"
        )
