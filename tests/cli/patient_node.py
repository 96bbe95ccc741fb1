"""`python -m tests.cli.patient_node serve ...`: a node that waits longer when it is stopped.

A stopping node normally gives its clients a few seconds, which a busy machine can exceed.
"""

import sys
from unittest.mock import patch

from raftsql.cli.main import main
from raftsql.replica import handover
from raftsql.server import serve

PROGRAM = (sys.executable, "-m", "tests.cli.patient_node")
SECONDS = 20

if __name__ == "__main__":
    with (
        patch.object(handover, "MAX_DRAIN_MS", SECONDS * 1000),
        patch.object(handover, "GRACE_MS", SECONDS * 1000),
        patch.object(serve, "GRACE_SECONDS", SECONDS),
    ):
        sys.exit(main(sys.argv[1:]))
