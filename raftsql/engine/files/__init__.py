"""Operations on the whole database: snapshots, backups, restores, checksums and VACUUM."""
