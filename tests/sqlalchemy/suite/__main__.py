"""Run SQLAlchemy's dialect suite on a three-node cluster, or on plain SQLite for comparison.

python -m tests.sqlalchemy.suite [--aio | --sqlite | --pysqlite] [PYTEST_ARGUMENTS]
"""

import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.nodes import Nodes

HERE = Path(__file__).parent


def main(arguments: list[str]) -> int:
    """Run the suite and return pytest's exit status."""
    driver = "raftsql"
    for flag in ("--aio", "--sqlite", "--pysqlite"):
        if flag in arguments:
            arguments.remove(flag)
            driver = flag.removeprefix("--")
    if driver == "pysqlite":
        with tempfile.TemporaryDirectory() as directory:
            return _suite(f"sqlite:///{directory}/suite.db", arguments)
    with Nodes(3) as nodes:
        hosts = "&".join(f"host={address}" for address in nodes.addresses)
        scheme = {"aio": "raftsql+aio", "sqlite": "sqlite+raftsql"}.get(driver, driver)
        return _suite(f"{scheme}://?{hosts}", arguments)


def _suite(url: str, arguments: list[str]) -> int:
    command = [sys.executable, "-m", "pytest", "-q", "-c", str(HERE / "setup.cfg"), str(HERE)]
    return subprocess.run([*command, "--dburi", url, *arguments], cwd=HERE).returncode


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
