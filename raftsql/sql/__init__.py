"""Statement classification and validation, permissions, and the format of logged commands."""
