"""Checks which packages a node imports at startup.

Every such package slows down startup. A package that is not listed here must be imported with
`lazy import`.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.e2e

NEEDED = {
    "apsw", "blake3", "crc32c", "cryptography", "google", "grpc", "grpc_health", "msgspec", "re2",
    "raftsql", "raftsql_driver", "raftsql_proto", "raftsql_common", "typing_extensions", "uvloop",
    "tzdata",  # Only for its version.
    "cython_runtime", "grpc_tools", "grpc_reflection",  # grpcio loads those that are installed.
}  # fmt: skip


def loaded(modules: str) -> set[str]:
    """Return the third-party packages that importing `modules` loads."""
    program = (
        f"import sys; before = set(sys.modules); import {modules}\n"
        "found = {name.partition('.')[0] for name in set(sys.modules) - before}\n"
        "print(*{name for name in found - sys.stdlib_module_names if name[:1] != '_'})"
    )
    return set(subprocess.check_output([sys.executable, "-c", program], text=True).split())


def test_node_loads_only_required_packages() -> None:
    packages = loaded("raftsql.cli.main, raftsql.databases.host, raftsql.server.serve")
    assert packages - NEEDED == set()


def test_http_server_loads_neither_the_archiver_nor_tracing() -> None:
    """A class evaluates the annotations of its fields, which resolves lazy imports."""
    assert not loaded("raftsql.server.web, raftsql.api.http.api") & {"opentelemetry", "pyrage"}


def test_fork_server_loads_only_what_a_query_needs() -> None:
    packages = loaded("raftsql.replica.reads.fork_server")
    assert packages <= {
        "apsw",
        "msgspec",
        "re2",
        "raftsql",
        "raftsql_common",
        "typing_extensions",
    }
