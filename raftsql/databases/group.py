"""Joins a database's Raft group, and keeps its members and administrators equal to those of `main`.

The group's leader makes the changes, one at a time. Its host's view of `main` may be outdated, so
that view only tells the leader when to look. The leader then reads `main` through a majority, and
acts only if it still leads in the same term. An old state can therefore never undo a newer one.
"""

import asyncio
import logging
import shutil
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import apsw

from raftsql.cluster.bootstrap import Bootstrap, JoinError
from raftsql.cluster.peers import Peers
from raftsql.databases.control import HostState, StartChild
from raftsql.databases.plan import (
    Balancer,
    Plan,
    host_of,
    identity_for,
    inherited_admins,
    members_by_host,
    unused_node_id,
)
from raftsql.engine.files.backup import remove_internals
from raftsql.engine.files.restore import copy_with_checksums
from raftsql.engine.sqlite.fingerprint import fingerprint
from raftsql.net.dialer import Dialer, Unreachable
from raftsql.raft.membership import AddMember, RemoveMember
from raftsql.raft.messages import NO_NODE, NodeId
from raftsql.raft.ready import ProposalDropped
from raftsql.replica.database import (
    Database,
    Preemption,
    RequestError,
    bootstrap_branch,
)
from raftsql.sql.access import Inherit
from raftsql.sql.commands import CommandKind, encode
from raftsql.storage.datadir import DataDir, Identity
from raftsql.storage.files import Files
from raftsql_proto import databases_pb2, peers_pb2
from raftsql_proto.databases_pb2_grpc import HostsStub

log = logging.getLogger("raftsql.databases")

READ_SECONDS: Final = 2.0

RECHECK_MS: Final = 5_000
"""The interval at which a leader reads `main` although its host reports no difference. The host
may have been removed from `main`, or may be waiting for a repair."""

PREEMPTION: Final = Preemption(2.0, "permissions are being changed")


class Main:
    """A child's access to the database `main`."""

    def __init__(self, start: StartChild, dialer: Dialer) -> None:
        self.state: HostState = start.state
        self._host = start.host
        self._address = start.settings.advertise
        self._request = databases_pb2.ReadPlanRequest(database_id=start.entry.id)
        self._dialer = dialer

    @property
    def other_addresses(self) -> list[str]:
        return [address for node, address in self.state.addresses.items() if node != self._host]

    async def read_plan(self) -> Plan | None:
        """Return a plan with every acknowledged change, or None if `main` is unavailable."""
        for address in (self._address, *self.other_addresses):
            with suppress(Unreachable):
                plan = await self._dialer.call(
                    address, "ReadPlan", self._request, READ_SECONDS, HostsStub
                )
                admins = {admin.name: (admin.since, admin.secret) for admin in plan.administrators}
                return Plan(dict(plan.hosts), admins)
        return None


class GroupBootstrap(Bootstrap):
    """Founds the group if the host says so. Otherwise an empty directory always waits to join."""

    def __init__(self, start: StartChild, main: Main, dialer: Dialer) -> None:
        super().__init__(start.settings, Files(), fingerprint(), dialer)
        self.me = replace(self.me, identity=identity_for(start.host, self.me.identity))
        self._start = start
        self.steps = 0
        """The progress of preparing a clone."""
        self._main = main

    @property
    def join_addresses(self) -> Sequence[str]:
        return self._main.other_addresses

    async def _original_runs_at(self, address: str) -> bool:
        return False  # The host has checked its directory, which contains this one.

    async def data_dir(self) -> DataDir:
        datadir = await super().data_dir()
        is_own = self.me.identity == identity_for(self._start.host, self.me.identity)
        if not is_own or self.me.cluster != int(self._start.entry.id, 16):
            datadir.close()
            raise JoinError(
                f"{datadir.directory} was copied from another node or database; move it away"
            )
        return datadir

    async def _first_start(self) -> DataDir:
        founding = self._start.founding
        if founding is None:
            return await self._join_or_bootstrap()
        identity = Identity(int(self._start.entry.id, 16), self._start.host, self.me.identity)
        if founding.source is None:
            self._write_marker(bootstraps=True)
            return self._create_data_dir(identity.cluster, identity.node)
        await asyncio.to_thread(self._start_from, founding.source, identity)
        return await self.data_dir()

    def _start_from(self, source: Path, identity: Identity) -> None:
        def step() -> bool:
            self.steps += 1
            return False

        try:
            remove_internals(source)
            # The source's deleted rows remain in its free space, which this copy leaves out.
            copy_with_checksums(source, compact := source.with_name("compact.db"), expired=step)
            source.unlink()
            bootstrap_branch(
                self._settings.data_dir, compact, self._files, identity, self.me.address
            )
            shutil.rmtree(source.parent)
        except apsw.Error as error:
            raise JoinError(f"cannot prepare the clone: {error}") from error


class GroupPeers(Peers):
    """Admits one member for each host, always as a learner."""

    main: Main

    async def _add(self, request: peers_pb2.JoinRequest) -> peers_pb2.JoinResponse:
        hello, host = request.hello, host_of(request.hello.identity)
        if hello.node:
            return peers_pb2.JoinResponse(reason=f"node {hello.node} is no longer a member")
        if host not in self.main.state.plan.hosts:
            return peers_pb2.JoinResponse(retry=True, reason=f"node {host} is not a member of main")
        if previous := members_by_host(self._group.committed_membership).get(host):
            try:  # The host has lost the directory of its previous member.
                await self._group.change_membership(RemoveMember(previous))
            except RequestError as error:
                return peers_pb2.JoinResponse(retry=True, reason=str(error))
        node = unused_node_id(host, self._group.membership)
        response = await self._change(AddMember(node, hello.address, hello.identity, promote=False))
        response.retry = not response.accepted
        return response


class Reconciler:
    """Makes the changes that the plan and the balancer ask for. Call `step` regularly."""

    def __init__(self, database: Database, main: Main, lease_ms: int) -> None:
        self._database = database
        self._group = database.group
        self._main = main
        self._lease_ms = lease_ms
        self._balancer = Balancer()
        self._read_at_ms = database.now_ms()
        self._committed = 0
        """The commit index at the previous step. A member that has reached it has caught up."""

    async def step(self) -> None:
        group, state = self._group, self._main.state
        preferred = members_by_host(group.membership).get(state.preferred_host, NO_NODE)
        self._balancer.observe(preferred, group.leader)
        committed, self._committed = self._committed, self._database.log.committed_index
        if not group.is_confirmed_leader:
            return
        status = self._database.status()
        available = {
            member.node_id: member.match_index or 0
            for member in status.members
            if not member.stuck and (member.last_contact_ms or 0) < self._lease_ms
        }
        caught_up = {node for node, match in available.items() if match >= max(committed, 1)}
        should_transfer = self._balancer.should_transfer(
            preferred, is_available=preferred in available and group.membership.is_voter(preferred)
        )
        if should_transfer and preferred in caught_up:
            group.offer_leadership(preferred, give_up=self._is_transferring)
        try:
            if self._should_read(state.plan, caught_up):
                await self._follow_main(caught_up)
        except (RequestError, ProposalDropped) as error:
            log.debug("cannot follow main yet: %s", error)

    def _is_transferring(self) -> bool:
        return self._database.files.is_restoring or self._database.snapshots.is_sending

    def _should_read(self, hint: Plan, caught_up: set[NodeId]) -> bool:
        return (
            self._database.now_ms() - self._read_at_ms > RECHECK_MS
            or not hint.has_admins(inherited_admins(self._database.state.access))
            or any(hint.changes(self._group.membership, caught_up))
        )

    async def _follow_main(self, caught_up: set[NodeId]) -> None:
        # A member that joins during the read may be missing from the plan.
        group, term, membership = self._group, self._group.term, self._group.membership
        plan, self._read_at_ms = await self._main.read_plan(), self._database.now_ms()
        if plan is None:
            return
        admins = inherited_admins(self._database.state.access)
        if group.term == term and not plan.has_admins(admins):
            body = encode(Inherit(plan.admins))
            # Without a timeout, the change keeps its place in the queue behind a long write.
            await self._database.propose(CommandKind.ACCESS, body, 0, preemption=PREEMPTION)
        for change in plan.changes(membership, caught_up):
            if group.term == term:
                with suppress(RequestError):  # For example, too few voters would be responsive.
                    await group.change_membership(change)
