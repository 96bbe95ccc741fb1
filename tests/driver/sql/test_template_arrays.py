"""An array or a data frame in a template never becomes one blob, or its column names."""

import array
from collections.abc import Callable
from typing import Any

import pytest

from raftsql_driver.errors import ProgrammingError
from raftsql_driver.sql.templates import expand
from tests.driver.sql.test_templates import field, run

numpy = pytest.importorskip("numpy")


def frame(library: str) -> Any:
    return pytest.importorskip(library).DataFrame({"a": [1, 2]})


@pytest.mark.parametrize(
    ("make", "spec", "keyword"),
    [
        (lambda: numpy.array([1, 2]), "", "{value:,}"),
        (lambda: numpy.array([1, 2]), "l", "{value:l,}"),
        (lambda: numpy.array([1, 2], "float32"), "", "{value:,}"),
        (lambda: array.array("q", [1, 2]), "", "{value:,}"),
        (lambda: [numpy.array([1, 2])], ",", "single values"),
        (lambda: numpy.array(["2020-01-02"], "datetime64[D]"), ",", "become a blob"),
        (lambda: numpy.array([(1,)], [("a", int)]), ",", "become a blob"),
        (lambda: numpy.array([[1], [2]]), ",", "one column"),
        pytest.param(lambda: frame("pandas")["a"], "", "{value:,}", marks=pytest.mark.slow),
        pytest.param(lambda: frame("pandas"), ",", "column", marks=pytest.mark.slow),
        pytest.param(lambda: frame("polars"), ",", "column", marks=pytest.mark.slow),
    ],
)
def test_rejects_array_that_would_become_blobs_or_names(
    make: Callable[[], Any], spec: str, keyword: str
) -> None:
    with pytest.raises(ProgrammingError, match=keyword):
        expand(t"DELETE FROM t WHERE a NOT IN (" + field(make(), spec) + t")", None)


def test_accepts_columns_scalars_vectors_and_buffers() -> None:
    ids, vector = numpy.array([1, 2]), numpy.zeros(2, "float32")
    query = t"SELECT 2 IN ({ids:,}), {ids[0]}, length({vector}), {memoryview(b'ab')}"
    assert run(query)[1] == [(1, 1, 8, b"ab")]
