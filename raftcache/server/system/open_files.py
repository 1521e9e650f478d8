"""The process's limit on file descriptors, and the share of it that client connections may use.

The log, the LMDB states (four files for each open one), checkpoints, peers and probes need descriptors too, and a node
that cannot open its next log segment must exit. So a part is reserved for them.
"""

import contextlib
import os
import resource

from raftcache.storage.lmdb.open_envs import FILES_PER_STATE

PEER_AND_ADMIN_FILES_MAX = 384
"""The number of file descriptors that are reserved for peer, probe and TLS connections: 128 for other nodes, 64 for
probes, and 192 for TLS on three ports. TLS needs two for each of 72 handshakes in progress, and 48 for connections that
wait for a handshake.
"""
LINK_SHARE = 16
"""The links between nodes get `1 / LINK_SHARE` of the file descriptors that are free after recovery."""
LINK_FILES_MAX = 2048
"""The most descriptors that are reserved for links: one to and one from each of 1,024 nodes."""
STORAGE_SHARE = 8
"""Storage gets `1 / STORAGE_SHARE` of the file descriptors that are free after recovery. That is 125 of the usual
1,024, enough for 30 new shards.
"""
STORAGE_FILES_MAX = 4096
"""The most descriptors that are reserved for storage: enough for a thousand new shards and their checkpoints."""


def raise_limit() -> int:
    """Raises the process's soft limit on open files to the hard limit, as Go and Java do, and returns it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        with contextlib.suppress(OSError, ValueError):  # macOS says "unlimited", and means less
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
            soft = hard
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft


def open_states_max(limit: int) -> int:
    """Returns how many LMDB databases fit into `limit` file descriptors if clients use their whole share."""
    return max(1, min(limit // STORAGE_SHARE, STORAGE_FILES_MAX) // FILES_PER_STATE)


def for_clients(limit: int) -> int:
    """Returns the bound for clients' file descriptors. The rest of `limit` is for peers, the admin port and storage."""
    # The kernel returns the lowest free number, which tells how many are in use.
    used = os.open(os.devnull, os.O_RDONLY)
    os.close(used)
    free = limit - used
    links, storage = min(free // LINK_SHARE, LINK_FILES_MAX), min(free // STORAGE_SHARE, STORAGE_FILES_MAX)
    return limit - min(PEER_AND_ADMIN_FILES_MAX + links + storage, free // 2)
