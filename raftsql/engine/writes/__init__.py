"""Executes writes on the leader, and replays them from the log on every other node."""
