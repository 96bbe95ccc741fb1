"""`python -m tests.operations.skewed_node serve ...`: a node with a skewed wall clock.

The offset, in seconds, is read from a `.skew` file next to the data directory.
"""

import sys
import time
from importlib import import_module
from pathlib import Path

from raftsql.cli.main import main
from raftsql.databases import supervisor


def inject(path: Path) -> None:
    """Patch the wall clock to add the offset that is stored in `path`."""
    real_time_ns = time.time_ns

    def offset_ns() -> int:
        try:
            return int(path.read_text() or 0) * 10**9
        except OSError:
            return 0

    time.time_ns = lambda: real_time_ns() + offset_ns()
    time.time = lambda: time.time_ns() / 1e9


if __name__ == "__main__":
    if sys.argv[1] == "child":
        inject(Path(sys.argv[2]))
        import_module("raftsql.databases.child").main()
    skew = Path(sys.argv[sys.argv.index("--data-dir") + 1]).with_suffix(".skew")
    inject(skew)
    supervisor.COMMAND = (sys.executable, "-m", __spec__.name, "child", str(skew))  # type: ignore[assignment]
    sys.exit(main(sys.argv[1:]))
