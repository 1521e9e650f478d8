"""Spreads the cluster metadata and makes the Raft groups match it."""
