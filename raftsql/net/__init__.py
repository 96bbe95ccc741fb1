"""Networking: accepts and opens connections, and limits those that have not authenticated."""
