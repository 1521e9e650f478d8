"""Tests of the Redis commands on hashes, sets, lists, sorted sets and streams."""
