"""Queries that run in this process: on the file of a node on the same host, or on a `copy`."""
