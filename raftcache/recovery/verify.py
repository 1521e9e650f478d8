"""Checks the data directory of a stopped node: what it holds, what is damaged, and what a start would do about that.

Rules of this file:
- It only reads (`ReadOnlyDisk`), with the same code as a starting node.
- A file that cannot be decoded is recorded as damage, and the others are still read. A missing permission or a file of
  a newer release is an error, because it says nothing about damage.
- What a crash leaves behind is not damage: a torn tail of the log, temporary files, and whatever LMDB has written after
  the checkpoint, including its meta pages.

Caveat: a stale copy of a whole directory passes the check. Only the other nodes can detect it, by its boot id.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path

from raftcache.catalog.shard_change import ClosedShard
from raftcache.errors import ConfigError, Corruption, IdentityMismatch, PreconditionFailed
from raftcache.model.ids import ClusterId, Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.log_repair import OPEN_END
from raftcache.server.node_files import METADATA_FILE, PLAN_FILE, decode_metadata, read_metadata
from raftcache.storage.boot_ids import BOOT_IDS, BootHistoryFile, read_boot_history
from raftcache.storage.data_directory import (
    ADDRESSES,
    IDENTITY,
    LOCK,
    LOG,
    REPLICAS,
    DataDirectoryIdentity,
    read_address_book,
    read_identity,
)
from raftcache.storage.fs.disk import read_file
from raftcache.storage.fs.mirrored import MIRROR, read_mirrored
from raftcache.storage.fs.read_only_disk import ReadOnlyDisk
from raftcache.storage.lmdb.pages import FORMAT, CommitReader
from raftcache.storage.state.engine import verify_records
from raftcache.storage.state.manifest import MANIFEST_FILE, Checkpoint, CheckpointManifest, read_manifest
from raftcache.storage.wal.format import SEGMENT_HEADER_BYTES, owner_of_segment
from raftcache.storage.wal.inspection import WalInspection, inspect_wal
from raftcache.storage.wal.segment import segment_numbers, segment_path

DISK = ReadOnlyDisk()


class DamageVerdict(IntEnum):
    """The kinds of repair that a data directory may need, from mildest to worst. The worst damage decides."""

    SOUND = 0
    REPAIRS_ITSELF = 1
    NEEDS_PEERS = 2
    NEEDS_REPLACING = 3


@dataclass(slots=True)
class ReplicaReport:
    """The indexes of one replica's checkpoint and of the end of its log. An index is 0 if there is no intact one."""

    replica: ReplicaId
    shard: ShardId | None = None
    """The replica's shard, or None if the log is unreadable."""
    checkpoint: int = 0
    log_end: int = 0
    reaches: int = 0
    """The last index that the replica can reach from its state and log without a gap."""
    lost: str = ""
    """A description of what only other replicas can restore; empty if nothing is lost."""


class DataDirectoryCheck:
    """The result of checking a stopped node's data directory for damage."""

    def __init__(self, path: str) -> None:
        """Reads the whole directory.

        Raises: `ConfigError`, `UnsupportedVersion`, `Unavailable`; `PreconditionFailed` if a node is running on it.
        """
        self.verdict = DamageVerdict.SOUND
        self.damage: list[tuple[str, str]] = []
        """The damaged files, each as its path and a sentence that includes the path."""
        self.replicas: list[ReplicaReport] = []
        self.unreplicated: set[ShardId] = set()
        """The shards whose only replica is here, except closed parents. It is empty if the metadata is lost."""
        self._path = path
        require_data_directory(path)
        if is_in_use(path):
            raise PreconditionFailed(
                f"a node is running on {path} and checks it in the background: to verify it now, stop the node"
            )
        if not self._check_small_files():
            return
        log = self._check_log()
        try:
            for replica in sorted(log.logs if log is not None else self._replica_directories()):
                self.replicas.append(self._check_replica(replica, log))
        finally:
            if log is not None:
                log.close()

    def lost_without_other_replica(self) -> set[ShardId]:
        """Returns the shards that cannot start again from this directory, and have no replica on another node."""
        if self.verdict == DamageVerdict.NEEDS_REPLACING:
            return self.unreplicated
        return {shard for shard in self.unreplicated if any(e.lost and e.shard == shard for e in self.replicas)}

    def _check_small_files(self) -> bool:
        """Records damage in the node's small files. Returns whether the directory should have a write-ahead log."""
        path, has_log, node = self._path, True, NodeId(0)
        with suppress(Corruption, IdentityMismatch, OSError, ValueError, TypeError):
            _, node = _log_owner(path)
        with self._catch_damage(f"{path}/{IDENTITY}", DamageVerdict.NEEDS_REPLACING):
            has_log = read_identity(DISK, path).log_created
            self._check_mirror(f"{path}/{IDENTITY}", DataDirectoryIdentity)
        with self._catch_damage(f"{path}/{BOOT_IDS}", DamageVerdict.NEEDS_REPLACING):
            self._check_mirror(f"{path}/{BOOT_IDS}", BootHistoryFile)
            if reason := read_boot_history(DISK, path).stale_reason:
                raise Corruption(reason)
        with self._catch_damage(f"{path}/{METADATA_FILE}"), suppress(FileNotFoundError):
            shards = read_metadata(DISK, path).shards.values()
            needed = [each for each in shards if not isinstance(each.change, ClosedShard)]
            self.unreplicated = {each.shard for each in needed if len(each.replicas) == 1 and each.on_node(node)}
        with self._catch_damage(plan := f"{path}/{PLAN_FILE}"), suppress(FileNotFoundError):
            decode_metadata(read_file(DISK, plan), plan)
        with self._catch_damage(f"{path}/{ADDRESSES}"), suppress(FileNotFoundError):
            read_address_book(DISK, f"{path}/{ADDRESSES}")
        return has_log

    def _check_mirror(self, path: str, document_type: type) -> None:
        """Records damage if one of the two copies of a mirrored file is corrupt, or the primary copy is missing."""
        for copy in read_mirrored(DISK, path, document_type)[1]:
            self._record_damage(copy, "it fails its checksum; the other copy is intact")
        if DISK.exists(path + MIRROR) and not DISK.exists(path):
            self._record_damage(path, "it is missing; the other copy is intact")

    def _check_log(self) -> WalInspection | None:
        """Scans the write-ahead log and records its damage. Returns the scan, or None if the log is unreadable."""
        log = None
        with self._catch_damage(f"{self._path}/{LOG}", DamageVerdict.NEEDS_REPLACING):
            log = survey_log(self._path)
            for damage in log.damage:
                verdict = DamageVerdict.REPAIRS_ITSELF if log.hard_states is not None else DamageVerdict.NEEDS_REPLACING
                self._record_damage(damage.path, str(damage), verdict)
        return log

    def _replica_directories(self) -> list[ReplicaId]:
        """Returns the replicas that have a directory here, for when the log that lists them is unreadable."""
        return [ReplicaId(int(name)) for name in self._list_directory(f"{self._path}/{REPLICAS}") if name.isdecimal()]

    def _check_replica(self, replica: ReplicaId, log: WalInspection | None) -> ReplicaReport:
        """Checks a replica's checkpoint for damage, and reports the last index of the checkpoint and of the log."""
        directory = f"{self._path}/{REPLICAS}/{replica}"
        before = len(self.damage)
        checkpoint = self._check_state(directory)
        index, term = (Index(0), Term(0)) if checkpoint is None else (checkpoint.index, checkpoint.term)
        report = ReplicaReport(replica, checkpoint=index, reaches=index)
        if log is None:
            report.lost = f"all entries after {index}"
            return report
        own = log.logs[replica]
        report.shard, report.log_end = own.shard, own.last_index()
        if index < own.start_index:
            if len(self.damage) == before:
                missing = f"a checkpoint at index {own.start_index} or later is missing"
                self._record_damage(f"{directory}/{MANIFEST_FILE}", missing)
            report.lost = "its state"
        else:
            with self._catch_damage(f"{self._path}/{LOG}", DamageVerdict.NEEDS_PEERS):
                for entry in log.entries_after(replica, index, term):
                    report.reaches, term = entry.index, entry.term
            floor = log.floors.get(replica)
            if floor is not None and (term, report.reaches) < floor:
                known = report.reaches < floor[1] < OPEN_END
                report.lost = f"entries {report.reaches + 1} to {floor[1]}" if known else "perhaps its newest entries"
        if report.lost:
            self.verdict = max(self.verdict, DamageVerdict.NEEDS_PEERS)
        return report

    def _check_state(self, directory: str) -> Checkpoint | None:
        """Checks the checkpoint in `directory` as a starting node does, and returns it, or None if it is unusable."""
        manifest = self._check_manifest(directory)
        if manifest is None or manifest.outdated:
            return None
        checkpoint = manifest.checkpoint
        with self._catch_damage(path := manifest.data_path(directory)):
            if checkpoint.format != FORMAT:
                raise ConfigError(f"{path}: verify it on a machine like the one that wrote it ({checkpoint.format})")
            if manifest.refused:
                raise Corruption(f"the node has rejected this database: {manifest.refused}")
            with closing(DISK.open(path)) as file:
                file.drop_cache()
            with closing(CommitReader(path, checkpoint.root)) as reader:
                checkpoint.check_same_state(verify_records(reader, format=FORMAT, root=checkpoint.root))
            return checkpoint
        return None

    def _check_manifest(self, directory: str) -> CheckpointManifest | None:
        """Records damage to the two copies of a replica's manifest, and returns the newest intact one, or None."""
        with self._catch_damage(f"{directory}/{MANIFEST_FILE}"):
            manifest, damaged = read_manifest(DISK, directory)
            for path in damaged:
                self._record_damage(path, "it fails its checksum" + ("; the other copy is intact" if manifest else ""))
            if manifest is not None and not DISK.exists(path := f"{directory}/{MANIFEST_FILE}"):
                self._record_damage(path, "it is missing; the other copy is intact")
            return manifest
        return None

    def _list_directory(self, directory: str) -> list[str]:
        """Returns the names in `directory`, if any. An unreadable directory is recorded as damage."""
        with self._catch_damage(directory), suppress(FileNotFoundError):
            return DISK.listdir(directory)
        return []

    @contextmanager
    def _catch_damage(self, path: str, verdict: DamageVerdict = DamageVerdict.REPAIRS_ITSELF) -> Iterator[None]:
        """Catches a read or decode error in the block, and records it as damage of `path` with this `verdict`."""
        try:
            yield
        except PermissionError as error:
            raise ConfigError(
                f"no permission to read {error.filename}: run this command as the user that runs the node"
            ) from error
        except FileNotFoundError as error:
            self._record_damage(path, f"{error.filename or path}: it is missing", verdict)
        except (Corruption, IdentityMismatch, OSError, ValueError, RecursionError) as error:
            self._record_damage(path, str(error), verdict)
        except (KeyError, TypeError) as error:
            self._record_damage(path, f"it has the content of another file ({error!r})", verdict)

    def _record_damage(self, path: str, what: str, verdict: DamageVerdict = DamageVerdict.REPAIRS_ITSELF) -> None:
        self.damage.append((path, what if path in what else f"{path}: {what}"))
        self.verdict = max(self.verdict, verdict)


def require_data_directory(path: str) -> None:
    """Raises `ConfigError` if `path` does not look like a node's data directory."""
    if not any(DISK.exists(f"{path}/{name}") for name in (IDENTITY, IDENTITY + MIRROR, LOG, REPLICAS)):
        below = sorted([*Path(path).glob(f"*/{IDENTITY}"), *Path(path).glob(f"*/data/{IDENTITY}")])
        guess = f"; did you mean {below[0].parent}?" if below else ""
        raise ConfigError(f"{path} is not a node's data directory: it has no {IDENTITY} and no {LOG}/{guess}")


def is_in_use(path: str) -> bool:
    """Returns whether a running node holds the lock of the data directory at `path`."""
    with suppress(OSError), closing(DISK.open(f"{path}/{LOCK}")) as file:
        return not file.lock()
    return False


def survey_log(path: str) -> WalInspection:
    """Scans the write-ahead log of the data directory at `path` without changing it, even if the identity file is lost.
    Raises: `Corruption`, `OSError`.
    """
    cluster, node = _log_owner(path)
    return inspect_wal(DISK, f"{path}/{LOG}", cluster=cluster, node=node)


def _log_owner(path: str) -> tuple[ClusterId, NodeId]:
    """Returns the cluster and node from the identity file, or else from a log segment. Raises: `Corruption`."""
    with suppress(Corruption, OSError, KeyError, RecursionError):
        identity = read_identity(DISK, path)
        return identity.cluster, identity.node
    for number in reversed(segment_numbers(DISK, f"{path}/{LOG}")):
        with closing(DISK.open(segment_path(f"{path}/{LOG}", number))) as file:
            if owner := owner_of_segment(file.pread(SEGMENT_HEADER_BYTES, 0)):
                return owner
    raise Corruption(
        f"{path}/{LOG} cannot be read: neither {IDENTITY} nor any log segment identifies the node that wrote it"
    )
