"""`raftsql recover`: rebuild a cluster from one survivor after losing a majority of the voters.

The command works offline on one data directory. It appends a membership in which the survivor is
the only voter, so that the survivor can elect itself. This is unsafe in two ways. Writes that were
stored only on the lost nodes disappear, and two nodes that are recovered separately become two
clusters. The command therefore explains what may be lost, and changes nothing without --yes.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from secrets import randbelow, randbits
from typing import Final

from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.statements.headers import header_of, kind_of
from raftsql.raft.membership import Member, Membership, decode
from raftsql.raft.messages import Entry, EntryKind, HardState
from raftsql.replica.files.install import missing, restore_file_of
from raftsql.replica.files.stores import Stores, open_stores
from raftsql.server.settings import address
from raftsql.sql.commands import CommandKind, encode, encode_command
from raftsql.storage.datadir import DataDir
from raftsql.storage.errors import StorageError
from raftsql.storage.files import Files
from raftsql_shell.output import CommandError

TERMS_AHEAD: Final = 1_000_000
"""Minimum number of terms that recovery skips.

If the lost members return, they elect a leader in the next term. Skipping terms ensures that the
entries of that leader are never mistaken for entries of the recovered log.

Recovery also skips a random number of further terms, up to the same amount. If two survivors are
recovered separately, an archive can then tell their logs apart.
"""


def run(name: str, parser: argparse.ArgumentParser, arguments: list[str]) -> int:
    """Print the recovery plan, carry it out if --yes is given, and return the exit code."""
    parser.add_argument(
        "--data-dir", type=Path, required=True, metavar="DIR",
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
        with closing(DataDir.open(options.data_dir, Files())) as datadir:
            stores = open_stores(datadir, Files())
            try:
                return _recover(stores, wanted, confirmed=options.yes)
            finally:
                stores.readers.close()
                stores.machine.close()
                stores.journal.close()
    except (CommandError, StorageError, StateMachineStopped, OSError) as error:
        print(f"raftsql recover: {error}", file=sys.stderr)
        return 1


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


def _unapplied(stores: Stores) -> Iterator[Entry]:
    """Yield the log entries that have not been applied to the database."""
    index = stores.machine.applied.index + 1
    while index <= stores.journal.last.index:
        for entry in stores.journal.read(index, stores.journal.last.index, 4 << 20):
            index = entry.index + 1
            yield entry


def newest_membership(stores: Stores) -> Membership:
    """Return the last membership in this node's log, committed or not."""
    membership = stores.machine.membership
    newest = decode(membership) if membership else Membership()
    for entry in _unapplied(stores):
        if entry.kind is EntryKind.MEMBERSHIP:
            newest = decode(entry.payload)
    return newest


def _restore_warnings(stores: Stores) -> Iterator[str]:
    """Yield a warning for each unapplied RESTORE entry and for each missing restore file."""
    for entry in _unapplied(stores):
        if entry.kind is not EntryKind.COMMAND or kind_of(entry.payload) is not CommandKind.RESTORE:
            continue
        wanted = restore_file_of(entry)
        if wanted is None:
            continue
        yield f"  entry {entry.index} restores the whole database from a file"
        location = missing(stores.datadir, wanted)
        if location is not None:
            yield f"  the restore file is missing; the node cannot continue without {location}"


def _recover(stores: Stores, wanted: dict[int, str], *, confirmed: bool) -> int:
    me, journal = stores.datadir.identity.node, stores.journal
    current = newest_membership(stores)
    if me not in wanted:
        raise CommandError(f"this data directory belongs to node {me}; include it in --members")
    unknown = [node for node in wanted if node not in current.members]
    if unknown:
        raise CommandError(
            f"node {unknown[0]} is not a member of this cluster; recover with a surviving member, "
            "and add new nodes afterward"
        )
    dropped = [node for node in current.voters if node not in wanted]
    unapplied = journal.last.index - stores.machine.applied.index
    print(f"node {me}: the log ends at entry {journal.last.index} of term {journal.last.term}")
    print(f"  current members  {_format_members(current)}")
    print(f"  new members      {', '.join(f'{n}={a}' for n, a in sorted(wanted.items()))}")
    print(f"  removed voters   {', '.join(map(str, dropped)) or 'none'}")
    print(f"  kept entries that may be uncommitted: at most {unapplied}")
    for line in _restore_warnings(stores):
        print(line)
    print("  Acknowledged writes that are not in this log will be lost. If several nodes survived,")
    print("  recover the one whose log ends in the highest term, and then at the highest entry.")
    print("  Empty the data directories of the other survivors.")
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
    _rewrite(stores, current, wanted)
    print(f"recovered. Start node {me} as usual; it is the only voter until other nodes join")
    return 0


def _rewrite(stores: Stores, current: Membership, wanted: dict[int, str]) -> None:
    """Append the new membership in a new term, which makes this node's log authoritative."""
    journal = stores.journal
    members = {
        node: Member(location, current.members[node].identity) for node, location in wanted.items()
    }
    removed = tuple({*current.removed, *(node for node in current.members if node not in wanted)})
    term = max(journal.state.term, journal.last.term) + TERMS_AHEAD + randbelow(TERMS_AHEAD)
    entry = Entry(
        term, journal.last.index + 1, EntryKind.MEMBERSHIP, Membership(members, removed).encode()
    )
    commands = (e.payload for e in _unapplied(stores) if e.kind is EntryKind.COMMAND)
    clock_ms = max(
        [stores.machine.clock_ms, *(header_of(payload).clock_ms for payload in commands)]
    )
    body = encode_command(CommandKind.RECOVERED, encode(None), clock_ms=clock_ms, seed=randbits(64))
    marker = Entry(term, entry.index + 1, EntryKind.COMMAND, body)
    journal.save(HardState(term, 0), [entry, marker])


def _format_members(membership: Membership) -> str:
    return ", ".join(
        f"{node}={member.address}{'' if member.voter else ' (learner)'}"
        for node, member in sorted(membership.members.items())
    )
