"""The outcomes of making or receiving a checkpoint, and the interface of a checkpoint that is being sent."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from raftcache.errors import RaftCacheError, Unavailable
from raftcache.raft.messages import SnapshotMeta
from raftcache.storage.state.checkpoints import SyncFailed, storage_error


@dataclass(slots=True, frozen=True)
class CheckpointVerified:
    """The outcome of a checkpoint (a snapshot of the replica's state on disk) that is complete, verified and durable.

    The log may be compacted up to `meta.index`.
    """

    meta: SnapshotMeta
    bytes: int
    record_count: int


@dataclass(slots=True, frozen=True)
class CheckpointDamaged:
    """The outcome of a checkpoint (a snapshot of the replica's state on disk) that was copied correctly but failed
    verification, so its source is damaged.

    For a local checkpoint the source is the replica's working database, and the replica must stop serving and rebuild.
    For a received snapshot it is the sender's state, and nothing was installed.
    """

    meta: SnapshotMeta
    found: str
    """A description of the damage, for the operator."""


@dataclass(slots=True, frozen=True)
class CheckpointFailed:
    """The outcome of a checkpoint (a snapshot of the replica's state on disk) that could not be made, for example on a
    full disk or after a cancellation.

    It says nothing about the state, so the caller may retry. But if `fatal` is set, an fsync failed, and the process
    must exit.
    """

    meta: SnapshotMeta
    error: RaftCacheError
    fatal: bool = False


CheckpointResult = CheckpointVerified | CheckpointDamaged | CheckpointFailed
OnCheckpoint = Callable[[CheckpointResult], None]
"""The callback for the outcome of a checkpoint.

It is called exactly once, on the event loop, even after a cancellation.
"""


class OutgoingCheckpoint(Protocol):
    """A snapshot on disk that is open for sending to another replica, chunk by chunk.

    It is not deleted until `close` is called.
    """

    meta: SnapshotMeta
    size: int
    """The total bytes of all chunks."""
    digest: bytes
    """The digest of the checkpoint's state file. The receiver passes it to `StateStore.begin_incoming`."""

    def chunk(self) -> bytes:
        """Returns the next chunk of the snapshot, or no bytes at the end.

        Raises: `Corruption` if the file cannot be read.
        """
        ...

    def close(self) -> None:
        """Ends the sending of this snapshot, so that its files may be deleted once there is a newer one.

        Further calls do nothing.
        """
        ...


OnConverted = Callable[[OutgoingCheckpoint | CheckpointFailed], None]


def failed_result(meta: SnapshotMeta, error: RaftCacheError | OSError) -> CheckpointFailed:
    """Returns the `CheckpointFailed` for an error while the snapshot `meta` was written, converted or received.

    A failed sync makes it fatal.
    """
    if isinstance(error, OSError):
        error = storage_error(error, action=f"checkpoint at index {meta.index}")
    return CheckpointFailed(meta, error, fatal=isinstance(error, SyncFailed))


def cancelled_result(meta: SnapshotMeta) -> CheckpointFailed:
    """Returns the `CheckpointFailed` for a checkpoint (a snapshot of the replica's state on disk) that was cancelled
    because its replica's state was closed or replaced.
    """
    return CheckpointFailed(
        meta,
        Unavailable(f"the checkpoint at index {meta.index} was cancelled: its replica's state was closed or replaced"),
    )
