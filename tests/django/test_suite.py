"""The runner for Django's own suite, tested with a stub suite."""

from pathlib import Path

import pytest

from tests.django.__main__ import all_labels, read, run_missing, table

pytestmark = pytest.mark.e2e

RUNTESTS = """
import os, sys
label = sys.argv[-1]
with open("ran", "a") as ran:
    ran.write(label + " ")
if label != "broken":
    with open(os.environ["RAFTSQL_SUITE_COUNTS"], "w") as counts:
        counts.write("7 1 0 2 0")
"""


def test_run_resumes_with_labels_that_have_no_result(tmp_path: Path) -> None:
    for label in ("basic", "broken", "lookup", "gis_tests"):
        (tmp_path / "tests" / label).mkdir(parents=True)
        (tmp_path / "tests" / label / "__init__.py").touch()
    (tmp_path / "tests" / "runtests.py").write_text(RUNTESTS)
    results = tmp_path / "results"
    results.write_text("basic\t80\t0\t0\t1\t0\t9\n")
    run_missing(tmp_path, all_labels(tmp_path), ("", ""), results)
    assert (tmp_path / "tests" / "ran").read_text() == "broken lookup "
    numbers = {label: counts[:-1] for label, counts in read(results).items()}
    assert numbers == {
        "basic": [80, 0, 0, 1, 0],
        "broken": [0, 0, 1, 0, 0],
        "lookup": [7, 1, 0, 2, 0],
    }
    *_, totals = table(read(results)).splitlines()
    assert totals.startswith("3 labels ")
    assert totals.split()[2:-1] == ["87", "1", "1", "3", "0"]
