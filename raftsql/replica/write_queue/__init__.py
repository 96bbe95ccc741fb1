"""Schedules writes and transactions on the leader, and proposes them to Raft."""
