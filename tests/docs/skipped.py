"""Code blocks in the documentation that test_pages.py does not run."""

from __future__ import annotations

from typing import Final

GUIDES = "docs/guides"
OPERATIONS = "docs/operations"
RUNBOOKS = "docs/operations/runbooks"

SKIPPED: Final[dict[tuple[str, str], str]] = {
    ("*", "pip install"): "the tests use the installed packages",
    (f"{GUIDES}/console.md", "raftsql up --console"): "covered by tests/console",
    (f"{GUIDES}/django.md", "python manage.py"): "covered by tests/examples/test_library.py",
    (f"{GUIDES}/grpc.md", "$ grpcurl"): "grpcurl is not a dependency; covered by tests/database",
    (f"{GUIDES}/http.md", "import { createClient }"): "run by tests/http/test_quickstarts.py",
    (f"{GUIDES}/http.md", "import { drizzle }"): "run by tests/http/test_quickstarts.py",
    (f"{GUIDES}/http.md", "package main"): "run by tests/http/test_quickstarts.py",
    (f"{GUIDES}/http.md", "use libsql"): "run by tests/http/test_quickstarts.py",
    ("ARCHITECTURE.md", "raftsql/\n"): "a directory listing",
    ("docs/internals/raft-scenarios.md", "# A voter gives"): "run by tests/raft",
    ("docs/reference/configuration.md", "kill -HUP <pid>"): "covered by tests/server",
    (f"{OPERATIONS}/backup.md", "archive_to = "): "settings; covered by tests/operations",
    (f"{OPERATIONS}/deployment.md", "mv /etc/raftsql/new"): "covered by tests/security",
    (f"{OPERATIONS}/deployment.md", "cat /etc/raftsql/new"): "covered by tests/security",
    (f"{OPERATIONS}/deployment.md", "kubectl "): "needs Kubernetes",
    (f"{OPERATIONS}/security.md", "raftsql user add NAME"): "a command synopsis",
    (f"{OPERATIONS}/security.md", '{"time": '): "a sample audit log record",
    (f"{OPERATIONS}/tracing.md", "raftsql serve --tracing"): "covered by tests/server",
    (f"{OPERATIONS}/tracing.md", "INSERT t  "): "a diagram of spans",
    (f"{RUNBOOKS}/blocked-writes.md", "raftsql unlock"): "covered by tests/server",
    (f"{RUNBOOKS}/clock-skew.md", "raftsql clock"): "covered by tests/operations",
    (f"{RUNBOOKS}/corrupted-node.md", "raftsql serve: the"): "a sample log message",
    (f"{RUNBOOKS}/deleted-rows.md", "48213 "): "sample output",
    (f"{RUNBOOKS}/disk-full.md", "raftsql serve: the"): "a sample log message",
    (f"{RUNBOOKS}/lost-quorum.md", "raftsql branch"): "needs an archive; see tests/operations",
}
"""The reason for each skip, keyed by page (or `*`) and by the start of the block or command."""
