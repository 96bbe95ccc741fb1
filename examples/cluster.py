"""Provides a cluster for the examples.

If `EXAMPLE_URL` is not set, a temporary cluster is started. `RAFTSQL_URL` is ignored, because it
often names a real database.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def cluster() -> Iterator[str]:
    """Yield a cluster's URL. A temporary cluster is stopped and deleted on exit."""
    configured_url = os.environ.get("EXAMPLE_URL")
    if configured_url:
        yield configured_url
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Clean up on SIGTERM too.
    with tempfile.TemporaryDirectory(prefix="raftsql-example-") as directory:
        command = [sys.executable, "-m", "raftsql", "up", "--port", "0"]
        # Use a new session, so that Ctrl-C stops the example first and the cluster afterward.
        process = subprocess.Popen(
            [*command, "--data-dir", directory],
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            assert process.stdout is not None
            url = process.stdout.readline().strip()
            if not url:
                raise SystemExit("the cluster did not start")  # The reason is on stderr.
            yield url
        finally:
            process.terminate()
            process.wait()


def without_password(url: str) -> str:
    """Return a URL for display. Its options are left out too, as one may be the password."""
    return re.sub(r"(?<=://).*@", "", url.partition("?")[0])
