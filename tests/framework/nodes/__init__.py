"""Whole clusters in one thread, on simulated disks and an in-memory network."""
