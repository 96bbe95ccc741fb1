"""The SQL functions that raftsql adds to SQLite, or replaces with deterministic ones."""
