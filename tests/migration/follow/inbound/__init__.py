"""Tests of `raftcache.migration.follow.inbound`."""
