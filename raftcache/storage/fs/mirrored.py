"""Small JSON files with a checksum. Those that a node cannot start without also have a second copy, the *mirror*.

The file is written first and its mirror second, each atomically. So after a crash or damage, one of them holds
everything that was relied on. Every start writes both again.

A disk may lose the write of either copy, so readers decide by content which copy is newer.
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
"""A JSON key that identifies each mirrored file.

The checksum does not cover the file's name, so it would also accept another file's content.
"""

Facts = dict[str, Any]


def seal(facts: Mapping[str, object]) -> bytes:
    """Encodes a JSON object with an added `crc32c` field, as the content of a file."""
    return json.dumps({**facts, "crc32c": _checksum(facts)}).encode() + b"\n"


def unseal(data: bytes) -> Facts:
    """Decodes a JSON object that `seal` wrote, and verifies its checksum. Raises: `ValueError` if it is damaged."""
    facts = json.loads(data)
    if not isinstance(facts, dict) or facts.pop("crc32c", None) != _checksum(facts):
        raise ValueError("the checksum is wrong")
    return facts


def write_mirrored(files: SmallFiles, path: str, facts: Mapping[str, object]) -> None:
    """Durably writes a JSON document with a checksum to `path`, and then to its mirror copy. Raises: `OSError`."""
    data = seal(facts)
    for copy in (path, path + MIRROR):
        files.write(copy, data)


def read_mirrored(disk: Disk, path: str) -> tuple[list[Facts], list[str]]:
    """Reads the file at `path` and its mirror copy.

    Returns the content of the intact copies, the main file's first, and the paths of the damaged ones. Both lists are
    empty if neither file exists.

    Raises: `Corruption` if a copy is damaged and none is intact; `OSError`.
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
