"""Networking: accepts connections on a node's ports, and opens connections to other nodes."""
