"""A node whose quota has no room for a statement that names the savepoint `over_quota`."""

import sys
from typing import Any
from unittest.mock import patch

from raftsql.cli.main import main
from raftsql.limits.quota import Quota
from raftsql.session.client_stream import ClientStream
from raftsql_common.frames import Run

_run = ClientStream._run


def run_within_quota(self: ClientStream, run: Run, admitted: Any) -> None:
    if b"SAVEPOINT over_quota" in run.body and self._database.group.leads:
        with patch.object(Quota, "fits", return_value=False):
            return _run(self, run, admitted)
    return _run(self, run, admitted)


if __name__ == "__main__":
    ClientStream._run = run_within_quota  # type: ignore[method-assign]
    sys.exit(main(sys.argv[1:]))
