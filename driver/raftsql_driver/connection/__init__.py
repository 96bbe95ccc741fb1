"""Connections and cursors, both blocking and asyncio."""
