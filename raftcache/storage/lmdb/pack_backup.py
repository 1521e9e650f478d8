"""The child process that turns the LMDB file on its standard input into a backup stream.

Its argument is the offset from which it writes the stream to its channel. It explains a failure on standard error.
"""

import sys

from raftcache.errors import RaftCacheError
from raftcache.storage.backup.stream import pack
from raftcache.storage.fs.child_process import open_channel
from raftcache.storage.lmdb.pages import CommitReader


def main(offset: int) -> None:
    """Packs the LMDB file on standard input into a backup stream, and sends that to the parent process from byte
    `offset` on.

    It blocks while the pipe is full, so the reader sets the pace.
    """
    try:
        with open_channel() as channel:
            for block in pack(CommitReader("/proc/self/fd/0", None)):
                channel.write(block[offset:])
                offset = max(0, offset - len(block))
    except RaftCacheError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(int(sys.argv[1]))
