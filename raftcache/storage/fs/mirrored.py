"""Small JSON files with a checksum. Those that a node cannot start without also have a second copy, the *mirror*.

The file is written first and its mirror second, each atomically. So after a crash or damage, one of them holds
everything that was relied on. Every start writes both again.

A disk may lose the write of either copy, so readers decide by content which copy is newer.
"""

import json
from typing import TypeVar

import msgspec
from crc32c import crc32c

from raftcache.errors import Corruption
from raftcache.storage.fs.disk import Disk, read_file
from raftcache.storage.fs.small_files import SmallFiles

MIRROR = ".mirror"

Document = TypeVar("Document")


def seal(document: object) -> bytes:
    """Encodes a struct, dataclass or dict as the content of a file: a JSON object with an added `crc32c` field."""
    fields = msgspec.to_builtins(document, str_keys=True)
    return json.dumps({**fields, "crc32c": _checksum(fields)}).encode() + b"\n"


def unseal(data: bytes, document_type: type[Document]) -> Document:
    """Verifies the checksum of a file that `seal` wrote, and decodes it as `document_type`.

    Raises: `ValueError` if the file is damaged, or lacks a field of `document_type`. The checksum does not cover the
    file's name, so content that belongs to another file is detected only by its fields.
    """
    fields = json.loads(data)
    if not isinstance(fields, dict) or fields.pop("crc32c", None) != _checksum(fields):
        raise ValueError("the checksum is wrong")
    return msgspec.convert(fields, document_type, str_keys=True)


def write_mirrored(files: SmallFiles, path: str, document: object) -> None:
    """Durably writes a JSON document with a checksum to `path`, and then to its mirror copy. Raises: `OSError`."""
    data = seal(document)
    for copy in (path, path + MIRROR):
        files.write(copy, data)


def read_mirrors(disk: Disk, path: str, document_type: type[Document]) -> tuple[list[Document], list[str]]:
    """Reads the file at `path` and its mirror copy as `document_type`.

    Returns `(contents of the intact copies, paths of the damaged copies)`, with the main file before its mirror. Both
    lists are empty if neither file exists.

    Raises: `OSError`.
    """
    intact, damaged = [], []
    for copy in filter(disk.exists, (path, path + MIRROR)):
        try:
            intact.append(unseal(read_file(disk, copy), document_type))
        except (ValueError, Corruption):
            damaged.append(copy)
    return intact, damaged


def read_mirrored(disk: Disk, path: str, document_type: type[Document]) -> tuple[list[Document], list[str]]:
    """Like `read_mirrors`, but also raises `Corruption` if a copy is damaged and none is intact."""
    intact, damaged = read_mirrors(disk, path, document_type)
    if damaged and not intact:
        raise Corruption(
            f"{path} is damaged, and has no intact mirror: this node must be replaced (see `raftcache help membership`)",
            metadata={"file": path},
        )
    return intact, damaged


def _checksum(fields: dict[str, object]) -> int:
    """Returns the CRC32C of a JSON document's `fields`, which does not depend on their order."""
    return crc32c(json.dumps(fields, sort_keys=True).encode())
