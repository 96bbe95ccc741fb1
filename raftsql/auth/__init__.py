"""Authentication: passwords, tokens, the cluster secret and TLS certificates."""
