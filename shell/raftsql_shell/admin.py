"""The client for operators: status, members, leadership, snapshots, backups, users.

The shell and the operators' commands use it. A password is proved once, for a token that all nodes
take, so that frequent calls do not cost a tenth of a second each.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from threading import Lock
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message_factory import GetMessageClass

from raftsql_driver.calls import SECONDS_MAX, CallFailed, Status, call
from raftsql_driver.errors import hint
from raftsql_driver.protocol import Login
from raftsql_proto import admin_pb2, users_pb2
from raftsql_shell.output import CommandError

if TYPE_CHECKING:
    from raftsql_driver.conninfo import ConnInfo

CALL_SECONDS: Final = 15.0
LOGIN_SECONDS: Final = 10.0
STATUS_SECONDS: Final = 2.0
VERIFY_SECONDS: Final = 600.0
SNAPSHOT_SECONDS: Final = 600.0
"""A gigabyte that changed since the last snapshot may have to be written."""
_SILENT: Final = (Status.UNAVAILABLE, Status.DEADLINE_EXCEEDED)
_REFUSED: Final = (Status.UNAUTHENTICATED, Status.RESOURCE_EXHAUSTED)
"""Answers to a login that another attempt would not improve."""
_NO_NODE_HINT: Final = "is a node running there?"
_MAYBE_RESTORED: Final = (
    "the file may have been restored, or may be later. Look at the data before you repeat it"
)
NO_LEADER: Final = "no leader is known; is a majority of the nodes running?"


@dataclass(slots=True)
class NodeStatus:
    """A node's answer to a status request."""

    address: str
    state: dict[str, Any] = field(default_factory=dict)
    """The node's report; empty if it did not answer."""
    problem: str = ""
    late: bool = False
    """The node did not answer in time; it may be busy."""
    latency_s: float = 0.0


class Unreachable(CommandError):
    """No node answered, or none knows a leader."""


class AdminClient:
    def __init__(self, address: ConnInfo) -> None:
        self._address = address
        self._known = list(address.nodes)
        self._lock = Lock()
        """Held while a password is proved."""
        self._token = ""
        self._token_until = 0.0

    def statuses(self) -> list[NodeStatus]:
        """Ask all members at the same time, and the nodes of the URL."""
        found: dict[str, NodeStatus] = {}
        asked = self._known
        while asked:
            with ThreadPoolExecutor(len(asked)) as threads:
                found |= zip(asked, threads.map(self.status, asked), strict=True)
            members = [m for each in found.values() for m in each.state.get("members", ())]
            asked = list({m["address"]: None for m in members if m["address"] not in found})
        self._known = list(found)
        # A member may be known by two names: that of the URL and its own.
        return list({s.state.get("node_id") or s.address: s for s in found.values()}.values())

    def status(self, node: str, *, timeout: float = STATUS_SECONDS) -> NodeStatus:
        """Ask one node. If it does not answer, the status says why."""
        status, began = NodeStatus(node), time.perf_counter()
        try:
            answers = self._answers(node, "Status", [_request("Status")], timeout)
            began = time.perf_counter()  # The latency excludes connecting.
            (reply,) = answers
            status.state = json.loads(reply.json)
        except CallFailed as error:
            status.problem = _problem(error, node)
            status.late = error.status is Status.DEADLINE_EXCEEDED
        status.latency_s = time.perf_counter() - began
        return status

    def leader(self) -> dict[str, Any]:
        """Return the leader's state, or else that of a node that knows the leader, or of any."""
        states = [each.state for each in self.statuses() if each.state] or [self.call("Status")]
        leading = [state for state in states if state.get("role") == "leader"]
        knowing = [state for state in states if state.get("leader_address")]
        return max(leading or knowing or states[:1], key=lambda state: state["term"])

    def address_of(self, node: int) -> str:
        """Return the address of a member: that at which it answered, or else the cluster's."""
        answered = [each for each in self.statuses() if each.state]
        members = [member for each in answered for member in each.state["members"]]
        known = {member["node_id"]: str(member["address"]) for member in members}
        known |= {each.state["node_id"]: each.address for each in answered if each.state["members"]}
        if not known:
            self.call("Status")  # It raises the reason.
        if node not in known:
            numbers = ", ".join(map(str, sorted(known)))
            raise CommandError(f"there is no node {node}; the members are {numbers}")
        return known[node]

    def verify(self, seconds: float = VERIFY_SECONDS) -> dict[str, Any]:
        """Compare the rows of all nodes; wait at most `seconds` for the slowest one."""
        timeout_ms = int(seconds * 1000)
        return dict(self.call("Verify", seconds=seconds + 5, timeout_ms=timeout_ms))

    def call(
        self, method: str, at: str = "", /, *, seconds: float = CALL_SECONDS, **fields: Any
    ) -> Any:
        """Call one node, or the first that answers, and return the reply or the JSON in it."""
        request, silent, why = _request(method, **fields), [], ""
        for node in [at] if at else self._known:
            try:
                (reply,) = self._answers(node, method, [request], seconds)
                has_json = "json" in reply.DESCRIPTOR.fields_by_name
                return json.loads(reply.json or "null") if has_json else reply
            except CallFailed as error:
                if error.status not in _SILENT:
                    raise CommandError(_problem(error, node)) from error
                silent.append(node)
                why = f": {hint(error.details, tls=self._address.tls) or _NO_NODE_HINT}"
                if error.status is Status.DEADLINE_EXCEEDED:
                    why = f" within {seconds:g} s: is it overloaded, or cut off?"
        raise Unreachable(f"no answer from {', '.join(silent)}{why}")

    def backup(self, node: str = "") -> Iterator[Any]:
        """Stream a copy of the leader's database, or of a node's in its present state."""
        asked = node or self._leader_address()
        try:
            yield from self._answers(asked, "Backup", [_request("Backup", stale=bool(node))])
        except CallFailed as error:
            if error.status not in _SILENT:
                raise CommandError(_problem(error, asked)) from error
            raise Unreachable(
                f"no backup was taken, since the node at {asked} is gone, or is stopping"
                f" ({error.details}): try again"
            ) from error

    def restore(self, parts: Iterator[bytes]) -> Iterator[Any]:
        is_sent = False

        def requests() -> Iterator[Any]:
            nonlocal is_sent
            digest = hashlib.sha256()
            for part in parts:
                digest.update(part)
                yield _request("Restore", data=part)
            is_sent = True
            yield _request("Restore", digest=digest.digest(), last=True)

        node = self._leader_address()
        try:
            yield from self._answers(node, "Restore", requests())
        except KeyboardInterrupt:
            if is_sent:
                print(f"the leader has the whole file: {_MAYBE_RESTORED}", file=sys.stderr)
            raise
        except CallFailed as error:
            if error.status not in (*_SILENT, Status.CANCELLED):
                raise CommandError(_problem(error, node)) from error
            if not is_sent:
                raise Unreachable(f"the leader at {node} is gone; nothing was restored") from error
            raise CommandError(f"the leader at {node} is gone: {_MAYBE_RESTORED}") from error

    def _leader_address(self) -> str:
        found = self.leader().get("leader_address")
        if not found:
            raise Unreachable(NO_LEADER)
        return str(found)

    def _answers(
        self,
        node: str,
        method: str,
        requests: Iterable[Any],
        seconds: float = SECONDS_MAX,
        token: str | None = None,
    ) -> Iterator[Any]:
        """Call a node, as the user unless there is another token. Raises CallFailed."""
        path = f"{_METHODS[method].containing_service.name}/{method}"
        reply = GetMessageClass(_METHODS[method].output_type)
        packed = (request.SerializeToString() for request in requests)
        token = self._token_from(node) if token is None else token
        answers = call(node, self._address, path, packed, seconds=seconds, token=token)
        return map(reply.FromString, answers)

    def _token_from(self, node: str) -> str:
        """Return the token that proves the user; empty without a user."""
        if not self._address.user:
            return ""
        with self._lock:
            if time.monotonic() >= self._token_until:
                try:
                    reply = self.log_in(node)
                except CallFailed as error:
                    if error.status in _REFUSED:
                        raise
                    return ""  # There are no users yet, or the node is down: the call will tell.
                self._token = reply.token
                self._token_until = time.monotonic() + reply.seconds * 0.9
            return self._token

    def log_in(self, node: str) -> Any:
        """Exchange the proof of a password for a token. Raises CallFailed."""
        login = Login(self._address.user, self._address.password)
        request = _request("Challenge", user=login.user)
        (asked,) = self._answers(node, "Challenge", [request], LOGIN_SECONDS, token="")
        proof = login.prove(asked.salt, asked.cost, asked.block, asked.nonce)
        nonces = {"nonce": asked.nonce, "client_nonce": login.nonce}
        request = _request("Login", user=login.user, proof=proof, **nonces)
        (reply,) = self._answers(node, "Login", [request], LOGIN_SECONDS, token="")
        login.check(reply.signature)
        return reply


_METHODS: Final = {
    method.name: method
    for file in (admin_pb2, users_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}


def _request(method: str, **fields: Any) -> Any:
    return GetMessageClass(_METHODS[method].input_type)(**fields)


def _problem(error: CallFailed, node: str) -> str:
    return f"no answer from {node}" if error.status in _SILENT else str(error)


# Wording that the shell and the operators' commands share.


def member_role(member: dict[str, Any]) -> str:
    return "leader" if member["leader"] else "voter" if member["voter"] else "learner"


def describe_holder(held: dict[str, Any]) -> str:
    """Describe the transaction that has the writer, as far as this user may know it."""
    text = f"transaction {held['transaction']} for {held['held_seconds']} s"
    if held.get("client"):
        text += f", of {'user ' + held['user'] + ', ' if held['user'] else ''}{held['client']}"
    if held["others_waiting"]:
        text += f"; {held['others_waiting']} wait, {held['others_waited_seconds']} s by now"
    return text + (f"; last statement: {held['statement']}" if held.get("statement") else "")


def differences(report: dict[str, Any]) -> Iterator[str]:
    """Yield a line for each table in which nodes differ, from the result of `verify`."""
    for each in report["differences"]:
        what = "the schema" if each["table"] is None else f"table {each['table']}"
        yield f"{what} differs on {', '.join(f'node {node}' for node in each['nodes'])}"
