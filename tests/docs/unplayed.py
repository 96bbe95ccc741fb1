"""What no test runs of the pages' blocks, and why. A key begins as the block or the line does."""

from __future__ import annotations

from typing import Final

UNPLAYED: Final[dict[tuple[str, str], str]] = {
    ("*", "pip install"): "tests use what is installed",
    ("README.md", ".venv/bin/python -m examples"): "tests/examples runs it",
    ("ARCHITECTURE.md", "raftsql/\n"): "a picture of the folders",
    ("docs/reference/configuration.md", "kill -HUP <pid>"): "tests/server/test_serve.py does it",
    ("docs/guides/django.md", "python manage.py"): "tests/examples/test_library.py migrates a site",
    ("docs/guides/driver.md", "raftsql://[user"): "how a URL is written",
    ("docs/guides/driver.md", "Warning\n"): "a picture of the classes",
    ("docs/operations/runbooks/corrupted-node.md", "raftsql serve: the"): "a line of the log; test_damage_drills.py",
    ("docs/operations/runbooks/disk-full.md", "raftsql serve: the"): "a line of the log; test_disk_full.py has it",
    (
        "docs/operations/deployment.md",
        "mv /etc/raftsql/new",
    ): "no TLS there; tests/security rotates certificates",
    ("docs/operations/deployment.md", "cat /etc/raftsql/new"): "as above",
    ("docs/operations/deployment.md", "kubectl "): "no Kubernetes here; tests/deploy reads the files",
    (
        "docs/operations/backup.md",
        "archive_to = ",
    ): "lines of a settings file; tests/operations/test_archive.py has them",
    ("docs/operations/runbooks/deleted-rows.md", "48213 "): "a line of the list; tests/operations/test_archive.py",
    ("docs/guides/http.md", "import { createClient }"): "tests/http/test_quickstarts.py runs it",
    ("docs/guides/http.md", "import { drizzle }"): "as above",
    ("docs/guides/http.md", "package main"): "as above",
    ("docs/guides/http.md", "use libsql"): "as above",
    ("docs/guides/grpc.md", "$ grpcurl"): "grpcurl is not a dependency; tests/database makes such calls",
    ("docs/operations/runbooks/blocked-writes.md", "raftsql unlock"): "tests/server/test_holding.py ends a transaction",
    (
        "docs/operations/runbooks/lost-quorum.md",
        "raftsql branch",
    ): "no archive there; tests/operations/test_archive.py makes branches",
    ("docs/operations/runbooks/clock-skew.md", "raftsql clock"): "tests/operations/test_clocks.py sets it",
    ("docs/internals/raft-scenarios.md", "# A voter gives"): "a script; tests/raft plays it",
    ("docs/operations/security.md", "raftsql user add NAME"): "how the commands are written; tests/security",
    ("docs/operations/security.md", '{"time": '): "a line of the audit log; tests/security has it",
    ("docs/guides/shell.md", "raftsql [URL]"): "how the command line is written",
    ("docs/guides/shell.md", ".import "): "tests/shell/test_import.py loads files",
    ("docs/guides/sqlalchemy.md", "raftsql://[user"): "how a URL is written",
    (
        "docs/operations/tracing.md",
        "raftsql serve --tracing",
    ): "tests/server/test_tracing.py traces",
    ("docs/operations/tracing.md", "INSERT t  "): "a picture of spans",
}

LOOKED_AT: Final[dict[str, str]] = {
    "make": "make says with -n that it would know how",
    "python -m": "the module's --help names every flag",
}
"""Commands of minutes or hours, by their beginning: what a test does instead."""
