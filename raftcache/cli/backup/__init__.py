"""The commands that save, verify and restore backups, and recover a lost cluster."""
