"""Mistakes in replaying a transaction, which the tests must detect."""

import pytest

from raftsql.replica.write_queue.scheduled_transaction import ScheduledTransaction
from raftsql_driver.transactions import transaction_client, transcript


def no_comparison(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transcript.RowDigest, "value", lambda _: b"")


def doubt_is_ignored(patch: pytest.MonkeyPatch) -> None:
    retries = transaction_client.Retries
    patch.setattr(
        transaction_client, "Retries", lambda *arguments, **_: retries(*arguments, idempotent=True)
    )


def any_claim_is_honored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ScheduledTransaction, "_check_claim", lambda *_: True)
