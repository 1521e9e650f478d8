"""Opens the data directory of a stopped node for `raftcache debug recover`, and finds whatever is still readable."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import ConfigError, Corruption, DataDirectoryInUse, IdentityMismatch, InvalidRequest
from raftcache.model.ids import ReplicaId, ShardId, cluster_id_in_realm
from raftcache.server.node_files import METADATA_FILE, decode_metadata, read_metadata
from raftcache.statemachine.tables.meta import CONFIGURATION_KEY, STATE_KEY, AppliedState, StoredConfiguration
from raftcache.storage.boot_ids import read_boot_history
from raftcache.storage.data_directory import LOCK, LOG, NO_CLUSTER, REPLICAS, read_identity
from raftcache.storage.fs.disk import read_file
from raftcache.storage.fs.read_only_disk import ReadOnlyDisk
from raftcache.storage.lmdb.damaged_file import DamagedFile, TreeRoot
from raftcache.storage.lmdb.pages import FORMAT
from raftcache.storage.state.manifest import DATA_FILE, GENERATION_PREFIX, Checkpoint, read_manifest
from raftcache.storage.wal.inspection import WalInspection, inspect_wal
from raftcache.storage.wal.replica_log import ReplicaLog

DISK = ReadOnlyDisk()
SEARCHED_STATES_MAX = 4
"""How many of an LMDB file's newest commits are tried if its manifest is lost. The checkpoint is the newest complete
commit or the one before it. Later writes may have ruined all other commits.
"""


@dataclass(slots=True, frozen=True)
class StateFile:
    """The LMDB file at `path`, and the checkpoint that it should hold."""

    path: str
    checkpoint: Checkpoint
    root: TreeRoot
    refused: str = ""
    """Why the node has stopped using this state although its file may be intact, or "" if it has not."""


@dataclass(slots=True, frozen=True)
class SurvivingReplica:
    """The state files and log entries of one replica that are left in a stopped node's data directory."""

    path: str
    replica: ReplicaId
    shard: ShardId
    states: list[StateFile]
    pieces: list[ReplicaLog]
    """The replica's log up to the first damage, followed by each run of intact entries after that damage."""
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
    """A stopped node's data directory, opened read-only. Unreadable parts are skipped and listed in `notes`."""

    def __init__(self, path: str, stack: ExitStack) -> None:
        """Locks the directory until `stack` is closed.

        Raises: `DataDirectoryInUse`, `UnsupportedVersion`, `OSError`; `Corruption` or `InvalidRequest` if it does not
        belong to a cluster member.
        """
        if DISK.exists(f"{path}/{LOCK}") and not stack.enter_context(closing(DISK.open(f"{path}/{LOCK}"))).lock():
            raise DataDirectoryInUse(f"a node is running on {path}: stop all nodes of the old cluster first")
        identity = read_identity(DISK, path)
        if identity.cluster == NO_CLUSTER:
            raise InvalidRequest(f"{path} does not belong to a cluster")
        self.path, self.node, self.cluster = path, identity.node, identity.cluster
        self.notes: list[str] = []
        self.metadata = ClusterMetadata(identity.cluster, 0)
        """The node's copy of the cluster metadata; empty if that is lost."""
        self.has_whole_metadata = False
        """Whether `metadata` is the newest version that the node had saved. If not, it is an older one, or empty."""
        self._log: WalInspection | None = None
        self._trusted = False
        with suppress(Corruption, FileNotFoundError):
            # If only the later changes are damaged, the version before them is left.
            self.metadata = decode_metadata(read_file(DISK, f"{path}/{METADATA_FILE}"), path)
            self.metadata, self.has_whole_metadata = read_metadata(DISK, path), True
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

    def replicas(self, metadata: ClusterMetadata) -> Iterator[SurvivingReplica]:
        """Yields what is left of each replica that this node's log or `metadata` places here."""
        found = self._log
        if found is not None:
            for replica, log in found.logs.items():
                pieces = [log, *found.remnants.get(replica, [])]
                end = max((log.last_term(), log.last_index()), found.floors.get(replica, (0, 0)))
                yield SurvivingReplica(
                    self.path, replica, log.shard, self._state_files(replica), pieces, end, self._trusted
                )
        for shard in metadata.shards.values():
            placed = shard.on_node(self.node)
            if placed is not None and (found is None or placed.replica not in found.logs):
                yield SurvivingReplica(
                    self.path, placed.replica, shard.shard, self._state_files(placed.replica), [], (0, 0), trusted=False
                )

    def _state_files(self, replica: ReplicaId) -> list[StateFile]:
        """Returns the stored states from which a replica might be recovered, without verifying them.

        Normally there is one: the checkpoint that the manifest names. If both copies of the manifest are lost, it
        searches the replica's LMDB files for complete commits instead.

        Raises: `ConfigError` if another kind of machine wrote the file; `OSError`.
        """
        directory = f"{self.path}/{REPLICAS}/{replica}"
        manifest, _ = read_manifest(DISK, directory)
        if manifest is None:
            paths = sorted(Path(directory).glob(f"{GENERATION_PREFIX}*/{DATA_FILE}"))
            return [state for path in paths for state in search_states(str(path))]
        if (manifest.outdated or manifest.refused) and not DISK.exists(manifest.data_path(directory)):
            return []
        checkpoint = manifest.checkpoint
        if checkpoint.format != FORMAT:
            raise ConfigError(f"{directory}: recover it on a machine like the one that wrote it ({checkpoint.format})")
        return [StateFile(manifest.data_path(directory), checkpoint, TreeRoot.of(checkpoint.root), manifest.refused)]


def search_states(path: str) -> list[StateFile]:
    """Searches the LMDB file at `path`, and returns the newest commits that held a complete state.

    The search ignores LMDB's meta pages. They name only the last two commits, which usually hold a half-written state.
    """
    with closing(DamagedFile(path)) as file:
        found = [(AppliedState.decode(record), root) for root, record in file.roots_with(STATE_KEY)]
        # Of the pages on the way to one record, the highest is the root.
        depths = {state.applied_index: root.depth for state, root in sorted(found, key=lambda each: each[1].depth)}
        whole = [(state, root) for state, root in found if root.depth == depths[state.applied_index]]
        states = []
        for state, root in sorted(whole, key=lambda each: -each[0].applied_index)[:SEARCHED_STATES_MAX]:
            members = file.look_up(root.page, CONFIGURATION_KEY)
            checkpoint = Checkpoint(
                format=FORMAT,
                root=b"",
                index=state.applied_index,
                term=state.applied_term,
                configuration=StoredConfiguration.decode(members[1]).data if members else b"",
                record_count=state.record_count,
                state_hash=f"{state.state_hash:032x}",
            )
            states.append(StateFile(path, checkpoint, root))
    return states
