"""Tests for the benchmark's command line."""

from pathlib import Path

import pytest

from benchmarks.__main__ import PLOTS, parse_arguments, write_plots
from benchmarks.results import OURS, Report, Row


def test_groups_are_included_and_excluded_by_name() -> None:
    options = parse_arguments(["--only", "writes,reads", "--without", "reads"])
    assert (options.only, options.without) == (["writes", "reads"], ["reads"])


def test_rejects_unknown_group(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        parse_arguments(["--only", "wrongs"])
    assert "wrongs: choose from writes" in capsys.readouterr().err


def test_draws_every_chart_that_has_data(tmp_path: Path) -> None:
    report = Report(lambda text: None)
    for _, _, tag, workloads, _ in PLOTS:
        for workload in workloads or ("insert of N bytes",):
            for value in (1.0, 64.0):
                report.add(
                    Row(f"{workload}, {tag} {value}", OURS, 3, 10.0, client_us=1.0,
                        servers_cpu=1.0, memory_mb=1.0, tags={tag: value})
                )  # fmt: skip
    report.add(Row(f"insert, clients {64.0}", OURS, 1, 20.0, servers_cpu=1, tags={"clients": 64.0}))
    write_plots(report, tmp_path)
    names = {file.stem for file in tmp_path.iterdir()}
    assert names == {name for name, *_ in PLOTS} | {"cluster-size", "cost-cluster-size"}


def test_skips_chart_with_one_point(tmp_path: Path) -> None:
    report = Report(lambda text: None)
    report.add(Row("insert, 1 client", OURS, 3, 10.0, tags={"clients": 1.0}))
    write_plots(report, tmp_path)
    assert list(tmp_path.iterdir()) == []
