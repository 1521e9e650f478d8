"""The child process that verifies one commit of an LMDB file.

    python -m raftcache.storage.lmdb.verify_checkpoint FILE ROOT

ROOT is the commit's meta page in hexadecimal. The output describes the commit's damage, and is empty if it is intact.
An exit status other than 0 says nothing about the file.

A large state needs a process, because a verifying thread slowed the event loop 3.7 times. The process is started by
exec and never by fork, because the node has LMDB environments open. Its imports stay few, so that it starts quickly.
"""

import os
import select
import sys
import threading
from contextlib import closing

from raftcache.errors import Corruption
from raftcache.statemachine.verification import require_intact
from raftcache.storage.lmdb.pages import CommitReader

NICE = 10
"""The nice value of the verifier. The node's event loop comes first, but a busy host does not starve the check."""


def main(arguments: list[str]) -> None:
    """Verifies the commit that the command line `arguments` name, and prints its damage if it has any."""
    if len(arguments) != 2:
        sys.exit(__doc__)
    os.nice(NICE)
    try:
        with closing(CommitReader(arguments[0], bytes.fromhex(arguments[1]))) as reader:
            require_intact(reader)
    except Corruption as damage:
        sys.stdout.write(damage.message)


def _exit_with_parent() -> None:
    """Blocks until nobody reads the standard output any more, as after the node was killed, and then ends the
    process.
    """
    poll = select.poll()
    poll.register(sys.stdout.fileno(), select.POLLERR)
    poll.poll()
    os._exit(1)


if __name__ == "__main__":
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    main(sys.argv[1:])
