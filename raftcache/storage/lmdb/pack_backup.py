"""`python -m raftcache.storage.lmdb.pack_backup OFFSET`: writes the backup stream of the LMDB file on standard input, from OFFSET on.

It is a process of its own for the reasons in `verify_checkpoint.py`. A failure is one line on standard error.
"""

import sys

from raftcache.errors import RaftCacheError
from raftcache.storage.backup.stream import pack
from raftcache.storage.lmdb.records import ReadOnlyRecords
from raftcache.storage.state.engine import StateDamaged


def main(offset: int) -> None:
    """Blocks while the pipe is full, so the reader sets the pace."""
    try:
        for block in pack(ReadOnlyRecords("/proc/self/fd/0")):
            sys.stdout.buffer.write(block[offset:])
            offset = max(0, offset - len(block))
    except (StateDamaged, RaftCacheError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main(int(sys.argv[1]))
