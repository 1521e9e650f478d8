"""Tests of `raftcache.cli.transfer.migration.follow`."""
