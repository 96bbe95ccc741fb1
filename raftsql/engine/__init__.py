"""The database engine: runs SQL on SQLite, applies the Raft log, and copies and checks files."""
