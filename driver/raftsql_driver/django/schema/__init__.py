"""Migrations that hold the write lock no longer than they must.

- `editor` runs a migration, and changes a table in place where Django would rebuild it.
- `foreign_keys` finds the foreign keys that the migration can have broken.
- `introspection` reads the table definitions that Django's parser fails on.
- `notices` tells the user of `migrate` when writers will have to wait.
- `statements` finds the tables that a statement names, for `foreign_keys` and `notices`.
"""
