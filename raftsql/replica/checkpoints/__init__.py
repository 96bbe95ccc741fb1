"""Checkpoints, which make the database durable and keep its WAL small.

`rules.py` makes the decisions, `jobs.py` has the work of the threads, and `runner.py` connects the
two. `compactor.py` explains why a checkpoint's position is durable.
"""
