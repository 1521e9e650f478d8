"""Tests of `raftcache.migration.follow.outbound`."""
