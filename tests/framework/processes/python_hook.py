"""Attaches code to the start of Python processes, as monitoring tools do."""

import os
from pathlib import Path


def path_with_hook(directory: Path, source: str) -> str:
    """Returns a PYTHONPATH with which every Python process first runs `source`, which is stored below `directory`."""
    (directory / "hook").mkdir()
    (directory / "hook/sitecustomize.py").write_text(source)
    return os.pathsep.join(filter(None, [str(directory / "hook"), os.environ.get("PYTHONPATH")]))
