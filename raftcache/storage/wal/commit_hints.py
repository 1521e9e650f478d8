"""How far each log was known to be committed, for a node that starts and finds no leader.

Raft does not need it: commit is volatile, and a leader tells the rest. But the last node that is left after a disaster has no
leader, and would show its newest checkpoint while everything after it lies in its log.

The file is one line of JSON and a CRC32C, written in place and not synced: an old mark is as true as a new one, since what
was committed stays so, and a torn one is no mark. A mark counts only where the log has the very entry that it names.
"""

import json
from collections.abc import Mapping

from crc32c import crc32c

from raftcache.errors import Corruption
from raftcache.ids import ClusterId, Index, ReplicaId, Term
from raftcache.storage.fs.disk import Disk, read_file

COMMIT_HINTS_FILE = "committed"
COMMIT_HINTS_VERSION = 1

CommitHints = Mapping[ReplicaId, tuple[Index, Term]]
"""Index and term of an entry that is committed."""


def save_commit_hints(disk: Disk, directory: str, cluster: ClusterId, commit_hints: CommitHints) -> None:
    """Never raises: without marks a node waits for a leader."""
    facts = {
        "version": COMMIT_HINTS_VERSION,
        "cluster": cluster,
        "replicas": {str(replica): mark for replica, mark in commit_hints.items()},
    }
    body = json.dumps(facts).encode()
    try:
        file = disk.open(f"{directory}/{COMMIT_HINTS_FILE}", create=True)
        try:
            # What an earlier, longer one leaves behind the second line is not read.
            file.pwrite(b"%s\n%08x\n" % (body, crc32c(body)), 0)
        finally:
            file.close()
    except OSError:
        pass


def load_commit_hints(disk: Disk, directory: str, cluster: ClusterId) -> CommitHints:
    """What was saved for this cluster; empty where there is nothing, or nothing intact."""
    try:
        body, checksum, *_ = read_file(disk, f"{directory}/{COMMIT_HINTS_FILE}").split(b"\n", 2)
        if checksum != b"%08x" % crc32c(body):
            return {}
        facts = json.loads(body)
        if (facts["version"], facts["cluster"]) != (COMMIT_HINTS_VERSION, cluster):
            return {}
        return {
            ReplicaId(int(replica)): (Index(index), Term(term)) for replica, (index, term) in facts["replicas"].items()
        }
    except (OSError, Corruption, ValueError, KeyError):
        return {}
