"""Repairs a node whose database is corrupt or differs from the leader's."""
