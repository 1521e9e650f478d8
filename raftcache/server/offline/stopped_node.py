"""Opens the data directory of a stopped node for `raftcache recover`, and finds whatever is still readable."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import Corruption, DataDirectoryInUse, IdentityMismatch, InvalidRequest
from raftcache.ids import ReplicaId, ShardId, cluster_id_in_realm
from raftcache.server.node_files import read_metadata
from raftcache.storage.boot_ids import read_boot_history
from raftcache.storage.data_directory import LOCK, LOG, NO_CLUSTER, REPLICAS, read_identity
from raftcache.storage.fs.read_only_disk import ReadOnlyDisk
from raftcache.storage.state.manifest import Checkpoint, read_manifest
from raftcache.storage.wal.inspection import WalInspection, inspect_wal
from raftcache.storage.wal.replica_log import ReplicaLog

DISK = ReadOnlyDisk()


@dataclass(slots=True, frozen=True)
class StateFile:
    """The LMDB file at `path`, and the checkpoint (the commit that a start would return to) that it should hold."""

    path: str
    checkpoint: Checkpoint


@dataclass(slots=True, frozen=True)
class ReplicaRemains:
    """The state files and log entries of one replica that are left in a stopped node's data directory."""

    path: str
    replica: ReplicaId
    shard: ShardId
    states: list[StateFile]
    pieces: list[ReplicaLog]
    """The replica's log, followed by the runs of intact entries that lie behind damage."""
    end: tuple[int, int]
    """The term and index that the replica's log had reached before any damage."""
    trusted: bool
    """Whether `end` is certain to cover every entry that the replica has acknowledged."""

    @property
    def last_index(self) -> int:
        """The highest log index that any surviving state file or log entry of this replica reaches, or 0."""
        return max(
            [0, *(state.checkpoint.index for state in self.states), *(piece.last_index() for piece in self.pieces)]
        )


class StoppedNode:
    """The data directory of a stopped node, locked and opened read-only for recovery. Unreadable parts are skipped and
    listed in `notes`.
    """

    def __init__(self, path: str, stack: ExitStack) -> None:
        """Locks a stopped node's data directory until `stack` is closed, and reads what is intact of its identity,
        cluster metadata and log. Raises: `DataDirectoryInUse`, `UnsupportedVersion`, `OSError`; `Corruption` or
        `InvalidRequest` if it does not belong to a cluster member.
        """
        if DISK.exists(f"{path}/{LOCK}") and not stack.enter_context(closing(DISK.open(f"{path}/{LOCK}"))).lock():
            raise DataDirectoryInUse(f"a node is running on {path}: stop all nodes of the old cluster first")
        identity = read_identity(DISK, path)
        if identity.cluster == NO_CLUSTER:
            raise InvalidRequest(f"{path} belongs to no cluster")
        self.path, self.node, self.cluster = path, identity.node, identity.cluster
        self.notes: list[str] = []
        self.metadata = ClusterMetadata(identity.cluster, 0)
        """The node's copy of the cluster metadata; empty if that is lost."""
        self._log: WalInspection | None = None
        self._trusted = False
        with suppress(Corruption, FileNotFoundError):
            self.metadata = read_metadata(DISK, path)
        with suppress(Corruption):
            history = read_boot_history(DISK, path)
            self.cluster = cluster_id_in_realm(identity.cluster, history.realm)
            self._trusted = not history.stale_reason
        try:
            self._log = inspect_wal(DISK, f"{path}/{LOG}", cluster=identity.cluster, node=self.node)
        except (Corruption, IdentityMismatch, FileNotFoundError) as error:
            self.notes.append(f"the log of {path} is not used: {error}")
        else:
            stack.callback(self._log.close)
            self.notes += map(str, self._log.damage)
            self._trusted &= self._log.hard_states is not None

    def replicas(self, metadata: ClusterMetadata) -> Iterator[ReplicaRemains]:
        """Yields what is left of each replica in this data directory: those in its log, and those that only the cluster
        metadata places on this node.
        """
        found = self._log
        if found is not None:
            for replica, log in found.logs.items():
                pieces = [log, *found.remnants.get(replica, [])]
                end = max((log.last_term(), log.last_index()), found.floors.get(replica, (0, 0)))
                yield ReplicaRemains(
                    self.path, replica, log.shard, self._state_files(replica), pieces, end, self._trusted
                )
        for shard in metadata.shards.values():
            placed = shard.on_node(self.node)
            if placed is not None and (found is None or placed.replica not in found.logs):
                yield ReplicaRemains(
                    self.path, placed.replica, shard.shard, self._state_files(placed.replica), [], (0, 0), trusted=False
                )

    def _state_files(self, replica: ReplicaId) -> list[StateFile]:
        """Returns the LMDB file from which a replica's state might be recovered, as a list of at most one.

        Its content is not verified yet.
        """
        directory = f"{self.path}/{REPLICAS}/{replica}"
        manifest, _ = read_manifest(DISK, directory)
        return (
            [StateFile(manifest.data_path(directory), manifest.checkpoint)] if manifest and not manifest.refused else []
        )
