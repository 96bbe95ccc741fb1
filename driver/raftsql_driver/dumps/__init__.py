"""Copies a database out of the cluster, and loads SQLite's dumps into it."""
