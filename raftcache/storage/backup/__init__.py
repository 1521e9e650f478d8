"""The format of backups, and how they are written and read."""
