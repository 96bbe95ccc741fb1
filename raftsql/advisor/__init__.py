"""Finds the indexes and statistics that speed up slow statements, by trying them on a copy."""
