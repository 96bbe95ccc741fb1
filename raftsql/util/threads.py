"""A thread for blocking work that must not run in the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")


class JobThread(ThreadPoolExecutor):
    """A single thread that runs blocking jobs in order."""

    def __init__(self, name: str) -> None:
        super().__init__(1, thread_name_prefix=name)

    async def run(self, job: Callable[..., T], *arguments: Any) -> T:
        """Run a job and return its result. Cancelling the caller doesn't stop the job."""
        return await asyncio.get_running_loop().run_in_executor(self, job, *arguments)
