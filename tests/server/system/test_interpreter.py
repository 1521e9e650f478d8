"""What the server demands of its interpreter."""

import subprocess
import sys

import pytest

from raftcache.server.system.interpreter import require_assertions

PROGRAM = "from raftcache.server.system.interpreter import require_assertions; require_assertions()"


def test_an_interpreter_with_assertions_is_accepted() -> None:
    """The check passes silently in an interpreter that runs assertions."""
    require_assertions()


@pytest.mark.slow
@pytest.mark.parametrize("options", [["-O"], ["-OO"]])
def test_an_interpreter_that_strips_assertions_is_refused(options: list[str]) -> None:
    """Going on without the invariants' checks could harm data."""
    done = subprocess.run([sys.executable, *options, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode != 0
    assert "ConfigError: raftcache relies on assertions" in done.stderr
