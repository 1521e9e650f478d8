"""Small JSON files with a checksum, and a mirror for those that a node cannot do without.

The file is written first, its mirror second, each atomically. So after a crash or damage one of them holds all that anybody has
relied on. Every start writes both again.

A disk may lose the write of either copy, so a reader decides by their content which of the two is newer.
"""

import json
from collections.abc import Mapping
from typing import Any

from crc32c import crc32c

from raftcache.errors import Corruption
from raftcache.storage.fs.disk import Disk, read_file
from raftcache.storage.fs.small_files import SmallFiles

MIRROR = ".mirror"

_OWN_KEY = {"identity.json": "format_version", "lives.json": "ended"}
"""A key that only this file has. The checksum does not cover the name, so it also fits another file's content."""

Facts = dict[str, Any]


def seal(facts: Mapping[str, object]) -> bytes:
    """The facts as a file holds them."""
    return json.dumps({**facts, "crc32c": _checksum(facts)}).encode() + b"\n"


def unseal(data: bytes) -> Facts:
    """The inverse of `seal`. Raises: `ValueError` for damage."""
    facts = json.loads(data)
    if not isinstance(facts, dict) or facts.pop("crc32c", None) != _checksum(facts):
        raise ValueError("the checksum is wrong")
    return facts


def write_mirrored(files: SmallFiles, path: str, facts: Mapping[str, object]) -> None:
    """Both are durable on return. Raises: OSError."""
    data = seal(facts)
    for copy in (path, path + MIRROR):
        files.write(copy, data)


def read_mirrored(disk: Disk, path: str) -> tuple[list[Facts], list[str]]:
    """The content of the intact copies, the file's first, and the paths of the damaged ones. Both are empty if neither exists.

    Raises: `Corruption` if there is damage and no intact copy; OSError.
    """
    intact, damaged = [], []
    for copy in filter(disk.exists, (path, path + MIRROR)):
        try:
            facts = unseal(read_file(disk, copy))
        except (ValueError, Corruption):
            facts = {}
        if _OWN_KEY[path.rpartition("/")[2]] in facts:
            intact.append(facts)
        else:
            damaged.append(copy)
    if damaged and not intact:
        raise Corruption(
            f"{path} is damaged, and has no intact mirror: this node must be replaced (docs/operating/node-lost.md)",
            metadata={"file": path},
        )
    return intact, damaged


def _checksum(facts: Mapping[str, object]) -> int:
    return crc32c(json.dumps(facts, sort_keys=True).encode())
