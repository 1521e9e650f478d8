"""The child process that verifies one commit of an LMDB file, and turns it into a compact copy or a backup stream.

Its arguments are the file, the commit's meta page in hexadecimal and, for a backup stream, the offset to begin at. It
writes frames to its channel, and blocks while that is full, so the reader sets the pace. Its standard input is
the argument `unflushed` of `pack`.
"""

import struct
import sys
from collections.abc import Callable
from contextlib import closing

from raftcache.errors import Corruption
from raftcache.statemachine.verification import require_intact
from raftcache.storage.backup.stream import blocks_of, pack
from raftcache.storage.fs.child_process import open_channel
from raftcache.storage.fs.mirrored import seal
from raftcache.storage.lmdb.compact_copy import CompactCopy
from raftcache.storage.lmdb.pages import FORMAT, CommitReader, encode_damage
from raftcache.storage.state.manifest import Checkpoint

FRAME = struct.Struct("<BII")
"""The header of a frame: its kind, the bytes that follow, and the bytes of the commit that were read for it."""
DATA, INTACT, DAMAGED = range(3)
"""The kinds of frame. The last frame is `INTACT` with a copy's `Checkpoint`, or `DAMAGED` with a description."""
FRAME_BYTES_MAX = 64 << 10


def export(
    path: str, root: bytes, backup_offset: int | None, write: Callable[[bytes], object], unflushed: bytes = b""
) -> None:
    """Passes the frames of `RetainedCommit.export` for the commit `root` to `write`. Raises: `OSError`."""

    def send(data: bytes, read_bytes: int, kind: int = DATA) -> None:
        frames = []
        for lo in range(0, max(1, len(data)), FRAME_BYTES_MAX):
            part = data[lo : lo + FRAME_BYTES_MAX]
            frames += [FRAME.pack(kind, len(part), 0 if lo else read_bytes), part]
        write(b"".join(frames))

    try:
        with closing(CommitReader(path, root)) as reader:
            if backup_offset is None:
                copy = CompactCopy(reader.meta, lambda pages: send(pages, len(pages)))
                reader.on_page = copy.add
                require_intact(reader)
                copy.flush()
                send(seal(Checkpoint.of(reader, format=FORMAT, root=root)), 0, INTACT)
            else:
                for block in blocks_of(pack(reader, unflushed)):
                    send(block.data[backup_offset:], block.plain_bytes)
                    backup_offset = max(0, backup_offset - len(block.data))
                send(b"", 0, INTACT)
    except Corruption as damage:
        send(encode_damage(damage), 0, DAMAGED)


def main(path: str, root: str, backup_offset: str = "") -> None:
    """Sends each frame at once, because the parent takes a long silence for a stuck disk."""
    with open_channel() as channel:

        def write(frames: bytes) -> None:
            channel.write(frames)
            channel.flush()

        export(path, bytes.fromhex(root), int(backup_offset) if backup_offset else None, write, sys.stdin.buffer.read())


if __name__ == "__main__":
    main(*sys.argv[1:])
