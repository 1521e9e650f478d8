"""The documented lines switch completion on in real shells."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.framework.cli.terminal import on_terminal, read_screen

PAGE = Path(__file__).parents[3] / "docs/reference/command-line.md"
SHELLS = {
    "bash": ("--norc", "true"),
    "zsh": ("--no-rcs", "autoload -U compinit && compinit -u"),
    "fish": ("--no-config", "true"),
}
"""For each shell, the option that ignores the user's files, and the command that such a file would begin with."""


@pytest.mark.long
@pytest.mark.usefixtures("state_home")
@pytest.mark.parametrize("name", SHELLS)
def test_tab_completes_commands_options_and_topics(name: str, tmp_path: Path) -> None:
    """Each line is typed in part, and only its completed form prints the expected text."""
    if shutil.which(name) is None:
        pytest.skip(f"{name} is not installed")
    option, preamble = SHELLS[name]
    (line,) = (
        each.partition("#")[0] for each in PAGE.read_text().splitlines() if f"raftcache --completion {name}" in each
    )
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with on_terminal([name, option, "-i"], PATH=path, HOME=str(tmp_path), PAGER="cat") as terminal:
        for typed, expected in (
            (f"{preamble}; {line}", ""),
            ("raftcache deb\tvers\t--out\tj\t", "raftcache.version/v1"),
            ("raftcache help troubl\t", "Troubleshooting"),
            ("raftcache help shard loc\t", "The key does not have to exist"),
        ):
            os.write(terminal, f"{typed}; printf 'all %s' done\n".encode())
            assert expected in read_screen(terminal, until="all done")
