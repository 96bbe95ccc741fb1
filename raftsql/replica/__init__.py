"""The replica: connects one node's Raft core, journal and database, and serves client requests.

`replica.py` contains the logic and performs no I/O. `loop.py` runs it in an asyncio event loop.
Other packages import only `database.py`.
"""
