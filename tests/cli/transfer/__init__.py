"""Tests of `raftcache.cli.transfer`."""
