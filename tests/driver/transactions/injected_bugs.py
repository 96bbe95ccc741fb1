"""Mistakes in resuming or validating a transaction, which the tests must detect."""

from __future__ import annotations

import pytest

from raftsql.engine.transactions.read_set import ReadSet
from raftsql.replica.write_queue.transactions import ClientTransaction
from raftsql_driver.transactions import remote, transcript


def no_comparison(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transcript.RowDigest, "value", lambda _: b"")


def read_set_is_skipped(patch: pytest.MonkeyPatch) -> None:
    """Skip the validation of the transactions whose queries have passed through the node."""
    _skip_read_set(patch, is_continued=False)


def read_set_is_lost_in_move(patch: pytest.MonkeyPatch) -> None:
    """Skip the validation of the transactions that began on a read stream."""
    _skip_read_set(patch, is_continued=True)


def _skip_read_set(patch: pytest.MonkeyPatch, *, is_continued: bool) -> None:
    original = ClientTransaction.reads_taken

    def reads_taken(self: ClientTransaction, term: int, index: int, read_set: ReadSet) -> None:
        original(self, term, index, ReadSet() if self.is_continued is is_continued else read_set)

    patch.setattr(ClientTransaction, "reads_taken", reads_taken)


def doubt_is_ignored(patch: pytest.MonkeyPatch) -> None:
    retries = remote.Retries
    patch.setattr(remote, "Retries", lambda *arguments, **_: retries(*arguments, idempotent=True))


def any_claim_is_honored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClientTransaction, "_check_claim", lambda *_: True)
