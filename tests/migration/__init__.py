"""Tests of `raftcache.migration`."""
