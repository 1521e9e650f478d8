"""Moves a replica's state to disk and to other nodes: flushes, checkpoints, snapshots and backups."""
