"""Tests of the Redis commands that describe or manage the server."""
