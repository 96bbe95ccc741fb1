# A Prometheus configuration for the cluster in docs/operations/deployment.md.
rule_files: [alerts.yml]

scrape_configs:
  # The alert rules depend on this job name.
  - job_name: raftsql
    scrape_interval: 15s
    static_configs:
      - targets: ["10.0.0.1:4080", "10.0.0.2:4080", "10.0.0.3:4080"]
