"""Schedules queries and change feeds, in the event loop or on worker processes."""
