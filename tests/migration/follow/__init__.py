"""Tests of `raftcache.migration.follow`."""
