"""Process-wide setup and shared fixtures. See tests/README.md."""

import fcntl
import gc
import os
import signal
import sys
import time
from collections.abc import Generator, Iterator
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import HealthCheck, settings

from raftsql.server.settings import SETTINGS
from raftsql.storage import journal
from raftsql_common import scram
from tests.support import incidents
from tests.support import nodes as real_nodes
from tests.support.admin_cluster import AdminCluster
from tests.support.fork_server import ForkServer
from tests.support.nodes import Cluster

pytest_plugins = ["tests.support.leftovers", "tests.support.tiers", "tests.support.write_paths"]

MAX_WORKERS = 12
"""Every worker collects all tests, so more workers would add memory use but little speed."""

# The developer's environment may name a real cluster.
for variable in ("RAFTSQL_URL", "RAFTSQL_CONFIG", *(setting.variable for setting in SETTINGS)):
    os.environ.pop(variable, None)

# Always cache bytecode. Otherwise each node compiles 400 modules, which triples its startup time.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Background jobs ignore SIGINT, and `nohup` ignores SIGHUP. Child processes inherit an ignored
# signal but not a handler, so install handlers to give them the default behavior.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda *_: None)

# Test collection creates many long-lived objects and little garbage, so skip GC until it is done.
gc.disable()

# Hashing a password takes 0.1 s by default, and the tests log in as the same few users repeatedly.
scram.COST = scram.MIN_COST
scram.BLOCK = scram.MIN_BLOCK = 1
scram.derive_keys = cache(scram.derive_keys)

# Preallocating a full segment on tmpfs takes longer than most tests. Real nodes use the default.
journal.SEGMENT_BYTES = 1 << 20

# The engine requires the process's time zone to be UTC.
os.environ["TZ"] = "UTC"
time.tzset()

# The outcome of a property test must not depend on the machine's speed. Every run tries the same
# examples, except with `--hypothesis-profile random`, which the nightly tests use.
settings.register_profile(
    "repeatable",
    derandomize=True,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile("random", settings.get_profile("repeatable"), derandomize=False)
settings.load_profile("repeatable")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="update golden files with the current output"
    )


def pytest_configure(config: pytest.Config) -> None:
    """Create the fork server's handle, and a temporary directory for child processes.

    The server process starts when a test first runs a node or a command.
    """
    real_nodes.fork_server = ForkServer()
    if not hasattr(config, "workerinput"):  # The workers of pytest-xdist inherit the variable.
        # A node that a test kills can't remove its temporary files.
        directory = TemporaryDirectory(prefix="t", ignore_cleanup_errors=True)
        os.chmod(directory.name, 0o711)  # Some tests run a process as another user.
        link = Path(directory.name, "é t")  # Keep it short, for the paths of Unix sockets.
        link.symlink_to(".")
        os.environ["TMPDIR"] = str(link)
        config.add_cleanup(directory.cleanup)
    config.add_cleanup(real_nodes.fork_server.close)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Let one worker at a time import a test module, so that only the first one compiles it."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    """Enable garbage collection again.

    Objects created during test collection are excluded from future collections.
    """
    gc.freeze()
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Attribute the incidents of shared nodes to the test that has caused them."""
    try:
        return (yield)
    finally:
        incidents.check(incidents.active)


def pytest_xdist_auto_num_workers() -> int:
    """Use one worker per core, and one more because many tests wait for timers.

    With more workers, tests compete for CPU time while their timers keep running.
    """
    cores = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1
    return min(cores + 1, MAX_WORKERS)


@pytest.fixture(scope="session")
def tmp_path_factory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[pytest.TempPathFactory]:
    """Put `tmp_path` and its relatives behind a symbolic link, with a space and an accent."""
    link, mktemp = tmp_path_factory.getbasetemp() / "ln", tmp_path_factory.mktemp
    link.symlink_to(".")

    def behind_link(basename: str, numbered: bool = True) -> Path:
        return link / mktemp(f"é {basename}", numbered).name

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tmp_path_factory, "mktemp", behind_link)
        yield tmp_path_factory


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster without any nodes. The test starts, stops and kills nodes itself."""
    with Cluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AdminCluster]:
    with AdminCluster(
        tmp_path_factory.mktemp("shared") / "nodes", 3, *real_nodes.NO_ELECTIONS
    ) as nodes:
        yield nodes


@pytest.fixture
def nodes(shared_nodes: AdminCluster) -> Iterator[AdminCluster]:
    """A running three-node cluster with no tables, shared by the tests of a module.

    Tests must not stop its nodes or add users.
    """
    shared_nodes.drop_all()
    yield shared_nodes
    exited = [n for n, process in shared_nodes.processes.items() if process.poll() is not None]
    assert not exited, f"nodes {exited} exited: use the `cluster` fixture to stop nodes"
