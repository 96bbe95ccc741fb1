"""Python functions and collations, whose queries run in this process on a copy of the data."""
