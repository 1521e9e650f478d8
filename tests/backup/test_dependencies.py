"""What the package `backup` may import."""

import ast
import subprocess
import sys

import pytest

from tests.framework.sources import PACKAGE

PRINTING = {"confirm", "note", "note_if_possible", "show", "write_json"}

CLIENT_ONLY = """
from tests.framework.cli.client_only_main import hide_other_packages
hide_other_packages("cli")
from raftcache.cli import main
main(["backup", "expect", "--help"])
"""


def test_only_the_reporter_prints() -> None:
    """The import contracts cannot see this, because `toolkit.output` also has functions that only format."""
    paths = [*(PACKAGE / "backup").glob("*.py"), *(PACKAGE / "recovery").glob("*.py")]
    imports = [node for path in paths for node in ast.walk(ast.parse(path.read_text())) if type(node) is ast.ImportFrom]
    assert set() == PRINTING & {alias.name for node in imports for alias in node.names}


@pytest.mark.slow
def test_expecting_a_backup_needs_only_the_extra_cli() -> None:
    """The other commands of the group import the server's packages when they run."""
    done = subprocess.run([sys.executable, "-c", CLIENT_ONLY], check=False, capture_output=True, text=True)
    assert 0 == done.returncode, done.stderr
