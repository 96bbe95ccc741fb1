"""Classifies and encodes statements, without blocking the event loop.

Tokenizing SQL takes about a second per megabyte. `prepare` and `prepare_script` therefore need no
session, so that a `Parser` can run them in a thread.
"""

import asyncio
from collections.abc import Callable, Sequence

from raftsql.limits.quota import Quota
from raftsql.session.admission import LONG_BYTES
from raftsql.session.sql.errors import Category, SqlSessionError
from raftsql.session.sql.limits import check_statement_count
from raftsql_common.stored_types import Parameters, Statement
from raftsql_driver import embedded, errors
from raftsql_driver.embedded import Prepared
from raftsql_driver.sql.statements import Control, StatementTraits, statement_traits


class Parser:
    """Runs work whose duration grows with the size of a client's request."""

    def __init__(self, quota: Quota) -> None:
        self._quota = quota
        self._inline_size = 0
        """The total size of the work that has run inline since the last pause."""

    async def run[T](self, size: int, work: Callable[[], T]) -> T:
        """Return `work()`, whose input has about `size` bytes.

        Large work runs in a thread. Small work runs inline, and periodically yields to the loop.
        """
        if size > LONG_BYTES:
            return await self.in_thread(work)
        self._inline_size += size
        if self._inline_size > LONG_BYTES:
            self._inline_size = 0
            await asyncio.sleep(0)
        return work()

    async def in_thread[T](self, work: Callable[[], T]) -> T:
        """Return `work()`, which is always slow."""
        return await self._quota.in_thread(work)


def prepare(sql: str, parameters: Parameters = None) -> Prepared:
    """Classify and encode exactly one statement."""
    return embedded.prepare(sql, _traits(sql), parameters)


def prepare_script(statements: Sequence[Statement]) -> Prepared:
    """Encode statements as one atomic write.

    The result of the write contains the total number of changed rows, but no result rows.
    """
    check_statement_count(len(statements))
    for statement in statements:
        check_stateless(_traits(statement.sql))
    return embedded.prepare_script(statements)


def check_stateless(traits: StatementTraits) -> None:
    """Reject a statement whose effect would last only until the session closes."""
    if traits.control is Control.SETTING:
        raise SqlSessionError(
            f"PRAGMA {traits.argument} is a connection setting, and this request has no "
            "connection state",
        )
    check_no_transaction_control(traits)


def check_no_transaction_control(traits: StatementTraits) -> None:
    if traits.control not in (Control.NONE, Control.SETTING):
        raise SqlSessionError(
            f"{traits.keyword} is not allowed here, because a transaction can't span these "
            "requests; send its statements as a list in one request",
        )


def _traits(sql: str) -> StatementTraits:
    try:
        traits = statement_traits(sql)
    except errors.InvalidValue:
        raise
    except errors.ProgrammingError:
        raise SqlSessionError(
            "the SQL contains several statements; send them as a list of statements",
            Category.SEVERAL_STATEMENTS,
        ) from None
    if not traits.keyword:
        raise SqlSessionError("the SQL contains no statement", Category.NO_STATEMENT)
    return traits
