"""Simulated builds, for runs in which nodes restart with a different build."""

from pathlib import Path
from typing import Final, NamedTuple

import apsw

from raftsql.engine.apply import StateMachine

CREATE_COMPUTED: Final = "CREATE TABLE computed (id INTEGER PRIMARY KEY, value)"

INSERT_COMPUTED: Final = "INSERT INTO computed (value) VALUES (sin(1))"
"""A statement that has the same result on all builds, but stores a build-specific value."""

UPDATE_COMPUTED: Final = "UPDATE computed SET value = 0 WHERE id = 1 AND sin(1) < 0.5"
"""A statement whose row count depends on the build.

It can't make a later write fail, so no choice of the operator may lose an acknowledged write.
"""


class Build(NamedTuple):
    id: int
    sine: float
    """The value that `sin` returns for any argument."""


BUILDS: Final = (Build(1, 0.25), Build(2, 0.25), Build(3, 0.75))
"""The first two builds store equal values, as most real builds do."""

EQUIVALENT_BUILDS: Final = BUILDS[:2]


class BuildStateMachine(StateMachine):
    """A state machine that behaves like a given build."""

    def __init__(self, path: Path, build: Build) -> None:
        self._sine = build.sine
        super().__init__(path, "")
        self.build = build.id

    def _connect(self) -> None:
        super()._connect()
        self.connection.create_scalar_function(
            "sin", lambda _: self._sine, 1, deterministic=True, flags=apsw.SQLITE_INNOCUOUS
        )
