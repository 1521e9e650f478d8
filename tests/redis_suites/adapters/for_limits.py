"""Replaces the fixtures of the `limits` package, which would start Redis in Docker."""

from collections.abc import Iterator

import pytest
import redis


@pytest.fixture
def redis_basic() -> Iterator[redis.Redis]:
    with redis.Redis() as client:
        client.flushall()
        yield client
