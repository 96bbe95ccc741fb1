"""Evaluates the alert rules with `promtool test rules`, on one simulated cluster for each fault."""

import shutil
import subprocess
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest
import yaml

RULES = Path(__file__).parents[2] / "deploy/prometheus/alerts.yml"
EVALUATION_SECONDS = 15
END_SECONDS = 40 * 60
DAY = 86400

type Metrics = Mapping[str, float | Callable[[int], float] | None]
"""The value of each series: a constant, a function of the time in seconds, or None if absent."""

needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool")

HEALTHY: Metrics = {
    "up": 1,
    "raftsql_up": 1,
    "raftsql_ready": 1,
    "raftsql_unplanned_restart": 1,
    "raftsql_start_time_seconds": -3601,
    "raftsql_raft_is_leader": 1,
    'raftsql_raft_is_leader{instance="b"}': 0,
    'raftsql_raft_role{role="leader"}': 1,
    'raftsql_raft_role{instance="b",role="follower"}': 1,
    'raftsql_raft_role{instance="c",role="follower"}': 0,
    'raftsql_raft_role{instance="c",role="learner"}': 1,
    "raftsql_repairs_total": 1,
    "raftsql_repair_blocked": 0,
    "raftsql_raft_leader_changes_total": lambda now: 5 if now < 1200 else 9,
    "raftsql_raft_leader_link_slow": 0,
    "raftsql_raft_commit_index": lambda now: 1000 * now,
    'raftsql_raft_peer_lag_entries{peer="2"}': 1900,
    'raftsql_raft_peer_last_contact_seconds{peer="2"}': 9,
    "raftsql_write_lock_blocked_seconds_total": lambda now: now / 25,
    "raftsql_read_snapshots_waiting": 0,
    'raftsql_impaired{reason="slow_disk"}': 0,
    'raftsql_impaired{reason="vacuum"}': 1,
    'raftsql_journal_sync_duration_seconds_bucket{le="0.1"}': lambda now: 995 * now,
    'raftsql_journal_sync_duration_seconds_bucket{le="1"}': lambda now: 1000 * now,
    'raftsql_journal_sync_duration_seconds_bucket{le="+Inf"}': lambda now: 1000 * now,
    "raftsql_archive_age_seconds": 590,
    'raftsql_job_failing{name="archive_log"}': 0,
    'raftsql_job_failing{instance="b",name="archive_log"}': 0,
    'raftsql_job_overdue{name="archive_log"}': 0,
    "raftsql_database_wal_size_bytes": 2**30,
    "raftsql_database_size_bytes": 500,
    "raftsql_disk_reserve_bytes": 100,
    "raftsql_disk_free_bytes": 700,
    "raftsql_disk_full": 0,
    'raftsql_certificate_expiry_timestamp_seconds{side="peers"}': 31 * DAY,
    "raftsql_verify_equal": 1,
    "raftsql_clock_offset_seconds": -9,
    "raftsql_log_clock_ahead_seconds": 59,
}
"""A cluster that is just below every threshold. A series belongs to node `a` by default."""

FAULTS: dict[str, Metrics] = {
    "RaftsqlNodeDown": {"raftsql_up": 0},
    "RaftsqlUnplannedRestart": {"raftsql_start_time_seconds": 0},
    "RaftsqlNoLeader": {"raftsql_raft_is_leader": 0},
    "RaftsqlNotReady": {"raftsql_ready": 0},
    "RaftsqlNodeRepaired": {"raftsql_repairs_total": lambda now: 1 if now < 600 else 2},
    "RaftsqlRepairBlocked": {"raftsql_repair_blocked": 1},
    "RaftsqlFrequentLeaderChanges": {
        "raftsql_raft_leader_changes_total": lambda now: 5 if now < 1800 else 10
    },
    "RaftsqlSlowLeaderLink": {"raftsql_raft_leader_link_slow": 1},
    "RaftsqlMemberLagging": {'raftsql_raft_peer_lag_entries{peer="2"}': 2100},
    "RaftsqlMemberUnresponsive": {'raftsql_raft_peer_last_contact_seconds{peer="2"}': 11},
    "RaftsqlWritesBlocked": {"raftsql_write_lock_blocked_seconds_total": lambda now: now / 15},
    "RaftsqlReadsBlocked": {"raftsql_read_snapshots_waiting": 1},
    "RaftsqlSickDisk": {'raftsql_impaired{reason="slow_disk"}': 1},
    "RaftsqlSlowDisk": {
        'raftsql_journal_sync_duration_seconds_bucket{le="0.1"}': lambda now: 980 * now
    },
    "RaftsqlArchiveStale": {"raftsql_archive_age_seconds": 610},
    "RaftsqlVoterNotArchiving": {'raftsql_job_failing{instance="b",name="archive_log"}': None},
    "RaftsqlJobFailing": {'raftsql_job_failing{name="archive_log"}': 1},
    "RaftsqlJobOverdue": {'raftsql_job_overdue{name="archive_log"}': 1},
    "RaftsqlLargeWal": {"raftsql_database_wal_size_bytes": 2**30 + 1},
    "RaftsqlLowDiskSpace": {"raftsql_disk_free_bytes": 699},
    "RaftsqlDiskFull": {"raftsql_disk_full": 1},
    "RaftsqlCertificateExpiring": {
        'raftsql_certificate_expiry_timestamp_seconds{side="peers"}': 29 * DAY
    },
    "RaftsqlReplicasDiverged": {"raftsql_verify_equal": 0},
    "RaftsqlClockSkew": {"raftsql_clock_offset_seconds": -11},
    "RaftsqlLogClockAhead": {"raftsql_log_clock_ahead_seconds": 61},
}
"""For each alert, the difference from a healthy cluster that raises it."""


def input_series(job: str, changes: Metrics, interval: int) -> list[dict[str, str]]:
    """Return the scrapes of a cluster that is healthy apart from `changes`."""
    scrapes = range(0, END_SECONDS + 1, interval)
    series = []
    for selector, value in {**HEALTHY, **changes}.items():
        if value is None:
            continue
        name, _, labels = selector.removesuffix("}").partition("{")
        instance = "" if "instance=" in labels else 'instance="a",'
        series.append(
            {
                "series": f'{name}{{job="{job}",database="main",{instance}{labels}}}',
                "values": " ".join(
                    str(value(now) if callable(value) else value) for now in scrapes
                ),
            }
        )
    return series


def check(
    directory: Path, interval: int, jobs: dict[str, Metrics], query: str, alerts: dict[str, str]
) -> None:
    """Check that `query` finally returns exactly `alerts`, which maps a job to its alert."""
    expected = [
        {"labels": f'{{job="{job}",alertname="{alert}"}}', "value": 1}
        for job, alert in alerts.items()
    ]
    test = {
        "interval": f"{interval}s",
        "input_series": [each for job in jobs for each in input_series(job, jobs[job], interval)],
        "promql_expr_test": [
            {
                "expr": f"group by (job, alertname) ({query})",
                "eval_time": f"{END_SECONDS}s",
                "exp_samples": expected,
            }
        ],
    }
    suite = {
        "rule_files": [str(RULES)],
        "evaluation_interval": f"{EVALUATION_SECONDS}s",
        "tests": [test],
    }
    (directory / "test.yml").write_text(yaml.safe_dump(suite))
    command = ["promtool", "test", "rules", "test.yml"]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_every_alert_has_a_fault() -> None:
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    assert set(FAULTS) == {rule["alert"] for rule in group["rules"]}


# A scrape may take 10 seconds, so at an interval of a minute, the newest sample can be 70 s old.
@needs_promtool
@pytest.mark.e2e
@pytest.mark.parametrize("interval", [15, 60, 70])
def test_each_fault_keeps_only_its_own_alert_firing(tmp_path: Path, interval: int) -> None:
    jobs = FAULTS | {"raftsql": {"up": 0}}
    alerts = {alert: alert for alert in FAULTS} | {"raftsql": "RaftsqlNodeDown"}
    evaluations = 5 * 60 // EVALUATION_SECONDS
    without_a_break = f'count_over_time(ALERTS{{alertstate="firing"}}[299s]) == {evaluations}'
    check(tmp_path, interval, jobs, without_a_break, alerts)


@needs_promtool
@pytest.mark.e2e
@pytest.mark.parametrize("interval", [15, 60])
def test_healthy_cluster_and_brief_events_raise_no_alert(tmp_path: Path, interval: int) -> None:
    def in_one_scrape(value: float, otherwise: float) -> Callable[[int], float]:
        return lambda now: value if now == 600 else otherwise

    jobs: dict[str, Metrics] = {
        "healthy": {},
        "raftsql": {"up": in_one_scrape(0, 1), "raftsql_ready": in_one_scrape(0, 1)},
        "election": {"raftsql_raft_is_leader": in_one_scrape(0, 1)},
        "waiting-read": {"raftsql_read_snapshots_waiting": in_one_scrape(1, 0)},
        "burst": {'raftsql_raft_peer_lag_entries{peer="2"}': in_one_scrape(500_000, 0)},
    }
    ever = f'count_over_time(ALERTS{{alertstate="firing"}}[{END_SECONDS}s])'
    check(tmp_path, interval, jobs, ever, {})
