"""SQLite in the application's process, for local reads and Python functions."""
