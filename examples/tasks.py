"""A task queue that completes every task exactly once, even if workers crash.

    python -m examples.tasks                  # kills workers at random, then checks the totals

Each task is a payment. A worker claims a task with a time-limited lease. The worker then makes the
payment and marks the task as done in one transaction. If the worker crashes or is too slow, the
lease expires and another worker claims the task. Each claim increments a counter, which acts as a
fencing token: a worker can finish a task only if it holds the latest claim.
"""

import argparse
import multiprocessing
import random
import signal
import time
from contextlib import suppress
from multiprocessing.process import BaseProcess
from typing import NamedTuple

import raftsql
from examples.cluster import cluster

SCHEMA = """
CREATE TABLE IF NOT EXISTS task(
    id INTEGER PRIMARY KEY,
    payee TEXT NOT NULL,
    cents INTEGER NOT NULL,
    claims INTEGER NOT NULL DEFAULT 0,
    leased_until REAL NOT NULL DEFAULT 0,
    done_by TEXT
);
CREATE INDEX IF NOT EXISTS task_to_do ON task(id) WHERE done_by IS NULL;
CREATE TABLE IF NOT EXISTS account(payee TEXT PRIMARY KEY, cents INTEGER NOT NULL);
"""

# A single statement claims a task and returns it, so two workers can't claim the same task. If the
# response is lost, the driver retries and gets the original result. unixepoch() reads the cluster's
# clock, which never goes backward, so the workers' clocks don't matter.
CLAIM = """
UPDATE task SET claims = claims + 1, leased_until = unixepoch('subsec') + :seconds
WHERE id = (
    SELECT id FROM task
    WHERE done_by IS NULL AND leased_until <= unixepoch('subsec') ORDER BY id LIMIT 1
)
RETURNING id, payee, cents, claims
"""
DONE = "UPDATE task SET done_by = ? WHERE id = ? AND claims = ? AND done_by IS NULL"
PAY = """
INSERT INTO account VALUES (?, ?) ON CONFLICT DO UPDATE SET cents = cents + excluded.cents
"""
COUNT_PENDING = "SELECT count(*) FROM task WHERE done_by IS NULL"


class Task(NamedTuple):
    """A claimed task. `claim` is the number of times that the task has been claimed."""

    id: int
    payee: str
    cents: int
    claim: int


def claim(connection: raftsql.Connection, seconds: float) -> Task | None:
    """Lease the next task for `seconds`. Return None if no task is available."""
    row = connection.execute(CLAIM, {"seconds": seconds}).fetchone()
    return Task(*row) if row else None


def finish(connection: raftsql.Connection, task: Task, worker: str) -> bool:
    """Make the payment and mark the task as done.

    Return False if another worker has claimed the task since.
    """

    def pay(connection: raftsql.Connection) -> bool:
        if not connection.execute(DONE, (worker, task.id, task.claim)).rowcount:
            return False
        connection.execute(PAY, (task.payee, task.cents))
        return True

    return connection.run_transaction(pay)


def work(url: str, worker: str, lease: float) -> None:
    """Process tasks until all are done. The process may be killed at any time."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent process handles Ctrl-C.
    connection = raftsql.connect(url, autocommit=True)
    while connection.execute(COUNT_PENDING).fetchone() != (0,):
        task = claim(connection, lease)
        if task is None:
            time.sleep(lease / 10)  # Other workers have claimed the remaining tasks.
            continue
        time.sleep(random.uniform(0.01, 0.05))  # Simulate the work.
        finish(connection, task, worker)
    connection.close()


def fill(connection: raftsql.Connection, count: int) -> None:
    """Add `count` tasks to the queue."""
    rows = [(random.choice(("Ada", "Grace", "Barbara")), 100 + k) for k in range(count)]
    connection.executemany("INSERT INTO task(payee, cents) VALUES (?, ?)", rows)


def run(url: str, *, tasks: int, workers: int, kills: int, lease: float) -> None:
    """Run workers until all tasks are done, and kill a worker `kills` times in the meantime."""
    connection = raftsql.connect(url, autocommit=True)
    connection.executescript(SCHEMA)
    fill(connection, tasks)
    spawn = multiprocessing.get_context("spawn")
    processes: list[BaseProcess] = []
    while (remaining := connection.execute(COUNT_PENDING).fetchone()[0]) or any(
        w.is_alive() for w in processes
    ):
        processes = [worker for worker in processes if worker.is_alive()]
        while remaining and len(processes) < workers:
            name = f"worker-{random.randrange(10**6)}"
            processes.append(spawn.Process(target=work, args=(url, name, lease), daemon=True))
            processes[-1].start()
        time.sleep(0.3)
        if kills and 0 < remaining < tasks:
            kills -= 1
            random.choice(processes).kill()
            print(f"{remaining} tasks left; killed a worker", flush=True)
    report(connection)
    connection.close()


def report(connection: raftsql.Connection) -> None:
    """Print the amount owed by all tasks and the amount paid to all accounts.

    Both totals are read from the same snapshot.
    """
    with connection.transaction():
        done, claims, owed = connection.execute(
            "SELECT count(done_by), sum(claims), sum(cents) FROM task"
        ).fetchone()
        (paid,) = connection.execute("SELECT sum(cents) FROM account").fetchone()
    print(f"{done} tasks done, {claims - done} claimed again after a lease expired")
    print(f"{owed} cents owed, {paid} paid: {'equal' if owed == paid else 'NOT EQUAL'}")


def main() -> None:
    """Run the queue on the cluster in EXAMPLE_URL, or on a temporary cluster."""
    parser = argparse.ArgumentParser("examples.tasks", description="Run a task queue.")
    parser.add_argument("--tasks", type=int, default=200)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--kills", type=int, default=5, help="number of workers to kill")
    parser.add_argument("--lease", type=float, default=2.0, metavar="SECONDS")
    with cluster() as url:
        run(url, **vars(parser.parse_args()))


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
