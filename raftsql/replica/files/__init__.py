"""The replica's files: opening them, compacting the log, and installing a new database file."""
