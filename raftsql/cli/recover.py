"""`raftsql recover`: rebuild a cluster from one survivor after losing a majority of the voters.

The command works offline on one data directory. It appends a membership in which the survivor is
the only voter, so that the survivor can elect itself. This is unsafe in two ways. Writes that were
stored only on the lost nodes disappear, and two nodes that are recovered separately become two
clusters. The command therefore explains what may be lost, and changes nothing without --yes.

The other databases are recovered before `main`, so an interrupted command can be repeated.
"""

import argparse
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from raftsql.databases.catalog import ABANDONED_SUFFIX, Catalog, decode_catalog
from raftsql.engine.errors import StateMachineStopped
from raftsql.raft.membership import Member, Membership
from raftsql.replica.database import StoppedDatabase
from raftsql.server.settings import address, parse_path
from raftsql.storage.datadir import database_directories, is_data_dir
from raftsql.storage.errors import StorageError
from raftsql.storage.files import Files
from raftsql_common.routing import DIRECTORY
from raftsql_shell.output import CommandError

RESCUE: Final = "docs/guides/databases.md#rescue-a-database"


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Print the recovery plan, carry it out if --yes is given, and return the exit code."""
    parser.add_argument(
        "--data-dir", type=parse_path, required=True, metavar="DIR",
        help="Data directory of the surviving node, which must be stopped",
    )  # fmt: skip
    parser.add_argument(
        "--members", required=True, metavar="N=HOST:PORT,...",
        help="New membership: the ID and address of the surviving node",
    )  # fmt: skip
    parser.add_argument(
        "--yes", action="store_true", help="Apply the change (default: only print the plan)"
    )
    options = parser.parse_args(arguments)
    try:
        wanted = _parse_members(options.members)
        with ExitStack() as stack:
            database, *others = (
                stack.enter_context(StoppedDatabase.open(directory))
                for directory in (options.data_dir, *_other_directories(options.data_dir))
            )
            return _recover(database, others, wanted, confirmed=options.yes)
    except (CommandError, StorageError, StateMachineStopped, OSError) as error:
        print(f"raftsql recover: {error}", file=sys.stderr)
        return 1


def _other_directories(data_dir: Path) -> list[Path]:
    """Return the directories that are named by an ID, without those that were moved aside."""
    return [path for path in database_directories(data_dir) if is_data_dir(path, Files())]


def _parse_members(text: str) -> dict[int, str]:
    wanted: dict[int, str] = {}
    for part in text.split(","):
        number, equals, location = part.strip().partition("=")
        try:
            if not equals or int(number) <= 0:
                raise ValueError
            wanted[int(number)] = address(location)
        except ValueError:
            raise CommandError(
                f"invalid --members entry: {part.strip()!r}; expected N=HOST:PORT"
            ) from None
    return wanted


def _recover(
    database: StoppedDatabase,
    others: list[StoppedDatabase],
    wanted: dict[int, str],
    *,
    confirmed: bool,
) -> int:
    me, last, current = database.node_id, database.last, database.newest_membership()
    if me not in wanted:
        raise CommandError(f"this data directory belongs to node {me}; include it in --members")
    unknown = [node for node in wanted if node not in current.members]
    if unknown:
        raise CommandError(
            f"node {unknown[0]} is not a member of this cluster; recover with a surviving member, "
            "and add new nodes afterward"
        )
    dropped = [node for node in current.voters if node not in wanted]
    unapplied = last.index - database.applied_index
    print(f"node {me}: the log ends at entry {last.index} of term {last.term}")
    print(f"  current members  {_format_members(current)}")
    print(f"  new members      {', '.join(f'{n}={a}' for n, a in sorted(wanted.items()))}")
    print(f"  removed voters   {', '.join(map(str, dropped)) or 'none'}")
    print(f"  kept entries that may be uncommitted: at most {unapplied}")
    for index, missing in database.unapplied_restores():
        print(f"  entry {index} restores the whole database from a file")
        if missing is not None:
            print(f"  the restore file is missing; the node cannot continue without {missing}")
    joined = [other for other in others if other.node_id in other.newest_membership().members]
    left_out = _describe_others(decode_catalog(database.metadata), joined)
    for each in (database, *joined):
        if each.outdated_reason:
            name = "main" if each is database else each.cluster_id
            print(f"  database {name} has stopped with this error: {each.outdated_reason}")
    print("  Acknowledged writes that are not in this log will be lost. If several nodes survived,")
    print("  recover the one whose log ends in the highest term, and then at the highest entry.")
    print("  Move the data directories of the other survivors aside.")
    if 2 * sum(node in wanted for node in current.voters) > len(current.voters):
        raise CommandError(
            "these members are already a majority, so recovery is not needed; start them, and "
            "remove the others with `raftsql remove`"
        )
    if len(wanted) > 1:
        raise CommandError(
            "only one node can be recovered, because the logs of two nodes may disagree; list only "
            "this node in --members, and let the others join with empty data directories"
        )
    if not confirmed:
        print("nothing was changed; run the command again with --yes to apply this plan")
        return 0
    for each in (*others, database):
        each.leave_peers()
    for other in joined:
        other.force_membership(_reduced(other.newest_membership(), {other.node_id: wanted[me]}))
    database.force_membership(_reduced(current, wanted))
    print(f"recovered. Start node {me} as usual; it is the only voter until other nodes join")
    if left_out:
        print(f"these databases were NOT recovered, as explained above: {', '.join(left_out)}")
    return 0


def _describe_others(catalog: Catalog, others: list[StoppedDatabase]) -> list[str]:
    """Describe the databases other than `main`, and return those that the node may not serve."""
    entries, left_out = dict(catalog.entries), []
    for other in others:
        key, last = other.cluster_id, other.last
        if key in catalog.dropped:
            continue
        entry = entries.pop(key, None)
        name = entry.name if entry else key
        print(f"  database {name}: the log ends at entry {last.index} of term {last.term}")
        if entry is None or not entry.is_ready:
            left_out.append(name)
            print("    This node has not applied the end of that database's creation. If")
            print("    `raftsql database list` lacks the database after the start, its data is in")
            print(f"    {DIRECTORY}/{key} or {DIRECTORY}/{key}{ABANDONED_SUFFIX}. See {RESCUE}.")
    for name in (entry.name for entry in entries.values() if entry.is_ready):
        left_out.append(name)
        print(f"  database {name}: this node has no copy; drop it, create it and restore a backup")
    if catalog.entries:
        print("  Each database has its own log. If another survivor has a newer log of a database,")
        print("  back up that database from that node first, and restore it after the recovery.")
    return left_out


def _reduced(current: Membership, wanted: dict[int, str]) -> Membership:
    """Return `current` with only the `wanted` members, at their new addresses."""
    members = {
        node: Member(location, current.members[node].identity) for node, location in wanted.items()
    }
    removed = tuple({*current.removed, *(node for node in current.members if node not in wanted)})
    return Membership(members, removed)


def _format_members(membership: Membership) -> str:
    return ", ".join(
        f"{node}={member.address}{'' if member.voter else ' (learner)'}"
        for node, member in sorted(membership.members.items())
    )
