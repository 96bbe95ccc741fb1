"""Code blocks in the documentation that test_pages.py does not run."""

from typing import Final

GUIDES = "docs/guides"
OPERATIONS = "docs/operations"
RUNBOOKS = "docs/operations/runbooks"

SKIPPED: Final[dict[tuple[str, str], str]] = {
    ("*", "pip install"): "the tests use the installed packages",
    (f"{OPERATIONS}/regions.md", "raftsql:"): "an Ansible inventory, which needs several hosts",
    (f"{GUIDES}/console.md", "raftsql up --console"): "covered by tests/api/console",
    (f"{GUIDES}/django.md", "python manage.py"): "covered by tests/examples/test_library.py",
    (f"{GUIDES}/grpc.md", "$ grpcurl"): "grpcurl is not a dependency; covered by tests/api/grpc",
    (f"{GUIDES}/http.md", "import { createClient }"): "run by tests/api/http/test_quickstarts.py",
    (f"{GUIDES}/http.md", "import { drizzle }"): "run by tests/api/http/test_quickstarts.py",
    (f"{GUIDES}/http.md", "package main"): "run by tests/api/http/test_quickstarts.py",
    (f"{GUIDES}/http.md", "use libsql"): "run by tests/api/http/test_quickstarts.py",
    (f"{GUIDES}/tools.md", "raftsql run"): "Harlequin is not a dependency",
    ("docs/internals/raft-scenarios.md", "# A voter grants"): "run by tests/raft",
    (f"{OPERATIONS}/certificates.md", "mv /etc/raftsql/new"): "run by tests/operations",
    (f"{OPERATIONS}/certificates.md", "cat /etc/raftsql/new"): "run by tests/operations",
    (f"{OPERATIONS}/security.md", "groupadd "): "needs root",
    (f"{OPERATIONS}/backup.md", "(umask 077"): "the test's nodes already have an archive key",
    (f"{OPERATIONS}/encryption.md", "age"): "age is not a dependency; covered by tests/operations",
    (f"{OPERATIONS}/certificates.md", "scp "): "needs a server",
    (f"{OPERATIONS}/containers.md", ""): "needs Docker; see deploy/smoke-test.sh",
    (f"{OPERATIONS}/kubernetes.md", ""): "needs Kubernetes; see deploy/helm/acceptance.py",
    (f"{OPERATIONS}/deployment.md", ""): "needs three servers; tests/deploy checks the paths",
}
"""The reason why each block is skipped.

Each key is a page (or `*` for any page) and the first characters of the block or command.
"""
