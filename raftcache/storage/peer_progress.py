"""Stores how far the disks of other nodes are known to be, in a file that is cheap enough to write for every
acknowledgement.

A node that counts a peer's acknowledgement must remember it across its own restart. Otherwise it would admit a stale
copy of the peer's data directory, which has forgotten what it acknowledged (`boot_ids.py`).

The file has one 64-byte record for each node: its id, its boot id, its durable WAL position, its number of hard-state
saves, and a CRC32C. A record lies within one sector, so a torn write leaves it either old or new. It survives a process
crash once `write` has returned, and a power cut once `sync` has returned.

Nothing here raises an error. An old record is still true, and a damaged or missing one is ignored. Both only make this
node know less, so it never accuses a healthy peer.
"""

import struct
from contextlib import closing, suppress

from crc32c import crc32c

from raftcache.model.ids import NodeId
from raftcache.storage.boot_ids import DiskProgress
from raftcache.storage.fs.disk import PAGE_BYTES, Disk, DiskFile

PEER_PROGRESS = "peer-progress"

_FIELDS = struct.Struct("<QQQQ28x")  # node, boot id, WAL position, hard-state saves
_CRC = struct.Struct("<I")
_RECORD_BYTES = _FIELDS.size + _CRC.size


class PeerProgressFile:
    """The open file that records how much each peer is known to have saved to its disk. The file's directory entry
    becomes durable with the next save of the address book, which is in the same directory.
    """

    def __init__(self, disk: Disk, directory: str) -> None:
        self.found: dict[NodeId, DiskProgress] = {}
        """The intact records that the file held when it was opened, by node."""
        self._disk = disk
        self._path = f"{directory}/{PEER_PROGRESS}"
        self._offsets: dict[NodeId, int] = {}
        self._file: DiskFile | None = None
        content = b""
        with suppress(OSError):
            self._file = disk.open(self._path, create=True)
            content = self._file.pread(self._file.size(), 0)
        self._content = bytearray(content) + bytes(-len(content) % PAGE_BYTES)
        """A copy of the file, padded to whole pages."""
        for offset in range(0, len(content), _RECORD_BYTES):
            fields = content[offset : offset + _FIELDS.size]
            if content[offset + _FIELDS.size : offset + _RECORD_BYTES] == _CRC.pack(crc32c(fields)):
                node, boot_id, log, votes = _FIELDS.unpack(fields)
                self.found[node], self._offsets[node] = (boot_id, log, votes), offset

    def write(self, node: NodeId, progress: DiskProgress) -> None:
        """Writes the record of the peer `node` to the page cache."""
        if self._file is None:
            return
        if node not in self._offsets:
            self._offsets[node] = max(self._offsets.values(), default=-_RECORD_BYTES) + _RECORD_BYTES
        fields, offset = _FIELDS.pack(node, *progress), self._offsets[node]
        if offset == len(self._content):
            self._content += bytes(PAGE_BYTES)
        self._content[offset : offset + _RECORD_BYTES] = fields + _CRC.pack(crc32c(fields))
        # The whole page is written, because the kernel would first read an evicted page to change a part of it.
        start = offset - offset % PAGE_BYTES
        # Not `suppress`, which takes as long as the write.
        try:
            self._file.pwrite(memoryview(self._content)[start : start + PAGE_BYTES], start)
        except OSError:
            pass

    def sync(self) -> None:
        """Makes the written records durable. It opens its own descriptor, so another thread may call `close` meanwhile."""
        with suppress(OSError), closing(self._disk.open(self._path)) as file:
            file.fdatasync()

    def close(self) -> None:
        """Closes the file; later writes do nothing."""
        if self._file is not None:
            self._file.close()
            self._file = None
