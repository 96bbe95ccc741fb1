"""Reaches the cluster: the protocol, the transports, retries and failover."""
