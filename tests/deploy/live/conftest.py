"""The image and the sandbox of the tests that run a deployment."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.framework.deployments.artifacts import Artifacts, build_artifacts
from tests.framework.deployments.sandbox import Sandbox, open_sandbox


@pytest.fixture(scope="session")
def artifacts(tmp_path_factory: pytest.TempPathFactory) -> Artifacts:
    """The image and the wheel, built once. The Makefile describes the variable WHEEL."""
    return build_artifacts(tmp_path_factory.mktemp("artifacts"), os.environ.get("WHEEL", ""))


@pytest.fixture
def sandbox(tmp_path: Path) -> Iterator[Sandbox]:
    """Namespaces for this test alone. The logs of its daemons stay in the test's temporary folder."""
    with open_sandbox(tmp_path) as opened:
        yield opened
