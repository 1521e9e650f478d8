"""Typed requests and responses between nodes."""
