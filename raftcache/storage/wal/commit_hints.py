"""Commit hints: the last known committed entry of each replica, for a node that starts and finds no leader.

Raft does not need them, because the commit index is volatile and a leader tells it. But the last surviving node after a
disaster has no leader. It would serve its newest checkpoint, although later committed entries are in its log.

The file is one line of JSON and a CRC32C. It is written in place and never synced: an old hint is still true, and a
torn one is ignored. A hint counts only if the log has an entry with its index and term.
"""

import json
from collections.abc import Mapping
from contextlib import closing, suppress

from crc32c import crc32c

from raftcache.errors import Corruption
from raftcache.model.ids import ClusterId, Index, ReplicaId, Term
from raftcache.storage.fs.disk import Disk, read_file
from raftcache.storage.wal.replica_log import ReplicaLog

COMMIT_HINTS_FILE = "committed"
COMMIT_HINTS_VERSION = 1

CommitHints = Mapping[ReplicaId, tuple[Index, Term]]
"""The index and term of an entry that is known to be committed, for each replica."""


def save_commit_hints(disk: Disk, directory: str, cluster: ClusterId, commit_hints: CommitHints) -> None:
    """Saves the hints. It ignores I/O errors, because without them a restarted node just waits for a leader."""
    fields = {
        "version": COMMIT_HINTS_VERSION,
        "cluster": cluster,
        "replicas": {str(replica): hint for replica, hint in commit_hints.items()},
    }
    body = json.dumps(fields).encode()
    with suppress(OSError), closing(disk.open(f"{directory}/{COMMIT_HINTS_FILE}", create=True)) as file:
        # The file is not truncated, because the reader ignores anything after the second line.
        file.pwrite(b"%s\n%08x\n" % (body, crc32c(body)), 0)


def restore_commit_hints(disk: Disk, directory: str, cluster: ClusterId, logs: Mapping[ReplicaId, ReplicaLog]) -> None:
    """Sets `committed` of each of the `logs` that has the entry which its saved hint names."""
    for replica, (index, term) in _load(disk, directory, cluster).items():
        log = logs.get(replica)
        if log is not None and log.term(index) == term:
            log.committed = index


def _load(disk: Disk, directory: str, cluster: ClusterId) -> CommitHints:
    """Returns the saved hints, or none if the file is missing, damaged or from another cluster."""
    try:
        body, checksum, *_ = read_file(disk, f"{directory}/{COMMIT_HINTS_FILE}").split(b"\n", 2)
        if checksum != b"%08x" % crc32c(body):
            return {}
        fields = json.loads(body)
        if (fields["version"], fields["cluster"]) != (COMMIT_HINTS_VERSION, cluster):
            return {}
        return {
            ReplicaId(int(replica)): (Index(index), Term(term)) for replica, (index, term) in fields["replicas"].items()
        }
    except (OSError, Corruption, ValueError, KeyError):
        return {}
