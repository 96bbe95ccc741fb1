"""The disk: the Raft journal, and the data directory that holds it.

Writes are durable when the call returns, and everything that is read is checked.
The operating system is reached through one seam, `files.Files`.
"""
