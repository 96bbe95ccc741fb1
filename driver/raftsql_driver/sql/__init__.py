"""Classifies statements, and converts their parameters and results."""
