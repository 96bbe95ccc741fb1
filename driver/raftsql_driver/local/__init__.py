"""Local reads, which run in this process on the database file of a node on the same host."""
