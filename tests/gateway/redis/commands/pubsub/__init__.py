"""Tests of pub/sub and keyspace events."""
