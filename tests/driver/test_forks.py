"""A forked child leaves its parent alone, whether or not the fork runs Python's hooks.

Each test's child makes a different call first, because that call has to notice the fork.
"""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from textwrap import dedent

import pytest

from tests.support.nodes import Nodes
from tests.support.secure_cluster import Secured

pytestmark = [pytest.mark.e2e, pytest.mark.smoke]

Program = Callable[[str], None]

PRELUDE = '''
import asyncio, ctypes, os, sys, raftsql

url = sys.argv[1] + "?autocommit=true&timeout=20&idle_transaction_timeout=60"
fork = {"python": os.fork, "libc": ctypes.PyDLL(None).fork}[sys.argv[2]]
INSERT = "INSERT INTO t VALUES (?) RETURNING a"
PAGES = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3000)
           SELECT zeroblob(2000) FROM n"""

def in_child(work, exit=os._exit):
    if child := fork():
        assert os.waitpid(child, 0)[1] == 0
    else:
        work()
        exit(0)

def identity(connection):
    """Return the session and the local ports that a connection uses."""
    cluster = connection._cluster
    ports = {("port", stream._socket.getsockname()[1]) for stream in cluster.streams.values()}
    return {("session", cluster.state.session.number), *ports}

parent = raftsql.connect(url)
parent.execute("CREATE TABLE t(a)")
'''


@pytest.fixture(params=["python", "libc"])
def program(request: pytest.FixtureRequest, nodes: Nodes) -> Program:
    def run(text: str) -> None:
        command = [sys.executable, "-c", PRELUDE + dedent(text), nodes.url, request.param]
        done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr

    return run


def test_child_has_its_own_sockets_and_session(program: Program) -> None:
    program("""
        pool = raftsql.ConnectionPool(url)
        pool.wait()
        parents = identity(parent)

        def write():
            connection = connect()
            assert connection.execute(INSERT, [number]).fetchall() == [(number,)]
            assert identity(connection).isdisjoint(parents)

        ways = [lambda: parent, lambda: raftsql.connect(url), pool.getconn]
        for number, connect in enumerate(ways):
            in_child(write)
        assert parent.execute("SELECT a FROM t").fetchall() == [(0,), (1,), (2,)]
    """)


def test_child_cannot_end_parents_transaction_result_or_session(program: Program) -> None:
    program("""
        cursors, writers = [parent.execute(PAGES)], [raftsql.connect(url)]
        writers[0].execute("BEGIN")
        writers[0].execute(INSERT, [1])
        before = identity(parent)
        in_child(cursors[0].close)
        in_child(cursors.clear)
        in_child(writers[0].rollback)
        in_child(writers[0].close)
        in_child(writers.clear)
        in_child(lambda: None, sys.exit)
        assert len(cursors[0].fetchall()) == 3000
        writers[0].commit()
        parent.execute(INSERT, [2])
        assert parent.execute("SELECT a FROM t").fetchall() == [(1,), (2,)]
        assert identity(parent) == before
    """)


def test_child_has_all_slots_of_a_pool(program: Program) -> None:
    program("""
        pool = raftsql.ConnectionPool(url, max_size=1, timeout=0.01)
        borrowed = pool.getconn()

        def give_back():
            pool.putconn(borrowed)
            assert pool.get_stats()["pool_size"] == 1

        in_child(pool.getconn)
        in_child(give_back)
    """)


def test_async_connection_is_closed_in_child_and_replaced_by_pool(program: Program) -> None:
    program("""
        run = asyncio.new_event_loop().run_until_complete
        pool = raftsql.AsyncConnectionPool(url)
        kept = run(raftsql.connect_async(url))
        cursor = run(kept.execute(PAGES))

        async def write(number):
            async with pool.connection() as connection:
                assert await connection.execute_fetchall(INSERT, [number]) == [(number,)]

        async def write_directly():
            try:
                await kept.execute(INSERT, [9])
            except raftsql.ProgrammingError as error:
                assert "parent process" in str(error)
            assert kept.closed

        run(write(0))
        in_child(lambda: run(write_directly()))
        in_child(lambda: run(write(1)))
        in_child(lambda: asyncio.run(write(2)))
        in_child(lambda: asyncio.run(cursor.close()))
        assert len(run(cursor.fetchall())) == 3000
        assert run(kept.execute_fetchall("SELECT a FROM t")) == [(0,), (1,), (2,)]
    """)


def test_child_logs_in_on_the_inherited_event_loop(program: Program, tmp_path: Path) -> None:
    cluster = Secured(tmp_path, tls=False)
    try:
        cluster.start().with_users()
        program(f"""
            import warnings
            from concurrent.futures import ThreadPoolExecutor
            from raftsql_common import scram
            warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # On purpose.
            scram.MIN_BLOCK = 1  # The tests' nodes use cheap hashes.
            loop = asyncio.new_event_loop()
            executor = ThreadPoolExecutor(1)  # Only the parent has its thread.
            loop.set_default_executor(executor)
            run = loop.run_until_complete
            pool = raftsql.AsyncConnectionPool({cluster.url(cluster.port, "ann")!r})
            run(pool.wait())

            # If a thread is waiting for the GIL during a fork in C, Python deadlocks in the child.
            # Once a byte has arrived, the executor's thread is blocked in a system call instead.
            reader, writer = os.pipe()
            executor.submit(os.write, writer, bytes(2**24))
            with open(reader, "rb", buffering=0) as pipe:
                pipe.read(1)
                in_child(lambda: run(asyncio.wait_for(pool.getconn(), 20)))
        """)
    finally:
        cluster.stop()


def test_child_that_shuts_down_the_event_loop_leaves_parent_connected(program: Program) -> None:
    program("""
        runner = asyncio.Runner()
        connection = runner.run(raftsql.AsyncConnection.connect(url))
        runner.run(connection.execute_fetchall("BEGIN IMMEDIATE"))
        runner.run(connection.execute_fetchall(INSERT, [1]))
        streams = list(connection._cluster.streams.values())
        in_child(runner.close)
        runner.run(connection.commit())
        assert not any(stream.closed for stream in streams)
        assert parent.execute("SELECT a FROM t").fetchall() == [(1,)]
    """)
