"""The client side of transactions and pipelines, without any I/O.

- `control` decides when a connection's transactions begin and end. Start reading there.
- `blocks` implements the `transaction()` and `pipeline()` context managers on top of `control`.
- `open_block` states the rule for what a block contains, and how it ends.
- `transaction_client` is the protocol for one transaction.
- `transcript` records a transaction, so that `transaction_client` can replay it after a leader
  change.
- `retries` decides whether a whole transaction is run again.
- `bulk` wraps a large `executemany` in a transaction that the application never sees.
"""
