"""Runs many Raft groups on one node, with one shared log."""
