"""Argument checks and log changes of `raftsql recover`. test_members.py has the end-to-end test."""

from pathlib import Path

import pytest

from raftsql.cli.main import main
from raftsql.cli.recover import _parse_members, _recover
from raftsql.engine.statements.headers import header_of
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import Entry, EntryKind, HardState
from raftsql.replica.database import StoppedDatabase
from raftsql.sql.commands import CommandKind, Restore, encode, encode_command
from raftsql_shell.output import CommandError
from tests.support.running_replica import opened


@pytest.mark.parametrize("text", ["", "1", "1=", "=h:1", "x=h:1", "0=h:1", "1=h", "1=h:1,2"])
def test_rejects_malformed_members(text: str) -> None:
    with pytest.raises(CommandError, match="expected N=HOST:PORT"):
        _parse_members(text)


def test_reports_inaccessible_directory_without_traceback(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    name = "x" * 300  # Unlike a permission error, an overlong name also fails for root.
    assert main(["recover", "--data-dir", str(tmp_path / name), "--members", "1=h:1"]) == 1
    assert name in capsys.readouterr().err


def test_parses_members() -> None:
    assert _parse_members("1=a:1, 3=b:2") == {1: "a:1", 3: "b:2"}


def test_uses_uncommitted_membership(tmp_path: Path) -> None:
    stores = opened(tmp_path / "d")
    newer = Membership({1: Member("n1:1", "d1"), 2: Member("n2:1", "d2")})
    entry = Entry(1, 2, EntryKind.MEMBERSHIP, newer.encode())
    stores.journal.save(HardState(1, 0), [entry])
    assert StoppedDatabase(stores).newest_membership() == newer
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()


@pytest.mark.parametrize("confirmed", [False, True])
def test_rejects_majority_even_in_dry_run(tmp_path: Path, *, confirmed: bool) -> None:
    stores = opened(tmp_path / "d")
    members = Membership({number: Member(f"n{number}:1", f"d{number}") for number in (1, 2, 3)})
    entry = Entry(1, 2, EntryKind.MEMBERSHIP, members.encode())
    stores.journal.save(HardState(1, 0), [entry])
    with pytest.raises(CommandError, match="already a majority"):
        _recover(StoppedDatabase(stores), [], {1: "n1:1", 2: "n2:1"}, confirmed=confirmed)
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()


def test_outdated_node_can_be_the_survivor(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    stores = opened(tmp_path / "d")
    members = Membership({number: Member(f"n{number}:1", f"d{number}") for number in (1, 2, 3)})
    stores.journal.save(HardState(1, 0), [Entry(1, 2, EntryKind.MEMBERSHIP, members.encode())])
    stores.datadir.write_outdated_marker("entries are lost")
    for confirmed in (False, True):
        _recover(StoppedDatabase(stores), [], {1: "n1:1"}, confirmed=confirmed)
        assert "entries are lost" in capsys.readouterr().out
        assert bool(stores.datadir.read_outdated_marker()) != confirmed
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()


def test_separates_database_that_node_has_not_finished_joining(tmp_path: Path) -> None:
    """It can't be recovered, but a copy of it must not join the original's cluster either."""
    main_stores, other = opened(tmp_path / "main"), opened(tmp_path / "other")
    for stores, numbers in ((main_stores, (1, 2, 3)), (other, (2, 3))):
        members = Membership({number: Member(f"n{number}:1", f"d{number}") for number in numbers})
        stores.journal.save(HardState(1, 0), [Entry(1, 2, EntryKind.MEMBERSHIP, members.encode())])
    for confirmed in (False, True):
        databases = StoppedDatabase(main_stores), [StoppedDatabase(other)]
        _recover(*databases, {1: "n1:1"}, confirmed=confirmed)
        assert bool(other.datadir.identity.recovery) is confirmed
    for stores in (main_stores, other):
        stores.readers.close()
        stores.machine.close()
        stores.journal.close()
        stores.datadir.close()


def test_warns_about_unapplied_restore_and_its_missing_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Without the restore file, the node would wait forever to fetch it from the lost members."""
    stores = opened(tmp_path / "d")
    payload = encode_command(
        CommandKind.RESTORE, encode(Restore(b"\xab" * 32, 4)), clock_ms=0, seed=0
    )
    entry = Entry(1, 2, EntryKind.COMMAND, payload)
    stores.journal.save(HardState(1, 0), [entry])
    file = tmp_path / "d" / "restores" / f"{'ab' * 32}.db"
    for file_exists in (False, True):
        if file_exists:
            file.parent.mkdir()
            file.write_bytes(b"file")
        with pytest.raises(CommandError, match="already a majority"):
            _recover(StoppedDatabase(stores), [], {1: "n1:1"}, confirmed=False)
        output = capsys.readouterr().out
        assert "highest term" in output
        assert "entry 2 restores" in output
        assert (str(file) in output) is not file_exists
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()


def test_recovery_skips_terms_that_lost_members_could_use(tmp_path: Path) -> None:
    """If the lost members return and elect a leader, that leader's first entry has the same
    index as the recovery entry. The two entries must therefore have different terms."""
    stores = opened(tmp_path / "d")
    members = Membership({number: Member(f"n{number}:1", f"d{number}") for number in (1, 2, 3)})
    last = encode_command(CommandKind.SET_CLOCK, encode(5_000), clock_ms=5_000, seed=0)
    kinds, payloads = (EntryKind.MEMBERSHIP, EntryKind.COMMAND), (members.encode(), last)
    entries = list(map(Entry, (1, 1), (2, 3), kinds, payloads))
    stores.journal.save(HardState(1, 0), entries)
    assert _recover(StoppedDatabase(stores), [], {1: "n1:1"}, confirmed=True) == 0
    assert StoppedDatabase(stores).newest_membership().voters == [1]
    assert stores.journal.last.index == 5
    [marker] = stores.journal.read(5, 5, 1)
    assert header_of(marker.payload).clock_ms == 5_000, "the archive relies on this timestamp"
    assert stores.journal.last.term not in range(1000), "the lost members could reach this term"
    stores.readers.close()
    stores.machine.close()
    stores.journal.close()
    stores.datadir.close()
