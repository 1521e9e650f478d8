"""Finds and repairs damaged data."""
