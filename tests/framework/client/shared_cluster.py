"""The size and the timeout of the real cluster that the tests of the client share."""

SHARDS = 4
TIMEOUT_SECONDS = 60.0
"""Timeout of calls that are expected to succeed: the machine may be busy."""
