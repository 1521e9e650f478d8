"""The clean-shutdown marker, which lets the next start reuse a replica's live state instead of rebuilding it.

The marker holds the state's position (applied index, term and state hash) and the size and digest of its file, as one
line of JSON and a CRC32C. It is written after the live state is synced and closed. It is deleted durably before the
state changes again, so it is valid only once. Without a marker that matches, the state is rebuilt.
"""

import json

import crc32c

from raftcache.errors import RaftCacheError
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.tables.meta import AppliedState
from raftcache.storage.fs.disk import Disk, read_file, write_file_atomically

MARKER_FILE = "clean"
MARKER_VERSION = "1"


def position_of(records: Records) -> dict[str, str] | None:
    """Returns the applied index, term and state hash of a stored state, as strings for the clean-shutdown marker.

    Returns None if the state was not flushed completely.

    Raises: `Corruption`.
    """
    state = AppliedState.load(records)
    if not state.complete:
        return None
    return {
        "index": str(state.applied_index),
        "term": str(state.applied_term),
        "state_hash": f"{state.state_hash:032x}",
    }


def write_marker(disk: Disk, directory: str, fields: dict[str, str]) -> None:
    """Durably writes the clean-shutdown marker into a replica's `directory`, as the last step of a shutdown.

    Its `fields` describe the closed database, so that the next start can reuse that instead of rebuilding it.

    Raises: `OSError`.
    """
    body = json.dumps({"version": MARKER_VERSION, **fields}).encode()
    checksum = f"{crc32c.crc32c(body):08x}\n".encode()
    write_file_atomically(disk, f"{directory}/{MARKER_FILE}", body + b"\n" + checksum)


def consume_marker(disk: Disk, directory: str) -> None:
    """Durably deletes the clean-shutdown marker in `directory`, if there is one, so that the replica's database is
    rebuilt after a crash.

    Raises: `OSError`. The database must not be used then, because the next start might trust the marker again.
    """
    path = f"{directory}/{MARKER_FILE}"
    for left_over in (f"{path}.tmp",):
        if disk.exists(left_over):
            disk.unlink(left_over)
    if disk.exists(path):
        disk.unlink(path)
        disk.fsync_directory(directory)


def read_marker(disk: Disk, directory: str) -> dict[str, str] | None:
    """Returns the fields of the clean-shutdown marker in `directory`, or None if it is damaged. Raises: `OSError`."""
    try:
        body, _, checksum = read_file(disk, f"{directory}/{MARKER_FILE}").partition(b"\n")
    except RaftCacheError:
        return None
    if checksum != f"{crc32c.crc32c(body):08x}\n".encode():
        return None
    fields: dict[str, str] = json.loads(body)
    return fields if fields.pop("version", "") == MARKER_VERSION else None
