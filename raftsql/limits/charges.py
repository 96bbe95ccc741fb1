"""The memory that requests are charged for. A reader uses this without the rest of `quota`."""

from __future__ import annotations

from typing import Final, Protocol

REQUEST_BYTES: Final = 8 << 10
"""The fixed charge for a request, a transaction or a watch."""

VALUE_BYTES: Final = 64
"""The charge for each decoded parameter, row or name, in addition to its encoded size."""

QUOTA_EXCEEDED: Final = (
    "quota exceeded: this user has too many connections, requests or unread responses on this node;"
    " try again later"
)


class Charges(Protocol):
    """The bytes that are charged to one user. `Quota` documents the methods."""

    def fits(self, size: int, *, has_begun: bool = False) -> bool: ...

    def charge(self, size: int) -> None: ...

    def release(self, size: int) -> None: ...
