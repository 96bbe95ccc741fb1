# Rules for Prometheus; docs/operations/monitoring.md says what to do about each.
groups:
  - name: raftsql
    rules:
      - alert: RaftsqlNodeDown
        expr: up{job="raftsql"} == 0 or raftsql_up == 0
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} does not answer, or has stopped"}
      - alert: RaftsqlNoLeader
        expr: max by (job) (raftsql_raft_is_leader) == 0
        for: 30s
        labels: {severity: critical}
        annotations: {summary: "the cluster has no leader: writes fail"}
      - alert: RaftsqlNotReady
        expr: raftsql_ready == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} is up but not ready; see its /readyz"}
      - alert: RaftsqlRepairs
        expr: increase(raftsql_repairs_total[1h]) > 0
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} has repaired its database; its log says why"}
      - alert: RaftsqlRepairAwaitsMajority
        expr: raftsql_repair_awaits_majority == 1
        for: 1m
        labels: {severity: critical}
        annotations: {summary: "{{ $labels.instance }} has diverged, and no majority of voters agrees on the data"}
      - alert: RaftsqlLeaderChangesOften
        expr: increase(raftsql_raft_leader_changes_total[15m]) > 4
        labels: {severity: warning}
        annotations: {summary: "the leader changes often"}
      - alert: RaftsqlMemberLags
        expr: raftsql_raft_peer_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "member {{ $labels.peer }} does not keep up"}
      - alert: RaftsqlMemberSilent
        expr: raftsql_raft_peer_heard_seconds > 10
        labels: {severity: warning}
        annotations: {summary: "member {{ $labels.peer }} does not answer the leader"}
      - alert: RaftsqlSlowDisk
        expr: histogram_quantile(0.99, rate(raftsql_journal_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "the journal's disk on {{ $labels.instance }} is slow"}
      - alert: RaftsqlArchiveOld
        expr: raftsql_archive_age_seconds > 600
        labels: {severity: warning}
        annotations: {summary: "the archive lacks the writes of the last ten minutes; raftsql status says why"}
      - alert: RaftsqlArchiveFails
        expr: raftsql_archive_failed == 1
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "the archive does not get the log or a copy; raftsql status says why"}
      - alert: RaftsqlCertificateEnds
        expr: raftsql_certificate_expires_time_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations: {summary: "the certificate that {{ $labels.instance }} shows to {{ $labels.side }} expires within two weeks"}
      - alert: RaftsqlNodesDiffer
        expr: raftsql_verify_equal == 0
        labels: {severity: critical}
        annotations: {summary: "raftsql verify found nodes with different rows"}
      - alert: RaftsqlClockOff
        expr: abs(raftsql_clock_off_seconds) > 10
        for: 1m
        labels: {severity: warning}
        annotations: {summary: "the clock of {{ $labels.instance }} differs from the other nodes'"}
      - alert: RaftsqlTimeStandsStill
        expr: raftsql_log_clock_ahead_seconds > 60
        labels: {severity: warning}
        annotations: {summary: "CURRENT_TIMESTAMP stands still: a clock was ahead"}
