"""The handshake between nodes.

Every stream and call begins with the caller's `PeerHello`, which the receiver validates before it
reads anything else. The receiver rejects a node that has a different cluster ID, recovery or
protocol version, a node that is too old for the cluster version, and a node that has lost its data
directory. A node that doesn't belong to a cluster yet uses `introduce` and `join` to find one.

A recovered node may be a copy, so it can't give the old members its address. They learn of their
removal only if they find it at an address that they already have, where it has replaced a member.
"""

import logging
import secrets
import time
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any

from raftsql.net.dialer import Dialer, Unreachable, UntrustedPeer
from raftsql.raft.membership import Membership
from raftsql.raft.messages import NodeId
from raftsql.sql.commands import MAX_CLUSTER_VERSION
from raftsql_proto import peers_pb2 as wire

log = logging.getLogger("raftsql.cluster")


PROTOCOL = 1
"""The version of the peer protocol. Nodes with different versions reject each other."""

INTRODUCE_SECONDS = 2.0
"""Timeout for an Introduce call."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeInfo:
    """A node's identity. `cluster` and `node` are 0 until the node belongs to a cluster."""

    cluster: int
    node: NodeId
    identity: str
    """The unique ID of the node's data directory."""
    recovery: int = 0
    """The ID of the cluster's last `raftsql recover`."""
    process_token: str = field(default_factory=secrets.token_hex, repr=False, compare=False)
    """A random value that tells this process from one that runs on a copy of the directory."""
    fingerprint: str
    """The versions and options that can affect the results of SQL."""
    address: str
    version: str = ""
    """The raftsql release, for error messages."""
    max_cluster_version: int = MAX_CLUSTER_VERSION
    max_lease_ms: int = 0
    """The maximum lease duration, in milliseconds, that a leader may rely on after receiving a
    response from this node."""
    dialer: Dialer = field(repr=False, compare=False)
    """Opens connections to the other nodes."""

    def hello(self, target: NodeId) -> wire.PeerHello:
        """Return the handshake message for a peer. `target` is the peer's node ID, or 0 if
        unknown."""
        return wire.PeerHello(
            protocol=PROTOCOL,
            cluster=self.cluster,
            node=self.node,
            identity=self.identity,
            recovery=self.recovery,
            fingerprint=self.fingerprint,
            address=self.address,
            target=target,
            version=self.version,
            clock_ms=time.time_ns() // 1_000_000,
            max_lease_ms=self.max_lease_ms,
            max_cluster_version=self.max_cluster_version,
        )


class HandshakeRejected(Exception):
    """A peer failed the handshake. `removed` is true if the peer was removed from the cluster."""

    def __init__(self, reason: str, *, removed: bool = False) -> None:
        super().__init__(reason)
        self.removed = removed


def wrong_directory_message(node: NodeId) -> str:
    """Return the error message for a node that reuses a member's ID with another data directory."""
    return (
        f"node {node} joined the cluster with a different data directory; restart it with its"
        " original directory. If that directory is lost, remove the node and join again with an"
        " empty data directory and a new node ID"
    )


def removed_message(node: NodeId) -> str:
    return (
        f"node {node} was removed from the cluster, and its ID cannot be reused; join again with an"
        " empty data directory and a new node ID"
    )


def separated_message(me: NodeInfo, hello: wire.PeerHello) -> str:
    return (
        f"`raftsql recover` has separated the nodes at {hello.address} and {me.address}. If it ran"
        " on a copy, stop the copy, and restart any node that reports being removed. Otherwise,"
        " move aside the data directory of the node that was not recovered, and let that node join"
        " the recovered one"
    )


def check_member(
    me: NodeInfo, hello: wire.PeerHello, membership: Membership, cluster_version: int
) -> None:
    """Raise HandshakeRejected unless the caller is a peer of this node.

    An unknown node ID is accepted, because a new or lagging node needs messages from members that
    are not in its copy of the membership yet.
    """
    _check_protocol(me, hello)
    if me.cluster == 0:
        raise HandshakeRejected(f"the node at {me.address} has not joined a cluster yet")
    if hello.cluster != me.cluster:
        raise HandshakeRejected(
            f"node {hello.node} belongs to cluster {hello.cluster:x}, but node {me.node} belongs to"
            f" cluster {me.cluster:x}; one of them was started with the wrong address or data "
            "directory"
        )
    if hello.target != me.node:
        raise HandshakeRejected(
            f"expected node {hello.target} at this address, but found node {me.node};"
            " check the member's address"
        )
    if hello.recovery != me.recovery:
        is_removed = hello.node in membership.removed
        raise HandshakeRejected(separated_message(me, hello), removed=is_removed)
    if hello.node in membership.removed:
        raise HandshakeRejected(removed_message(hello.node), removed=True)
    member = membership.members.get(hello.node)
    if member is not None and member.identity != hello.identity:
        raise HandshakeRejected(wrong_directory_message(hello.node))
    _check_cluster_version(hello, cluster_version)


def check_joiner(me: NodeInfo, hello: wire.PeerHello, cluster_version: int) -> None:
    """Raise HandshakeRejected unless the caller could become a peer of this node."""
    _check_protocol(me, hello)
    _check_cluster_version(hello, cluster_version)


def _check_protocol(me: NodeInfo, hello: wire.PeerHello) -> None:
    if hello.protocol != PROTOCOL:
        raise HandshakeRejected(
            f"node {hello.node} uses protocol {hello.protocol}, but node {me.node} uses protocol"
            f" {PROTOCOL}; run compatible raftsql releases on both nodes"
        )


def _check_cluster_version(hello: wire.PeerHello, cluster_version: int) -> None:
    if hello.max_cluster_version < cluster_version:
        raise HandshakeRejected(
            f"the node at {hello.address} runs raftsql {hello.version}, which supports cluster"
            f" versions up to {hello.max_cluster_version}, but the cluster version is"
            f" {cluster_version}; install the release that the other nodes run"
        )


async def introduce(address: str, me: NodeInfo) -> wire.Introduction | None:
    """Return the identity of the node at an address, or None if it doesn't respond. Raises
    UntrustedPeer."""
    return await _call(me, address, "Introduce", me.hello(0), INTRODUCE_SECONDS)


async def join(
    address: str, me: NodeInfo, *, seconds: float, learner: bool = False, priority: int = 0
) -> wire.JoinResponse | None:
    """Ask to join the cluster of the node at an address. Return None if the node doesn't respond.
    Raises UntrustedPeer."""
    request = wire.JoinRequest(hello=me.hello(0), learner=learner, priority=priority)
    return await _call(me, address, "Join", request, seconds)


async def unless_rejected[T](call: Awaitable[T | None]) -> T | None:
    """Return a node's response, or None if the node is unreachable or untrusted."""
    try:
        return await call
    except UntrustedPeer as error:
        log.warning("%s", error)
        return None


async def _call(
    me: NodeInfo, address: str, method: str, request: Any, seconds: float
) -> Any | None:
    try:
        return await me.dialer.call(address, method, request, seconds)
    except UntrustedPeer:
        raise
    except Unreachable:
        return None
