"""The archive key of test clusters."""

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
