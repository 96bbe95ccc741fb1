"""The groups of operations that `Database` offers. Callers reach them through `database.py`."""
