"""Tests for passing NumPy float32 arrays as vector parameters."""

import struct

import pytest

import raftsql
from raftsql_driver.sql.conversion import parameters

numpy = pytest.importorskip("numpy")


@pytest.mark.parametrize("dtype", ["<f4", ">f4"])
def test_array_becomes_little_endian_blob(dtype: str) -> None:
    column = numpy.array([[1, 2], [3, 4]], dtype)[:, 0]
    assert parameters("", [column]) == [struct.pack("<2f", 1, 3)]


@pytest.mark.parametrize("element", ["nan", "inf"])
def test_rejects_vector_that_is_not_finite(element: str) -> None:
    with pytest.raises(raftsql.DataError):
        parameters("", [numpy.array([1, float(element)], "float32")])


def test_other_arrays_are_plain_buffers_as_in_sqlite3() -> None:
    array = numpy.array([float("nan")], "float64")
    assert parameters("", [array]) == [array.tobytes()]
