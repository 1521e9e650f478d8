"""Tests of `raftcache.backup`."""
