"""Compiles, checks and runs one statement on the writer connection."""
