"""Local reads, which run on the database file of a node on the same host."""
