"""Streams changes of keys to watchers."""
