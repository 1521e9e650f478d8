"""The child process that turns the LMDB file on its standard input into a backup stream.

    python -m raftcache.storage.lmdb.pack_backup OFFSET

It writes the stream from OFFSET on to standard output, and a failure as one line to standard error.
`verify_checkpoint.py` explains why such work needs its own process.
"""

import sys

from raftcache.errors import RaftCacheError
from raftcache.storage.backup.stream import pack
from raftcache.storage.lmdb.pages import CommitReader


def main(offset: int) -> None:
    """Writes the backup stream of the LMDB file on standard input to standard output, without its first `offset` bytes.

    It blocks while the pipe is full, so the reader sets the pace.
    """
    try:
        for block in pack(CommitReader("/proc/self/fd/0", None)):
            sys.stdout.buffer.write(block[offset:])
            offset = max(0, offset - len(block))
    except RaftCacheError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(int(sys.argv[1]))
