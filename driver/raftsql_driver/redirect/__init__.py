"""Redirects `sqlite3.connect()` to a cluster, for programs that open their database by file name.

`mapping` validates the redirects, and passes them on to child processes through `startup`. `hook`
replaces `sqlite3.connect`, and `connection` is what the replacement returns. `transactions` has
that connection's transaction rules, and `schema_table` hides the system tables from it.
"""
