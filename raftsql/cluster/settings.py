"""The settings with which a node finds its cluster and describes itself to the other members."""

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol


class ClusterSettings(Protocol):
    """The part of `server.settings.ServeSettings` that this package reads."""

    @property
    def data_dir(self) -> Path: ...

    @property
    def node_id(self) -> int | None: ...

    @property
    def listen(self) -> str: ...

    @property
    def advertise(self) -> str: ...

    @property
    def join(self) -> Sequence[str]: ...

    @property
    def other_join_addresses(self) -> Sequence[str]: ...

    @property
    def bootstrap_expect(self) -> int | None: ...

    @property
    def auto_replace(self) -> bool: ...

    @property
    def learner(self) -> bool: ...

    @property
    def priority(self) -> int: ...

    @property
    def lease_ms(self) -> int: ...

    @property
    def max_drift_ms(self) -> int: ...
