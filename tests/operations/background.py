"""Base class for workloads that run in background threads during a test."""

import threading


class BackgroundThreads:
    """A group of threads that are stopped and joined when the `with` block exits."""

    def __init__(self) -> None:
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []

    def _start(self) -> None:
        for thread in self._threads:
            thread.start()

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(60)
