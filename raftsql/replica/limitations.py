"""What keeps a replica from serving, and how that is expressed to the Raft core and to people."""

from enum import Enum, auto
from typing import Final

from raftsql.raft.fitness import FreeSpace
from raftsql.raft.interface import ReportInputs
from raftsql.raft.messages import Impairment


class Limitation(Enum):
    """A fact about the replica that the Raft core can't measure."""

    STUCK = auto()
    VACUUM = auto()
    AWAITS_FILE = auto()
    """The file of a committed restore has not arrived."""
    STOPPING = auto()


_IMPAIRMENTS: Final = {
    Limitation.STUCK: Impairment.STUCK,
    Limitation.VACUUM: Impairment.VACUUM,
    Limitation.AWAITS_FILE: Impairment.BEHIND,
    Limitation.STOPPING: Impairment.STOPPING,
}

_DESCRIPTIONS: Final = {
    Impairment.NONE: "can serve",
    Impairment.STUCK: "is waiting for a repair",
    Impairment.HUNG_DISK: "has a disk that is not responding",
    Impairment.VACUUM: "is running VACUUM",
    Impairment.SLOW_DISK: "has a disk that is much slower than the other nodes' disks",
    Impairment.BEHIND: "is still applying earlier writes",
    Impairment.STOPPING: "is stopping",
}


def describe_impairment(impairment: Impairment) -> str:
    """Return the description that follows "the node" or "node 2" in a message."""
    return _DESCRIPTIONS[impairment]


class Limitations:
    """The current limitations of a replica. Each change is reported to the Raft core."""

    def __init__(self, node: ReportInputs) -> None:
        self._node = node
        self._limitations: set[Limitation] = set()
        self.space = FreeSpace.ENOUGH

    def __contains__(self, limitation: Limitation) -> bool:
        return limitation in self._limitations

    def set(self, limitation: Limitation, applies: bool) -> None:
        if applies == (limitation in self._limitations):
            return
        self._limitations ^= {limitation}
        self._report()

    def set_space(self, space: FreeSpace) -> None:
        if space is not self.space:
            self.space = space
            self._report()

    def _report(self) -> None:
        impairments = [_IMPAIRMENTS[each] for each in self._limitations]
        self._node.report_impairment(min(impairments, default=Impairment.NONE), space=self.space)
