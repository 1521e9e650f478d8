"""The invariants that every seed must keep."""
