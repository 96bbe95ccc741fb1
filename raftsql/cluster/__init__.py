"""Cluster membership, and the traffic between nodes: Raft messages, files and proxied calls."""
