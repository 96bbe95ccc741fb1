"""SQLite connections: their configuration, authorizer, schema and system tables."""
