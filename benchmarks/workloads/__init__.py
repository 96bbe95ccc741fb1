"""The workloads. All SQL is valid in both SQLite and PostgreSQL."""
