"""Reaches the cluster: the protocol, and the blocking and asyncio transports."""
