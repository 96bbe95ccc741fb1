"""Workload selection, and a smoke test of every workload."""

from pathlib import Path

import pytest

from benchmarks import interference
from benchmarks.__main__ import parse_arguments, write_plots
from benchmarks.peers.etcd import put, range_request
from benchmarks.peers.processes import NotInstalled
from benchmarks.peers.rqlite import RqliteServers
from benchmarks.peers.sqlite import SqliteFile
from benchmarks.raftsql_loads import Cluster
from benchmarks.results import Report
from benchmarks.run import measure, measured
from benchmarks.workloads import GROUPS, loads

ROOT = Path(__file__).parent.parent.parent
SECONDS = 0.1


def test_selects_groups_and_rejects_unknown_ones(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert parse_arguments(["--only", "writes,reads"]).only == ["writes", "reads"]
    with pytest.raises(SystemExit):
        parse_arguments(["--only", "wrties"])
    assert "wrties: choose from writes" in capsys.readouterr().err


def test_workload_names_are_unique() -> None:
    labels = [load.label for group in GROUPS for load in loads(group)]
    assert len(labels) == len(set(labels)) > 40


def test_every_group_is_documented() -> None:
    text = (ROOT / "docs/reference/benchmarks.md").read_text()
    options = parse_arguments([])
    missing = [group for group in (*GROUPS, *options.peers) if f"`{group}`" not in text]
    assert not missing


@pytest.mark.e2e
def test_missing_peer_is_skipped_with_note(tmp_path: Path) -> None:
    with pytest.raises(NotInstalled, match="rqlite"):
        RqliteServers(tmp_path / "rqlited", 3)


def test_etcd_requests_are_protobuf() -> None:
    assert put(7, b"v") == b"/etcdserverpb.KV/Put\0\n\x0bfoo00000007\x12\x01v"
    assert put(7, b"v" * 300).endswith(b"\x12\xac\x02" + b"v" * 300)
    assert range_request(7, local=True).endswith(b"foo00000007\x38\x01")


@pytest.mark.e2e
def test_sqlite3_runs_every_workload() -> None:
    report = Report(lambda text: None)
    for group in GROUPS:
        if group not in ("processes", "row-size"):
            with SqliteFile() as servers:
                measure(report, servers, 1, group, 0.001)
    assert {"insert, 1 client", "batch of 10"} <= {row.workload for row in report.rows}
    assert not report.notes


@pytest.mark.e2e
@pytest.mark.slow
def test_every_workload_runs_on_real_cluster(tmp_path: Path) -> None:
    report = Report(lambda text: None)
    chosen = [next(iter(loads(group))) for group in GROUPS]
    chosen += [load for load in loads("reads") if load.clients == 1]
    chosen += [load for load in loads("writes") if load.clients == 8]
    chosen += [load for load in loads("ranges") if load.work.kind == "big"]
    with Cluster(3) as cluster:
        cluster.clients[0].fill()
        for load in chosen:
            row = measured(cluster, cluster.clients[0], load, 3, SECONDS, report)
            assert row is not None, report.notes
            assert row.rate > 0
            report.add(row)
        for row in interference.background_work(cluster, 1, SECONDS):
            report.add(row)
            assert row.p50 > 0, "no write succeeded"
    report.compare(3)
    write_plots(report, tmp_path)
    assert (tmp_path / "clients-inserts.svg").exists()
    assert "open-loop inserts during a join, 1 MB" in report.table()
