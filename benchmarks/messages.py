"""What one message and its answer cost: `python -m benchmarks.messages [--seconds 2]`.

An open stream between two processes, 100 bytes there and back, by this repository's transport and
by grpcio's asyncio side, in turn. Every other figure of one client contains some of these.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import socket
import time
from typing import Any

import grpc
import grpc.aio
import uvloop

from benchmarks.ports import free_port
from raftsql_wire.client import Channel
from raftsql_wire.connection import ConnectionLimits, Keepalive
from raftsql_wire.server import Server

MESSAGE = b"x" * 100
TURNS = 5
LIMITS, KEEPALIVE = ConnectionLimits(), Keepalive(every_s=60.0, timeout_s=60.0)


async def echo(_: object, context: Any) -> None:
    """Give back what comes."""
    while (message := await context.read()) is not grpc.aio.EOF:
        await context.write(message)


async def echo_as_it_comes(_: object, context: Any) -> None:
    """The same, as nodes and the driver take messages."""
    await context.stream.each(context.stream.write)


async def serve(kind: str, port: int) -> None:
    """A server until it is killed."""
    server: Any
    if kind == "grpcio":
        server = grpc.aio.server()
        server.add_insecure_port(f"127.0.0.1:{port}")
    else:
        server = Server(limits=LIMITS, keepalive=KEEPALIVE)
        server.listen("127.0.0.1", port)
    answer = echo if kind == "grpcio" else echo_as_it_comes
    handlers = {"Echo": grpc.stream_stream_rpc_method_handler(answer)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Bench", handlers),))
    await server.start()
    await asyncio.Event().wait()


async def ask(kind: str, port: int, seconds: float) -> tuple[int, float]:
    """One message after the other's answer; how many, and this side's processor time."""
    channel: Any = (
        grpc.aio.insecure_channel(f"127.0.0.1:{port}")
        if kind == "grpcio"
        else Channel("127.0.0.1", port, limits=LIMITS, keepalive=KEEPALIVE)
    )
    async with channel:
        call = channel.stream_stream("/Bench/Echo")()
        await call.write(MESSAGE)
        assert await call.read() == MESSAGE
        count, began, end = 0, time.process_time(), time.monotonic() + seconds
        while time.monotonic() < end:
            await call.write(MESSAGE)
            await call.read()
            count += 1
        used = time.process_time() - began
        call.cancel()
    return count, used


def started(kind: str) -> tuple[int, int]:
    """A server in a process of its own: its port, and its id."""
    port = free_port()
    process = os.fork()
    if process == 0:
        uvloop.run(serve(kind, port))
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return port, process


def processor_seconds(process: int) -> float:
    """What a process has used until now."""
    with open(f"/proc/{process}/stat") as file:
        fields = file.read().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.messages", description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.0, help="for each of the turns")
    seconds = parser.parse_args().seconds
    servers = {kind: started(kind) for kind in ("grpcio", "ours")}
    sums = {kind: [0, 0.0, 0.0] for kind in servers}
    for _ in range(TURNS):
        for kind, (port, process) in servers.items():
            before = processor_seconds(process)
            count, used = uvloop.run(ask(kind, port, seconds))
            sums[kind][0] += count
            sums[kind][1] += used
            sums[kind][2] += processor_seconds(process) - before
    print("| | there and back | asking side | answering side |\n|---|--:|--:|--:|")
    for kind, (count, asking, answering) in sums.items():
        _, process = servers[kind]
        os.kill(process, 9)
        os.waitpid(process, 0)
        each = [TURNS * seconds, asking, answering]
        print(f"| {kind} | " + " | ".join(f"{1e6 * s / count:.0f} µs" for s in each) + " |")


if __name__ == "__main__":
    main()
