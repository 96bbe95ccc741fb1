"""Runs queries on read-only connections, in the node or in a worker process."""
