"""`raftsql repair`: shows where nodes are stuck, and lets an operator choose whose data to keep."""

import argparse
import json
import sys
import time
from typing import Final

from raftsql.cli import JSON, URL, YES, Flags, add_arguments
from raftsql.cli.cluster import positive_number, report_errors
from raftsql.cli.health import REPAIR_RUNBOOK
from raftsql.cluster.keep_advice import KEEP_OBSTACLES, keep_advice
from raftsql_common.routing import MAIN
from raftsql_proto.responses import InspectResponse, MemberDatabase
from raftsql_shell.admin import AdminClient
from raftsql_shell.credentials import parse_and_prompt
from raftsql_shell.formats import DisplayOptions, formatted
from raftsql_shell.members import build_in, no_such_node
from raftsql_shell.output import CommandError, confirm

POLL_SECONDS: Final = 0.2

PROGRESS_SECONDS: Final = 10.0
"""Interval between reports while the nodes are replaying the log or copying the database."""

COLUMNS: Final = ("node", "address", "state", "applied", "build")

FLAGS: Final[Flags] = {
    **URL,
    **JSON,
    "--keep": {
        "type": positive_number,
        "metavar": "NODE",
        "help": "Keep this node's data, and copy it to all others",
    },
    **YES,
}


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Run the command, and return 0 if no node that responds needs a repair afterward."""
    add_arguments(parser, FLAGS)
    options = parser.parse_args(arguments)
    if options.keep is None and options.yes:
        parser.error("--yes needs --keep NODE")
    return report_errors(name, lambda: _repair(options))


def _repair(options: argparse.Namespace) -> int:
    admin = AdminClient(parse_and_prompt(options.url))
    if options.keep is None:
        report = admin.inspect()
        advice = _advice(report)
    else:
        if not options.yes:
            _confirm(admin.inspect(), options.keep, admin.database)
        index = admin.repair(options.keep)
        report = _wait_for_repair(admin, options.keep, index)
        advice = _summary(report, options.keep)
    others = {name: _inspect(admin.for_database(name)) for name in admin.other_databases()}
    if options.json:
        databases = {n: {"problem": r} if isinstance(r, str) else r for n, r in others.items()}
        print(json.dumps({**report, "databases": databases} if others else report, indent=2))
    else:
        if others:
            print(f"database {MAIN}:")
        print(f"{_describe(report)}\n{advice}")
        for name, other in others.items():
            print(_describe_other(name, other))
    is_faulty = any(isinstance(each, str) or _faulty(each) for each in (report, *others.values()))
    return 1 if is_faulty else 0


def _inspect(admin: AdminClient) -> InspectResponse | str:
    """Return the state of a database's members, or the reason why it is unknown."""
    try:
        return admin.inspect()
    except CommandError as error:
        return str(error)


def _describe_other(name: str, report: InspectResponse | str) -> str:
    """Describe a database other than the one in the URL."""
    if isinstance(report, str):
        return f"\ndatabase {name}: could not be checked: {report}"
    if not _faulty(report):
        return f"\ndatabase {name}: {_advice(report)}"
    advice = f"put /{name} in --url: {_advice(report)}"
    return f"\ndatabase {name}:\n{_describe(report)}\n{advice}"


def _wait_for_repair(admin: AdminClient, keep: int, index: int) -> InspectResponse:
    """Wait until every node that responds has the data that entry `index` has chosen."""
    report_at = time.monotonic() + PROGRESS_SECONDS
    while True:
        report = admin.inspect()
        responsive = [node for node in report["nodes"] if node["state"] != "unreachable"]
        kept = {node["kept_index"] or 0 for node in responsive}
        if kept == {index}:
            return report
        if max(kept) > index:
            raise CommandError(
                f"a later choice has replaced this one, in entry {max(kept)}; run `raftsql repair`"
                " to see the state of the nodes"
            )
        # Until a node has applied the entry, the repair depends on the chosen node.
        has_begun = index in kept or _chosen_node(report, keep)["state"] != "stuck"
        if time.monotonic() > report_at:
            if not (has_begun or report["leader"]):  # Stuck nodes don't campaign on their own.
                raise CommandError(
                    f"the leader failed before node {keep} acted on the choice; run the command"
                    " again"
                )
            report_at += PROGRESS_SECONDS
            print(f"{_describe(report)}\nwaiting for entry {index}", file=sys.stderr)
        time.sleep(POLL_SECONDS)


def _faulty(report: InspectResponse) -> list[MemberDatabase]:
    return [node for node in report["nodes"] if node["state"] in ("stuck", "damaged")]


def _describe(report: InspectResponse) -> str:
    rows = [
        (
            node["node_id"],
            node["address"],
            node["state"] + (" (leader)" if node["node_id"] == report["leader"] else ""),
            node["applied_index"],
            build_in(node["fingerprint"]),
        )
        for node in report["nodes"]
    ]
    table = formatted(COLUMNS, iter([rows]), DisplayOptions(mode="column", null=""))
    lines = "".join(table).splitlines()
    faulty = _faulty(report)
    entries = {(n["applied_index"] or 0) + 1: n["statement"] for n in faulty if n["statement"]}
    lines += [f"entry {index}: {_printable(sql)}" for index, sql in sorted(entries.items())]
    lines += [f"node {node['node_id']}: {_printable(node['reason'] or '')}" for node in faulty]
    lines += [f"node {n['node_id']}: an unconfirmed copy" for n in report["nodes"] if n["is_copy"]]
    return "\n".join(lines)


def _printable(text: str) -> str:
    """Return a client's text as one line, without characters that could control the terminal."""
    return "".join(char if char.isprintable() else "?" for char in " ".join(text.split()))


def _advice(report: InspectResponse) -> str:
    if not _faulty(report):
        return "no node that responded needs a repair"
    states = {node["node_id"]: node["state"] for node in report["nodes"]}
    return f"{keep_advice(states)}; see {REPAIR_RUNBOOK}"


def _chosen_node(report: InspectResponse, keep: int) -> MemberDatabase:
    """Return the state of node `keep`. Raise CommandError if no node could copy its data."""
    node = next((n for n in report["nodes"] if n["node_id"] == keep), None)
    if node is None:
        raise no_such_node(keep, report["nodes"])
    if problem := KEEP_OBSTACLES.get(node["state"]):
        states = {each["node_id"]: each["state"] for each in report["nodes"]}
        raise CommandError(f"node {keep} {problem}; {keep_advice(states)}")
    return node


def _confirm(report: InspectResponse, keep: int, database: str) -> None:
    """Print the plan. Raise CommandError unless the user accepts it on a terminal."""
    node = _chosen_node(report, keep)
    lines = [_describe(report)]
    if not _faulty(report):
        lines.append("warning: no node that responded needs a repair")
    lines.append(f"Every other node will copy the database of node {keep}, and keep its old file.")
    if node["state"] == "stuck":
        lines += [
            f"Node {keep} will first run the writes after entry {node['applied_index']} on its own"
            " data.",
            "Their effects can differ from what clients saw, and a write that fails is discarded.",
        ]
    print(*lines, sep="\n", file=sys.stderr)
    if not sys.stdin.isatty():
        raise CommandError("--keep replaces the other nodes' databases; pass --yes to confirm")
    scope = "" if database == MAIN else f" in database {database}"
    confirm(f"Keep the data of node {keep}{scope}?")


def _summary(report: InspectResponse, keep: int) -> str:
    lines = [f"the cluster continues with the data of node {keep}"]
    for node in report["nodes"]:
        if node["discarded"]:
            entries = ", ".join(map(str, node["discarded"]))
            lines.append(f"these entries failed on that data, and were discarded: {entries}")
        if node["state"] == "unreachable":
            lines.append(f"node {node['node_id']} is unreachable, and is repaired when it returns")
    return "\n".join(lines)
