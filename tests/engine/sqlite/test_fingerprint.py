"""The floating-point probe gives repeatable results, and detects a one-bit difference in a
result.
"""

from __future__ import annotations

import math

import apsw
import pytest

from raftsql.engine.sqlite.fingerprint import arguments, digest, probe


def test_probe_is_repeatable() -> None:
    assert probe() == probe()


@pytest.mark.parametrize("name", ["sin", "exp", "ln", "log2", "tanh"])
def test_digest_detects_one_bit_difference(name: str) -> None:
    plain = apsw.Connection(":memory:")
    other = apsw.Connection(":memory:")

    def off_by_one_bit(value: apsw.SQLiteValue) -> float:
        result = float(plain.execute(f"SELECT {name}(?)", (value,)).fetchall()[0][0] or 0)
        return math.nextafter(result, math.inf) if value == 0.7 else result

    def exact(value: apsw.SQLiteValue) -> float:
        return float(plain.execute(f"SELECT {name}(?)", (value,)).fetchall()[0][0] or 0)

    other.create_scalar_function(name, exact, 1)
    before = digest(other)
    other.create_scalar_function(name, off_by_one_bit, 1)
    assert digest(other) != before


def test_digest_detects_different_number_formatting() -> None:
    other = apsw.Connection(":memory:")
    other.create_scalar_function("printf", lambda form, value: f"{value:.16g}", 2)
    assert digest(other) != probe()


def test_arguments_cover_full_float_range() -> None:
    numbers = arguments()
    assert len(numbers) > 300
    assert min(abs(x) for x in numbers if x) < 1e-300
    assert max(numbers) > 1e300
    assert all(math.isfinite(x) for x in numbers)
