"""The Redis of these tests is a destination."""

import pytest

from tests.framework.migration.sources import Source


@pytest.fixture
def redis(source: Source) -> Source:
    return source
