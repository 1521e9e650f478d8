"""A made-up next release: this tree under the next version number, with one more feature level.

Run as a module, it is the `raftcache` command of that release.
"""

import re

from raftcache import version
from raftcache.formats import feature_level

_major, _minor, _ = version.VERSION.split(".", 2)
NEXT = f"{_major}.{int(_minor) + 1}.0"
NEXT_LEVEL = feature_level.NEWEST + 1
ORDER = re.compile(r"now: (?:stop|restart) (\w+)")
"""Matches the line in which `raftcache cluster upgrade` or `raftcache cluster restart` asks the operator to restart a node."""


def become_next_release() -> None:
    """Makes this process the next release. Call it before any module of the server is imported."""
    version.VERSION = NEXT
    feature_level.NEWEST = NEXT_LEVEL
    feature_level.FIRST_RELEASES[NEXT_LEVEL] = NEXT


if __name__ == "__main__":
    become_next_release()
    from raftcache.cli import main

    main()
