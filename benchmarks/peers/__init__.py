"""Clients and launchers for the databases that raftsql is compared with.

These databases are not dependencies. A database that is not installed is skipped with a note.
"""
