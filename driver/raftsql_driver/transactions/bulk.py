"""Makes `executemany` atomic under autocommit.

The rows are sent in chunks, and a node applies each chunk atomically. To apply several chunks
atomically, the driver wraps them in a transaction that the application never sees.

The driver encodes all rows into a spool before the transaction begins. A slow iterator therefore
can't keep the write lock held, and the chunks can be sent again after a leader failure.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from raftsql_common.frames import Begin, Run
from raftsql_common.request_options import MAX_TRANSACTION_BYTES
from raftsql_common.spool import Spool
from raftsql_common.stored_types import Done
from raftsql_driver.errors import (
    DataError,
    Error,
    OperationalError,
    TransactionLost,
    raise_if_time_limit,
)
from raftsql_driver.failover.retries import KnownClusterState, StatementResult, write
from raftsql_driver.sql.conversion import Chunk
from raftsql_driver.steps import Pause, Steps
from raftsql_driver.transactions.retries import MAX_RETRIES, TransactionRetries
from raftsql_driver.transactions.transaction_client import TransactionClient


class SpooledChunks:
    """The encoded chunks of one `executemany` call, which are stored in case of a retry."""

    def __init__(self) -> None:
        self._spool = Spool()
        self._ends: list[int] = []

    def __len__(self) -> int:
        return len(self._ends)

    def __iter__(self) -> Iterator[Chunk]:
        return map(Chunk, self._ends, self._spool)

    def extend(self, chunks: Iterable[Chunk]) -> Steps[None]:
        """Add chunks. Raises DataError if they don't fit in one transaction."""
        for chunk in chunks:
            if self._spool.size + len(chunk.body) > MAX_TRANSACTION_BYTES:
                raise DataError(
                    f"transaction too large: the first {chunk.end} rows of executemany() exceed the"
                    f" maximum of {MAX_TRANSACTION_BYTES} bytes, so no rows were written; split"
                    " the rows over several calls"
                )
            try:
                self._spool.append(chunk.body)
            except OSError as error:
                raise_if_time_limit(error)
                raise OperationalError(
                    f"cannot store the rows of executemany() in a temporary file: {error}; free"
                    " some disk space, or set TMPDIR to another directory"
                ) from error
            self._ends.append(chunk.end)
            if len(self) > 1:
                yield Pause(0.0)  # Encoding many rows must not block an event loop.

    def close(self) -> None:
        self._spool.close()


def write_all(
    state: KnownClusterState,
    chunks: SpooledChunks,
    make_run: Callable[[bytes], Run],
    next_deadline: Callable[[], float],
) -> Steps[StatementResult]:
    """Commit the chunks atomically and exactly once, and return their combined result.

    `make_run` builds the request for a chunk. `next_deadline` returns the deadline for a request.
    """
    if len(chunks) == 1:
        (chunk,) = chunks
        return (yield from write(state, make_run(chunk.body), next_deadline()))
    retries = TransactionRetries(MAX_RETRIES, lambda error: True)
    while True:
        try:
            return (yield from _write_in_transaction(state, chunks, make_run, next_deadline))
        except TransactionLost as error:  # The transaction was not committed, so a retry is safe.
            if (delay := retries.next_delay(error)) is None:
                raise
        yield Pause(delay)


def _write_in_transaction(
    state: KnownClusterState,
    chunks: Iterable[Chunk],
    make_run: Callable[[bytes], Run],
    next_deadline: Callable[[], float],
) -> Steps[StatementResult]:
    transaction = TransactionClient(state, Begin.IMMEDIATE)
    transaction.transcript.discard("executemany() repeats its own transaction")
    results: list[Done] = []
    rows_sent = 0
    try:
        for chunk in chunks:
            run = make_run(chunk.body)
            result = yield from transaction.execute(run, next_deadline(), reads=False)
            assert result.done is not None, "executemany returns no rows"
            results.append(result.done)
            rows_sent = chunk.end
        index = yield from transaction.commit(next_deadline())
    except Error as error:
        error._has_ended = False  # This flag refers to the application's own transaction.
        if error.row >= 0:
            error.row += rows_sent
        yield from transaction.rollback()
        raise
    except BaseException:  # The caller was interrupted, so don't wait for the rollback.
        if transaction.open:
            yield transaction.abort()
        raise
    return StatementResult(_combine(results), None, index, result.node, result.serial)


def _combine(results: Sequence[Done]) -> Done:
    """Merge the results of the chunks into a single result for the whole `executemany` call."""
    counted = [done.counted or (done.changes, done.changes) for done in results]
    return Done(
        changes=sum(done.changes for done in results),
        last_insert_rowid=results[-1].last_insert_rowid,
        counted=(counted[-1][0], sum(added for _, added in counted)),
    )
