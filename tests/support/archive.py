"""The archive of test clusters: its key, its flags, and times to restore."""

import time
from datetime import UTC, datetime
from pathlib import Path

KEY = b"0123456789abcdef" * 4


def write_key_file(directory: Path, key: bytes = KEY) -> str:
    """Write the archive key to a file in `directory`, and return the file's path."""
    path = directory / "archive-key"
    path.write_bytes(key + b"\n")
    return str(path)


def archive_flags(directory: Path) -> tuple[str, ...]:
    """Return the flags that make a node archive to `directory / "archive"` every second."""
    return (
        "--archive-to", str(directory / "archive"), "--archive-interval-seconds", "1",
        "--archive-key-file", write_key_file(directory),
    )  # fmt: skip


def time_between_writes() -> str:
    """Return a value for `--at` that includes all earlier writes, and no later ones.

    The log's clock counts milliseconds, and a client can connect and write within one.
    """
    now = datetime.now(UTC)
    time.sleep(0.001)
    return now.isoformat()
