"""Runs queries on read-only connections, in a reader or for the node itself."""
