"""Decides where a request goes, and when it is retried so that it is applied exactly once."""
