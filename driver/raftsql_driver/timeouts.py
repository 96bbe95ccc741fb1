"""Per-connection overrides of the server's statement and transaction timeouts.

The connection sends its timeouts with each statement, so the timeouts survive a change of leader.
If a timeout is higher than the user is allowed, the server caps the value.
"""

import math
from typing import Final

from msgspec import structs

from raftsql_common.request_options import TIMEOUT_PRAGMAS, UNSET_TIMEOUTS, Timeouts
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.errors import ProgrammingError

MIGRATION_MS: Final = 3_600_000
"""The value in milliseconds to which Django and Alembic migrations increase the timeouts."""

REDIRECT_MS: Final = 3_600_000
"""How long a redirected program may pause, in milliseconds, if it blocks no writer or has run
BEGIN EXCLUSIVE."""

_MAX_DIGITS: Final = 12


def from_options(options: ConnInfo) -> Timeouts:
    """Return the timeouts in a connection's options."""
    seconds = (
        options.statement_timeout,
        options.transaction_timeout,
        options.idle_transaction_timeout,
    )
    if not any(seconds):
        return UNSET_TIMEOUTS
    return Timeouts(*(math.ceil(value * 1000) for value in seconds))


def after_pragma(current: Timeouts, name: str, value: str) -> Timeouts:
    """Return the timeouts after `PRAGMA name = value`. Raise ProgrammingError for a bad value."""
    if not value.isdecimal() or len(value) > _MAX_DIGITS:
        raise ProgrammingError(
            f"invalid value for PRAGMA {name}: {value!r}; use a whole number of milliseconds, or 0"
            " for the server's default"
        )
    changed = structs.replace(current, **{TIMEOUT_PRAGMAS[name]: int(value)})
    return UNSET_TIMEOUTS if changed == UNSET_TIMEOUTS else changed


def for_redirect(current: Timeouts) -> Timeouts:
    """Return the timeouts for a program that was written for SQLite, which has none.

    A node still releases everything when the program's connection closes or stops responding to
    TCP keepalives, and the ordinary timeouts apply as soon as another writer waits.
    """
    return structs.replace(current, uncontended_ms=REDIRECT_MS)


def for_exclusive(current: Timeouts) -> Timeouts:
    """Return the timeouts for a redirected BEGIN EXCLUSIVE. Values that were chosen are kept."""
    return structs.replace(
        current,
        transaction_ms=current.transaction_ms or REDIRECT_MS,
        idle_ms=current.idle_ms or REDIRECT_MS,
    )


def for_migration(current: Timeouts) -> Timeouts:
    """Return the timeouts for a migration. Values that are already higher are kept."""
    raised = {name: max(getattr(current, name), MIGRATION_MS) for name in TIMEOUT_PRAGMAS.values()}
    return structs.replace(current, **raised)
