"""Durable storage: the Raft journal and the node's data directory.

Writes are durable when the call returns, and all reads are verified with checksums. All file system
access goes through `files.Files`, which tests replace to simulate crashes and disk faults.
"""
