"""The members table and the checks before a removal, for the shell and the admin commands."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftsql_proto.responses import MemberDatabase, MemberStatus, StatusResponse
from raftsql_shell.formats import Row
from raftsql_shell.output import CommandError, confirm, pluralize

type Member = MemberStatus

MEMBER_COLUMNS: Final = (
    "node",
    "address",
    "role",
    "match",
    "version",
    "build",
    "last contact ms",
    "round trip ms",
)

SILENT_MS: Final = 1_000
"""The time without a message after which a member is presumed to be down."""


def member_rows(members: Sequence[Member]) -> list[Row]:
    """Return a row of MEMBER_COLUMNS for each member. Unknown values are None."""
    return [
        (
            member["node_id"],
            member["address"],
            "leader" if member["leader"] else "follower" if member["voter"] else "learner",
            member["match_index"],
            member["version"],
            build_in(member["fingerprint"]),
            member["last_contact_ms"],
            member["round_trip_ms"],
        )
        for member in members
    ]


class RosterMember(MemberStatus):
    missing_databases: list[str]
    """The databases in which the member should vote, but doesn't."""


class Roster(NamedTuple):
    """The members of `main`, and how the voters of the other databases differ from them."""

    members: list[RosterMember]
    databases: list[str]
    problems: list[str]

    @classmethod
    def of(cls, view: StatusResponse, statuses: list[StatusResponse]) -> Roster:
        """Combine the status of the leader, or another `view`, with that of every known node."""
        voters = {member["node_id"] for member in view["members"] if member["voter"]}
        missing, problems = {}, []
        for listed in view["databases"]:
            name = listed["name"]
            reports = {
                status["node_id"]: report
                for status in (view, *statuses)
                for report in status["databases"]
                if report["id"] == listed["id"]
            }
            ready = [report for report in reports.values() if report["ready"]]
            newest = max(ready, key=lambda report: report["term"], default=None)
            voting = {*newest["voters"]} if newest else set()
            unready = {node for node, report in reports.items() if not report["ready"]}
            missing[name] = voters - (voting - unready)
            if missing[name]:
                problems.append(f"database {name} has no working voter on {_nodes(missing[name])}")
            if extra := voting - voters:
                problems.append(f"database {name} still needs the vote of {_nodes(extra)}")
        members = [
            RosterMember(**m, missing_databases=[n for n in missing if m["node_id"] in missing[n]])
            for m in view["members"]
        ]
        return cls(members, list(missing), problems)

    @property
    def notes(self) -> list[str]:
        """The lines that follow the table of members."""
        if self.problems or not self.databases:
            return [f"warning: {problem}" for problem in self.problems]
        return [f"all {len(self.databases) + 1} databases have these voters"]


def _nodes(nodes: set[int]) -> str:
    return ", ".join(f"node {node}" for node in sorted(nodes))


def build_in(fingerprint: str | None) -> str | None:
    """Return the build ID at the end of a fingerprint, or None if the fingerprint is unknown."""
    return fingerprint.split()[-1] if fingerprint else None


def is_silent(member: Member) -> bool:
    """Return whether the leader has lost contact with a member. Only the leader knows this."""
    return (member["last_contact_ms"] or 0) > SILENT_MS


def tolerated_failures(voters: int, working: int) -> int:
    """Return how many more voters may fail. The result is negative if the majority is lost."""
    return working - (voters // 2 + 1)


def confirm_removal(status: StatusResponse, node: int) -> None:
    """Ask the user whether to remove a node, with a warning if no fault tolerance would remain.

    `status` is the leader's status, if possible.

    Raises:
        CommandError: The user declined, or the node was never a member.
    """
    if node in status["removed"]:
        return  # Removing the node again changes nothing.
    members = {member["node_id"]: member for member in status["members"]}
    if node not in members:
        raise no_such_node(node, status["members"])
    question = f"Permanently remove node {node} at {members.pop(node)['address']}?"
    if risk := _risk(list(members.values())):
        question = f"warning: without node {node}, the cluster will have {risk}\n{question}"
    if names := [database["name"] for database in status["databases"]]:
        question = f"node {node} will leave the databases main, {', '.join(names)}\n{question}"
    confirm(question)


def tolerance_warning(members: list[Member]) -> str:
    """Return a warning if these members can't tolerate a failure, or else an empty string."""
    risk = _risk(members)
    return risk and f"warning: the cluster now has {risk}"


def _risk(members: list[Member]) -> str:
    """Describe the voters if they can't tolerate a failure. Otherwise return an empty string."""
    voters = [member for member in members if member["voter"]]
    silent = sum(map(is_silent, voters))
    if tolerated_failures(len(voters), len(voters) - silent) > 0:
        return ""
    down = f" ({silent} not responding)" if silent else ""
    return f"{pluralize(len(voters), 'voter')}{down} and no fault tolerance"


def no_such_node(node: int, members: Sequence[Member | MemberDatabase]) -> CommandError:
    node_ids = ", ".join(str(member["node_id"]) for member in members) or "not known yet"
    return CommandError(f"no such node: {node}; the members are {node_ids}")
