"""Compare the state machine's apply rate with plain APSW running the same statements.

    python -m benchmarks.apply [--entries 200000]

For each row of the printed table, the benchmark inserts the same data through `StateMachine.apply`
and through APSW, with one transaction per batch. There are three APSW baselines:

* "ready": calls `connection.execute` with prepared parameters. This baseline decodes nothing,
  encodes no result and stores nothing for retries.
* "same work": decodes and executes each payload and encodes the result. This baseline skips
  sessions, the pinned clock and seed, the digest and the log position.
* "cursor": like "same work", but reuses one cursor.

System noise is much larger than the differences being measured. The four variants therefore
alternate in one process, a few batches at a time, and their medians are compared. Wall time and CPU
time are reported separately. Set TMPDIR to choose the disk.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import median
from time import perf_counter, process_time
from typing import NamedTuple

import apsw
from msgspec import Raw

from raftsql.engine.apply import StateMachine
from raftsql.engine.fingerprint import build_id
from raftsql.engine.headers import HEADER_BYTES, decode_pair
from raftsql.raft.messages import Entry, EntryKind
from raftsql.sql import commands
from raftsql.sql.commands import CommandKind, Done, Work, encode

INSERT = "INSERT INTO t(a, b) VALUES (?, ?)"
TABLE = "CREATE TABLE t(id INTEGER PRIMARY KEY, a, b)"
TURN_ENTRIES = 5_000
"""Number of entries that one variant applies before the next variant runs. A variant always
applies at least one batch."""
MANY_ROUNDS = 7

Turn = list[list[Entry]]
"""The batches that one variant applies before the next variant runs."""


class Timing(NamedTuple):
    """The wall time and CPU time of one turn, in seconds."""

    wall: float
    cpu: float


def entry(
    index: int, body: object, result: Done, *, work: Work = Work.EXECUTE, flight: int = 1
) -> Entry:
    """Return the log entry for a write from a client that has `flight` unacknowledged writes."""
    clock_ms, digest = 1_700_000_000_000 + index, commands.digest_of(encode(result))
    logged = commands.LoggedStatement(work, Raw(encode(body)), clock_ms, index, digest)
    payload = commands.encode_command(
        CommandKind.WRITE,
        encode(commands.WriteBody([logged], build=build_id())),
        clock_ms=clock_ms,
        seed=0,
        session=1,
        sequence=index,
        acknowledged=max(0, index - flight),
    )
    return Entry(1, index, EntryKind.COMMAND, payload)


def open_state_machine(directory: str) -> StateMachine:
    machine = StateMachine.open(Path(directory) / "machine.db")
    body = encode(commands.OpenSession(b"n", 1))
    session = commands.encode_command(CommandKind.OPEN_SESSION, body, clock_ms=0, seed=0)
    table = entry(2, commands.Statement(TABLE), Done(-1, 0))
    machine.apply([Entry(1, 1, EntryKind.COMMAND, session), table])
    return machine


def open_baseline(directory: str, name: str) -> apsw.Connection:
    connection = apsw.Connection(str(Path(directory) / f"{name}.db"))
    connection.execute("PRAGMA journal_mode = WAL").fetchall()
    connection.execute("PRAGMA synchronous = NORMAL")
    connection.wal_autocheckpoint(0)
    connection.execute(TABLE)
    return connection


def turns(entries: int, batch: int) -> Iterator[Turn]:
    """Generate about `entries` log entries in batches of size `batch`, and yield one `Turn` at a
    time.
    """
    batches = max(1, TURN_ENTRIES // batch)
    index = 3
    for _ in range(entries // (batches * batch)):
        turn = []
        for _ in range(batches):
            turn.append(
                [
                    entry(
                        n,
                        commands.Statement(INSERT, [n, f"value {n}"]),
                        Done(1, n - 2),
                        flight=2 * batch,
                    )
                    for n in range(index, index + batch)
                ]
            )
            index += batch
        yield turn


def timed(action: Callable[[], object]) -> Timing:
    wall, cpu = perf_counter(), process_time()
    action()
    return Timing(perf_counter() - wall, process_time() - cpu)


def apply_turn(machine: StateMachine, turn: Turn) -> Timing:
    def run() -> None:
        for batch in turn:
            machine.apply(batch)

    return timed(run)


def ready(connection: apsw.Connection, turn: Turn) -> Timing:
    rows = [[(e.index, f"value {e.index}") for e in batch] for batch in turn]
    execute = connection.execute

    def run() -> None:
        for batch in rows:
            execute("BEGIN IMMEDIATE")
            for row in batch:
                execute(INSERT, row)
            execute("COMMIT")

    return timed(run)


def same_work(connection: apsw.Connection, turn: Turn, *, one_cursor: bool) -> Timing:
    execute = connection.cursor().execute if one_cursor else connection.execute
    unpack = commands.HEADER.unpack_from
    changes, last_insert_rowid = connection.changes, connection.last_insert_rowid

    def run() -> None:
        for batch in turn:
            results = []
            execute("BEGIN IMMEDIATE")
            for each in batch:
                unpack(each.payload)
                (logged,) = commands.decode_write(each.payload[HEADER_BYTES:]).statements
                sql, parameters = decode_pair(logged.body)
                execute(sql, parameters)
                results.append(encode((0, changes(), last_insert_rowid(), None, None, None)))
            execute("COMMIT")

    return timed(run)


def compare(entries: int, batch: int) -> dict[str, list[Timing]]:
    """Apply the same log with each variant, alternating between the variants, and return the
    timings.
    """
    timings: dict[str, list[Timing]] = {"machine": [], "ready": [], "same": [], "cursor": []}
    with tempfile.TemporaryDirectory() as directory:
        machine = open_state_machine(directory)
        connections = {name: open_baseline(directory, name) for name in ("ready", "same", "cursor")}
        for turn in turns(entries, batch):
            timings["machine"].append(apply_turn(machine, turn))
            timings["ready"].append(ready(connections["ready"], turn))
            timings["same"].append(same_work(connections["same"], turn, one_cursor=False))
            timings["cursor"].append(same_work(connections["cursor"], turn, one_cursor=True))
        machine.close()
        for connection in connections.values():
            connection.close()
    return timings


def show(entries: int, batch: int, timings: dict[str, list[Timing]]) -> None:
    """Print the entries applied per second and the ratio to each baseline.

    Wall time and CPU time are printed separately.
    """
    size = max(1, TURN_ENTRIES // batch) * batch
    for clock in Timing._fields:
        medians = {
            name: median(getattr(s, clock) for s in timing) for name, timing in timings.items()
        }
        rates = "".join(f" {size / seconds:>11,.0f}" for seconds in medians.values())
        ratios = "".join(
            f" {medians['machine'] / medians[name]:>6.2f}" for name in ("ready", "same", "cursor")
        )
        print(f"{batch:>6} {clock:>5}{rates}  {ratios}", flush=True)


def many(rows: int) -> None:
    """Compare one multi-row command with APSW's `executemany`."""
    ours: list[Timing] = []
    theirs: list[Timing] = []
    body: Sequence[list[object]] = [[n, f"value {n}"] for n in range(rows)]
    for _ in range(MANY_ROUNDS):
        with tempfile.TemporaryDirectory() as directory:
            machine, connection = open_state_machine(directory), open_baseline(directory, "bare")
            result = Done(rows, rows, counted=(1, rows))
            command = entry(3, commands.Many(INSERT, list(body)), result, work=Work.MANY)
            ours.append(apply_turn(machine, [[command]]))

            def run(connection: apsw.Connection = connection) -> None:
                with connection:
                    connection.executemany(INSERT, body)

            theirs.append(timed(run))
            machine.close()
            connection.close()
    for clock in Timing._fields:
        mine = median(getattr(s, clock) for s in ours)
        baselines = median(getattr(s, clock) for s in theirs)
        print(
            f"executemany of {rows:,} rows, {clock}: {rows / mine:,.0f} rows/s,"
            f" plain APSW {rows / baselines:,.0f}/s, ratio {mine / baselines:.2f}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--entries", type=int, default=100_000)
    entries = parser.parse_args().entries
    names = "".join(f" {name + '/s':>11}" for name in ("machine", "ready", "same work", "cursor"))
    print(f"{'batch':>6} {'clock':>5}{names}   time relative to ready, same work, cursor")
    for batch in (1, 10, 100, 1000):
        count = max(TURN_ENTRIES, entries if batch > 1 else entries // 5)
        show(count, batch, compare(count, batch))
    for rows in (1_000, 100_000):
        many(rows)


if __name__ == "__main__":
    main()
