"""One real node for each module of tests, and a fresh Redis for each test."""

from collections.abc import Iterator

import pytest

from tests.framework.migration.nodes import DestinationCluster, running_destination
from tests.framework.migration.sources import Source, running_source


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[DestinationCluster]:
    with running_destination(tmp_path_factory.mktemp("follow")) as destination:
        yield destination


@pytest.fixture
def node(shared_node: DestinationCluster) -> DestinationCluster:
    shared_node.reset()
    return shared_node


@pytest.fixture
def source() -> Iterator[Source]:
    with running_source() as running:
        yield running
