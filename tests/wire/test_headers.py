"""What is said beside messages comes as it was meant, or not at all."""

from __future__ import annotations

import pytest

from raftsql_wire import http2


@pytest.mark.parametrize("details", ["plain", "100 % ä\n𝄞", "%41"])
def test_the_words_of_a_refusal_come_as_they_were(details: str) -> None:
    fields = http2.trailers(http2.Status.ABORTED, details)
    assert all(" " <= letter <= "~" for _, value in fields for letter in value)
    assert http2.ending(fields) == (http2.Status.ABORTED, details)


@pytest.mark.parametrize(
    ("said", "seconds"), [("5S", 5.0), ("100m", 0.1), ("1H", 3600.0), ("", None), ("-1S", None)]
)
def test_how_long_a_caller_waits(said: str, seconds: float | None) -> None:
    assert http2.seconds_in(said) == seconds
