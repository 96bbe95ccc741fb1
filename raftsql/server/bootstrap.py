"""How a node with an empty data directory founds a cluster or joins one.

Of several nodes that start together, the one with the lowest number founds the cluster once it has
seen all of them, and the others join. Notes in the data directory make every step safe against a
crash. A node that founded a cluster by mistake notices when members of another one still call it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import msgspec
from msgspec.structs import asdict

import raftsql
from raftsql.net.dialer import PLAIN, Dialer, SecretRefused
from raftsql.net.handshake import NodeInfo, introduce, join
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import NodeId
from raftsql.server.settings import ServeSettings
from raftsql.storage.datadir import DataDir, Identity, check_free, is_data_dir
from raftsql.storage.errors import DataDirError
from raftsql.storage.files import Files, NoteDamaged, read_note, write_note
from raftsql_proto import peers_pb2 as wire

log = logging.getLogger("raftsql.server")

ASK_SECONDS = 0.1
"""The pause between two attempts to find a cluster."""

JOIN_SECONDS = 15.0

NUMBERLESS = 1 << 62
"""The place of nodes without a number in the order of founders."""


class CannotJoin(Exception):
    """The cluster refuses this node. The message says what to do."""


class Bootstrap:
    """Finds the node's place in a cluster, while other nodes can ask for its identity."""

    def __init__(
        self,
        settings: ServeSettings,
        files: Files,
        fingerprint: str,
        dialer: Dialer = PLAIN,
    ) -> None:
        self._settings = settings
        self._files = files
        self.waits_for = "starting"
        self.founding: Membership | None = None
        """The first membership, if the node founds a cluster."""
        noted = unfinished_bootstrap(settings.data_dir, files)
        self.me = NodeInfo(
            cluster=0,
            node=settings.node_id or 0,
            identity=noted.identity if noted is not None else secrets.token_hex(16),
            fingerprint=fingerprint,
            address=settings.advertise,
            version=raftsql.__version__,
            dialer=dialer,
        )

    @property
    def expects(self) -> int:
        """The number of nodes that it waits for to form a cluster; 0 if it has its place."""
        if is_data_dir(self._settings.data_dir, self._files):
            return 0
        return self._settings.bootstrap_expect or 0

    def _say(self, text: str) -> None:
        """Log the reason for a wait, once."""
        if self.waits_for != text:
            self.waits_for = text
            log.info("this node %s", text)

    async def place(self) -> DataDir:
        """Return a data directory that belongs to a cluster."""
        settings = self._settings
        if is_data_dir(settings.data_dir, self._files):
            datadir = DataDir.open(settings.data_dir, self._files, node=settings.node_id)
            self.me = replace(
                self.me,
                cluster=datadir.identity.cluster,
                node=datadir.identity.node,
                identity=datadir.identity.unique,
            )
            await self._check_is_no_copy(datadir)
            noted = unfinished_bootstrap(settings.data_dir, self._files)
            if noted is not None and noted.founds:
                self._set_founding()
            return datadir
        self._make_folder()
        check_free(settings.data_dir, self._files)
        others = [address for address in settings.join if address != settings.advertise]
        if not others and self.expects <= 1:
            return self._found()
        return await self._meet(others)

    async def _check_is_no_copy(self, datadir: DataDir) -> None:
        """Refuse a directory whose node runs at its last address. Two nodes with one identity would
        take each other's place, and a recovered copy would make the others follow it."""
        before = datadir.noted_address()
        if before == self.me.address:
            return
        found = None
        if before:
            with suppress(SecretRefused):
                found = await introduce(before, self.me)
        # This node itself may answer there, with the address that it is given now.
        if found is not None and (found.identity, found.address) == (self.me.identity, before):
            datadir.close()
            raise CannotJoin(
                f"{datadir.folder} is a copy: its node runs at {before}. Stop that one first, or"
                " let this one join with an empty directory. To look at old data, use"
                " `raftsql branch`, or restore a backup into a cluster of its own"
            )
        datadir.note_address(self.me.address)

    def _make_folder(self) -> None:
        folder = self._settings.data_dir
        try:
            self._files.make_folder(folder)
        except OSError as error:
            raise DataDirError(
                f"the data directory {folder} can't be made: {error.strerror}."
                " Name another with --data-dir, or let this user write there"
            ) from error

    def _found(self) -> DataDir:
        self._begin(founds=True)
        datadir = self._settle(secrets.randbits(63) | 1, self._settings.node_id or 1)
        self._set_founding()
        return datadir

    def _set_founding(self) -> None:
        settings = self._settings
        founder = Member(settings.advertise, self.me.identity, priority=settings.priority)
        self.founding = Membership({self.me.node: founder})

    def _begin(self, *, founds: bool) -> None:
        begin_bootstrap(
            self._settings.data_dir, self._files, UnfinishedBootstrap(self.me.identity, founds)
        )

    def _settle(self, cluster: int, node: NodeId) -> DataDir:
        self.me = replace(self.me, cluster=cluster, node=node)
        identity = Identity(cluster, node, self.me.identity)
        datadir = DataDir.create(self._settings.data_dir, self._files, identity)
        datadir.note_address(self.me.address)
        return datadir

    async def _meet(self, others: list[str]) -> DataDir:
        """Ask the others until one of them is in a cluster and accepts this node, or this node may
        found one."""
        self._say(f"waits for an answer from {', '.join(others)}")
        while True:
            try:
                met = await asyncio.gather(*(introduce(address, self.me) for address in others))
            except SecretRefused as refusal:
                raise CannotJoin(str(refusal)) from refusal
            found = [one for one in met if one is not None]
            for one in found:
                if one.cluster:
                    node = await self._ask(one)
                    if node:
                        return self._settle(one.cluster, node)
            if self.expects and self._may_found(found):
                return self._found()
            await asyncio.sleep(ASK_SECONDS)

    def _may_found(self, met: list[wire.Introduction]) -> bool:
        """Whether this node may found the cluster: all named nodes answer, enough of them wait, and
        this one is the first.

        All named nodes are needed even if fewer are expected: of five nodes, three could found a
        cluster without knowledge of the one that three others have founded.
        """
        if any(one.cluster for one in met):
            return False  # The cluster exists, and will soon have a place for this node.
        settings, me, answers = self._settings, self.me, len(met)
        # A host may have several names: a node with this identity is this node itself.
        met = [one for one in met if one.identity != me.identity]
        is_named = settings.advertise in settings.join or len(met) < answers
        waiting = [one for one in met if one.expects == self.expects]
        here = len({one.identity for one in waiting}) + 1
        if here < self.expects:
            self._say(f"waits for {self.expects} nodes to form a cluster; {here} are here")
            return False
        named = len({*settings.join}) + (not is_named)
        if not is_named and named > self.expects:
            return False  # The others don't search for this node.
        if len({one.identity for one in met}) + 1 < named:
            self._say(f"waits for all {named} nodes that --join names, to form one cluster")
            return False
        numbers = [one.node for one in waiting if one.node]
        if me.node and me.node in numbers:
            raise CannotJoin(f"two nodes are started with --node-id {me.node}")
        mine = (me.node or NUMBERLESS, me.identity)
        return all(mine < (one.node or NUMBERLESS, one.identity) for one in waiting)

    async def _ask(self, member: wire.Introduction) -> NodeId:
        """Ask the leader for a place; return 0 if there is none yet."""
        self._begin(founds=False)
        answer = await join(
            member.leader or member.address, self.me, seconds=JOIN_SECONDS,
            learner=self._settings.learner, priority=self._settings.priority,
        )  # fmt: skip
        if answer is None or (answer.leader and not answer.accepted):
            return 0
        if not answer.accepted:
            if answer.retry:
                self._say(f"is asked to wait: {answer.reason}")
                return 0
            raise CannotJoin(answer.reason)
        return answer.node


class UnfinishedBootstrap(msgspec.Struct, frozen=True):
    """The identity of a node that has no data directory yet."""

    identity: str
    founds: bool
    """Whether it founds a cluster; otherwise it joins one."""


def unfinished_bootstrap(folder: Path, files: Files) -> UnfinishedBootstrap | None:
    """Return the note of an unfinished start, if there is one."""
    if not files.exists(_path(folder)):
        return None
    try:
        found = read_note(files, _path(folder))
    except NoteDamaged as error:
        raise DataDirError(f"{error}. Empty {folder}, and start again") from error
    return UnfinishedBootstrap(found["identity"], found["founds"])


def begin_bootstrap(folder: Path, files: Files, beginning: UnfinishedBootstrap) -> None:
    """Write the note durably, unless it is there already."""
    if unfinished_bootstrap(folder, files) != beginning:
        write_note(files, _path(folder), asdict(beginning))


def end_bootstrap(folder: Path, files: Files) -> None:
    if files.exists(_path(folder)):
        files.unlink(_path(folder))


def _path(folder: Path) -> Path:
    return folder / "beginning"
