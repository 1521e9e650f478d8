"""Verifies one commit of an LMDB file, usually as a child process.

    python -m raftcache.storage.lmdb.verify_checkpoint FILE [ROOT]

ROOT is the commit's meta page in hexadecimal; without it, the newest commit in the file is verified. The output is one
line of JSON: the `Checkpoint` that the commit holds, or a string that describes its damage. Any other failure says
nothing about the file.

A large state needs a process, because a verifying thread slowed the event loop 3.7 times. The process is started by
exec and never by fork, because the node has LMDB environments open. Its imports stay few, so that it starts quickly.
"""

import os
import sys
from contextlib import closing

import msgspec

from raftcache.errors import Corruption
from raftcache.storage.lmdb.pages import FORMAT, CommitReader
from raftcache.storage.state.engine import verify_records
from raftcache.storage.state.manifest import Checkpoint

NICE = 10
"""The nice value of the verifier. The node's event loop comes first, but a busy host does not starve the check."""


def verify(path: str, root: bytes | None) -> Checkpoint:
    """Checks all pages and records of the commit with the meta page `root` in the LMDB file at `path`, in one pass.

    Returns the description of that commit. A `root` of None means the newest commit in the file.

    Raises: `Corruption` if the commit is damaged; `OSError`.
    """
    with closing(CommitReader(path, root)) as reader:
        return verify_records(reader, format=FORMAT, root=reader.meta.root)


def main(arguments: list[str]) -> None:
    """Verifies the commit that the command line `arguments` name, and prints the outcome as one line of JSON."""
    if len(arguments) not in (1, 2):
        sys.exit(__doc__)
    os.nice(NICE)
    outcome: Checkpoint | str
    try:
        outcome = verify(arguments[0], bytes.fromhex(arguments[1]) if arguments[1:] else None)
    except Corruption as damage:
        outcome = damage.message
    sys.stdout.buffer.write(msgspec.json.encode(outcome) + b"\n")


if __name__ == "__main__":
    main(sys.argv[1:])
