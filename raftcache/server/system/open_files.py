"""How many files this process may open, and how many of them connections of clients may take.

The log, the states (three files for each open one), checkpoints, other nodes and probes need files as well, and a node that cannot
open the next segment of its log has to end. So clients leave a part to them.
"""

import contextlib
import os
import resource

from raftcache.storage.lmdb.open_envs import FILES_PER_STATE

PEER_AND_ADMIN_FILES_MAX = 352
"""The file descriptors that are reserved for other nodes (128) and probes (64) at their limits, and, on both ports, for
TLS handshakes in progress (64, two files each) and connections that wait for one (32)."""
STORAGE_SHARE = 8
"""Of the files that are free when the node has recovered, one in so many is kept for what it opens later: 125 of the usual 1,024,
enough for 40 new shards."""
STORAGE_FILES_MAX = 4096
"""... and no more than that: a thousand new shards and what their checkpoints need."""


def raise_limit() -> int:
    """Raises the limit of this process as far as the system allows, as Go and Java do; returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with contextlib.suppress(OSError, ValueError):  # macOS says "unlimited", and means less
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            soft = hard
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft


def open_states_max(limit: int) -> int:
    """How many live states may be open at once: they fit into the node's own share, even if clients take all of theirs."""
    return max(1, min(limit // STORAGE_SHARE, STORAGE_FILES_MAX) // FILES_PER_STATE)


def for_clients(limit: int) -> int:
    """The file descriptors below this number may be theirs."""
    # The kernel gives the lowest number that is free: so many are in use now.
    used = os.open(os.devnull, os.O_RDONLY)
    os.close(used)
    free = limit - used
    return limit - min(PEER_AND_ADMIN_FILES_MAX + min(free // STORAGE_SHARE, STORAGE_FILES_MAX), free // 2)
