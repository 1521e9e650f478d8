"""Other releases than this tree's. Run as a module, it is this tree under the number of its next release."""

import re
from pathlib import Path

from raftcache import version

_minor, _, _patch = version.VERSION.rpartition(".")
NEXT = f"{_minor}.{int(_patch) + 1}"
ORDER = re.compile(r"now: (?:stop|restart) (\w+)")
"""What `raftcache upgrade` and `raftcache restart` tell their operator."""


def wheel(release: str) -> Path:
    """A release as people installed it; Python imports from it without unpacking."""
    return Path(__file__).resolve().parents[1] / "integration" / f"raftcache-{release}-py3-none-any.whl"


if __name__ == "__main__":
    version.VERSION = NEXT
    from raftcache.cli import main

    main()
