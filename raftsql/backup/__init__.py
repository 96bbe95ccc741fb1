"""Backups, restores, and the continuous archive for point-in-time recovery."""
