"""The floating-point probe gives repeatable results, and detects a one-bit difference in a
result.
"""

import math
import os
import platform
import subprocess
import sys

import apsw
import pytest

from raftsql.engine.sqlite.fingerprint import arguments, build_id, digest, probe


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


def test_build_depends_on_architecture(monkeypatch: pytest.MonkeyPatch) -> None:
    builds = set()
    for machine in "x86_64", "aarch64":
        monkeypatch.setattr(platform, "machine", machine.__str__)
        builds.add(build_id.__wrapped__())
    assert len(builds) == 2


BUILD_AND_RESULTS = """
import math
from raftsql.engine.sqlite.fingerprint import build_id
print(build_id(), hash(tuple(f(n / 1000) for n in range(20_000) for f in (math.sin, math.exp))))
"""


@pytest.mark.e2e
def test_build_differs_if_results_differ_without_fma() -> None:
    """On x86, glibc then uses the code for a processor without FMA. Elsewhere, nothing changes."""
    command = [sys.executable, "-c", BUILD_AND_RESULTS]
    without_fma = os.environ | {"GLIBC_TUNABLES": "glibc.cpu.hwcaps=-FMA,-AVX2,-FMA4"}
    build, results = subprocess.check_output(command).split()
    other_build, other_results = subprocess.check_output(command, env=without_fma).split()
    assert (build == other_build) == (results == other_results)
