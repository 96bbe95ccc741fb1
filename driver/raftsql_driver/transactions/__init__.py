"""The client side of transactions and pipelines, without any I/O."""
