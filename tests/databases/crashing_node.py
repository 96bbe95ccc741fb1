"""A node that kills itself at the step that the file `crash-at` in its data directory names."""

import os
import signal
import sys
from pathlib import Path
from typing import Any

from raftsql.cli.main import main
from raftsql.databases import service, supervisor

TRIGGER = Path(sys.argv[sys.argv.index("--data-dir") + 1], "crash-at")


def reach(step: str) -> None:
    if TRIGGER.exists() and TRIGGER.read_text() == step:
        TRIGGER.unlink()
        os.kill(os.getpid(), signal.SIGKILL)


def mark(owner: Any, name: str, *, before: str = "", after: str = "") -> None:
    original = getattr(owner, name)

    async def marked(*arguments: Any) -> Any:
        reach(before)
        result = await original(*arguments)
        reach(after)
        return result

    setattr(owner, name, marked)


mark(service, "change_catalog", before="requested", after="cataloged")
mark(service.CatalogService, "_copy", after="copied")
mark(supervisor.Child, "_receive", before="spawned")
mark(service.CatalogService, "_wait_until_complete", after="joined")
mark(service.CatalogService, "_create", after="ready")
mark(supervisor.Child, "stop", after="stopped")
sys.exit(main())
