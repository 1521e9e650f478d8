"""Raft groups in memory, and the invariants that are checked after every step."""
