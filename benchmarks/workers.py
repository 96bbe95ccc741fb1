"""The client processes. They are started once, and keep their connections between turns.

Every client runs a closed loop: it starts an operation when its previous operation has finished.
"""

import asyncio
import multiprocessing
import signal
import time
from array import array
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from random import Random
from typing import Any

import uvloop

from benchmarks.systems import MODULES
from benchmarks.systems.base import AsyncClient, Client, Endpoint, System
from benchmarks.workloads.base import Operation, Workload

REPLY_TIMEOUT_SECONDS = 30.0
"""Maximum time for a worker to connect, or to finish its operations after a turn has ended."""


@dataclass(frozen=True)
class Job:
    system: System
    endpoint: Endpoint
    workload: Workload
    tasks: int
    """The number of asyncio clients in each process, or 0 for one blocking client."""


@dataclass
class Sample:
    """The operations of one client process in one turn."""

    start: float
    end: float
    latencies: array[float] = field(default_factory=lambda: array("d"))
    """The latencies after `start`, including those of operations that are in flight at `end`."""
    completed: int = 0
    """The number of operations that finished between `start` and `end`."""
    acknowledged: int = 0
    """The number of operations, including those that were not measured."""
    retried: int = 0

    def record(self, started: float) -> None:
        finished = time.monotonic()
        self.acknowledged += 1
        if finished >= self.start:
            self.completed += finished < self.end
            self.latencies.append(finished - started)


class Worker:
    """The state of one client process. `Pool` calls the public methods."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
        self._clients: dict[tuple[str, Endpoint], list[Any]] = {}

    def prepare(self, job: Job) -> None:
        key = job.system.name, job.endpoint
        if key not in self._clients:
            self._clients[key] = (
                self._runner.run(_open_async_clients(job))
                if job.tasks
                else [job.system.connect(job.endpoint)]
            )
        self._job, self._active = job, self._clients[key]
        self._operations = [
            job.workload.operation(client, Random(), self._number) for client in self._active
        ]

    def run(self, sample: Sample) -> Sample:
        for client in self._active:
            client.retried = 0
        if self._job.tasks:
            self._runner.run(_run_tasks(self._operations, sample))
        else:
            (operation,) = self._operations
            think_seconds = self._job.workload.think_seconds(self._number)
            while (started := time.monotonic()) < sample.end:
                operation()
                sample.record(started)
                if think_seconds:
                    time.sleep(think_seconds)
        sample.retried = sum(client.retried for client in self._active)
        return sample

    def disconnect(self) -> None:
        while self._clients:
            for client in self._clients.popitem()[1]:
                if isinstance(client, Client):
                    client.close()
                else:
                    self._runner.run(client.close())


async def _open_async_clients(job: Job) -> list[AsyncClient]:
    clients = [job.system.async_client() for _ in range(job.tasks)]
    await asyncio.gather(*(client.open(job.endpoint) for client in clients))
    return clients


async def _run_tasks(operations: list[Operation], sample: Sample) -> None:
    async def repeat(operation: Operation) -> None:
        while (started := time.monotonic()) < sample.end:
            await operation()
            sample.record(started)

    await asyncio.gather(*map(repeat, operations))


def _serve(number: int, pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    worker = Worker(number)
    while True:
        method, arguments = pipe.recv()
        try:
            pipe.send(getattr(worker, method)(*arguments))
        except Exception as error:
            pipe.send(WorkerFailed(repr(error)))


class WorkerFailed(Exception):
    """A client process raised an exception or did not reply."""


class Pool:
    """Client processes that start on demand. After a failure, all processes are replaced."""

    def __init__(self) -> None:
        self._context = multiprocessing.get_context("forkserver")
        systems = [f"benchmarks.systems.{name}" for name in MODULES]
        self._context.set_forkserver_preload([__name__, "benchmarks.plan", *systems])
        self._workers: list[tuple[multiprocessing.Process, Connection]] = []

    def send(self, processes: int, method: str, *arguments: object) -> None:
        """Start a call of a `Worker` method in the first `processes` processes."""
        while len(self._workers) < processes:
            ours, theirs = self._context.Pipe()
            process = self._context.Process(target=_serve, args=(len(self._workers), theirs))
            process.start()
            theirs.close()
            self._workers.append((process, ours))
        for _, pipe in self._workers[:processes]:
            pipe.send((method, arguments))

    def receive(self, processes: int) -> list[Any]:
        """Return the results of the calls that `send` started."""
        replies = []
        try:
            for _, pipe in self._workers[:processes]:
                if not pipe.poll(REPLY_TIMEOUT_SECONDS):
                    raise WorkerFailed(f"a client did not reply in {REPLY_TIMEOUT_SECONDS:.0f} s")
                replies.append(pipe.recv())
                if isinstance(replies[-1], WorkerFailed):
                    raise replies[-1]
        except BaseException:
            self.close()
            raise
        return replies

    def disconnect(self) -> None:
        """Close the connections of all processes."""
        self.send(len(self._workers), "disconnect")
        self.receive(len(self._workers))

    def close(self) -> None:
        while self._workers:
            process, pipe = self._workers.pop()
            process.kill()
            process.join()
            pipe.close()
