"""Executes statements and holds their results, for both blocking and asyncio connections."""
