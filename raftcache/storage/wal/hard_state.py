"""The hard state (term and vote) of every replica of a node, in two checksummed files that are both synced before a
vote is sent.

A replica that forgets a vote may vote twice in one term and elect two leaders (Raft §5.2). Alternating between two
files would be unsafe, because damage to the newer one would fall back to an older vote. So `save` writes and syncs the
first copy, then the second, and only then returns:

    damage or a torn write hits ...        what is left
    copy A while it is being written       copy B with the old state; no peer has heard of the new one
    copy B while it is being written       copy A with the new state
    either copy later                      the other, equal copy

If one copy is bad, it is rewritten from the other. If both are bad, the node may have forgotten a vote, and can only
come back as a new member.

The files also hold the WAL's watermark, which is how far the WAL is known to be synced, and a `LogSummary`. Both
survive damage to the WAL's own files.

Caveat: an old copy of the whole directory, such as a restored disk image, is consistent but wrong. Only other nodes can
detect it (`boot_ids.py`).
"""

import errno
import struct
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from typing import NoReturn

from crc32c import crc32c

from raftcache.errors import Corruption, StorageFull, UnsupportedVersion
from raftcache.model.ids import ClusterId, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.log_repair import LogEnd
from raftcache.raft.ready import HardState
from raftcache.storage.fs.disk import Disk, DiskFile, parent_of, read_file, write_file_atomically, write_temporary_file
from raftcache.storage.fs.file_header import check_format, check_owner
from raftcache.storage.wal.format import NO_POSITION, WalPosition

HARD_STATE_VERSION = 2
_MAGIC = b"RAFTHARD"
_HEADER = struct.Struct("<8sIIQQQQQ")  # magic, version, replicas, sequence, cluster, node, incarnation, watermark
_SLOT = struct.Struct("<QQQ")  # replica, term, vote
_SUMMARY = struct.Struct("<I?")  # logs, closed
_LOG = struct.Struct("<QQQQ?QQ")  # replica, shard, term and index of its end, has a floor, term and index of that
_CRC = struct.Struct("<I")

MIRRORS = ("hard_state.a", "hard_state.b")

RESERVE_BYTES = 64 << 10
"""A file is allocated for about 890 replicas, so that terms and votes can be saved on a full disk."""


def hard_state_paths(directory: str) -> tuple[str, str]:
    return f"{directory}/{MIRRORS[0]}", f"{directory}/{MIRRORS[1]}"


@dataclass(slots=True)
class LogSummary:
    """The shard and last entry of each log at the watermark, by which recovery detects entries lost to damage."""

    shards: dict[ReplicaId, ShardId] = field(default_factory=dict)
    ends: dict[ReplicaId, LogEnd] = field(default_factory=dict)
    floors: dict[ReplicaId, LogEnd] = field(default_factory=dict)
    """For each log that has lost entries to damage, the last entry that it may have had."""
    closed: bool = False
    """Whether the WAL was closed to writes, so that nothing beyond the synced position was acknowledged."""


@dataclass(slots=True)
class HardStateTable:
    """The content of a hard-state file."""

    sequence: int
    """The number of saves so far. Of two copies, the one with the higher number is newer."""
    watermark: WalPosition
    states: dict[ReplicaId, HardState]
    summary: LogSummary | None = None
    """The summary of all logs. It is None only in a new table, or if both files are damaged."""


class HardStateFiles:
    """The two open files that hold identical copies of the term and vote of all replicas of a node.

    It is not thread-safe.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        *,
        cluster: ClusterId,
        node: NodeId,
        incarnation: int,
        fatal: Callable[[str], NoReturn],
    ) -> None:
        """Opens the existing hard-state files in `directory`, and rewrites a damaged copy from the intact one.

        Raises:
            Corruption: both copies are unusable. The message says what to do.
            IdentityMismatch, UnsupportedVersion: the files are from another node, or from a newer release.
        """
        newest, damaged = read_pair(disk, directory, cluster=cluster, node=node)
        paths = hard_state_paths(directory)
        self._encode = partial(_encode, cluster=cluster, node=node, incarnation=incarnation)
        for path in damaged:
            # Replace the file atomically. `save` writes in place, and needs a file that exists and has its space.
            mirror = paths.index(path)
            data = self._encode(newest, mirror)
            try:
                with closing(disk.open(paths[1 - mirror])) as intact:
                    write_file_atomically(disk, path, _padded(data, [intact]))
            except OSError as error:
                fatal(f"{path}: repair failed: {error}")
        self.repaired = damaged
        """The paths of the copies that were found damaged, and rewritten, when the files were opened."""
        self.saved = newest
        """The content of both files, as of the last save. Its sequence number only rises."""
        self.changed = False
        """Whether a term or vote has changed, or `touch` was called, since the last `save`."""
        self._fatal = fatal
        self._disk = disk
        self._states = dict(newest.states)
        self._paths = paths
        self._files: list[DiskFile] = [disk.open(path) for path in paths]

    @staticmethod
    def create(disk: Disk, directory: str, *, cluster: ClusterId, node: NodeId, incarnation: int) -> None:
        """Durably creates the two empty hard-state files of a new WAL. Raises: `OSError`."""
        empty = HardStateTable(sequence=1, watermark=NO_POSITION, states={})
        for mirror, path in enumerate(hard_state_paths(directory)):
            data = _encode(empty, mirror, cluster=cluster, node=node, incarnation=incarnation)
            write_file_atomically(disk, path, _padded(data, []))

    def get(self, replica: ReplicaId) -> HardState:
        """Returns the term and vote as last set, even if unsaved. An unknown replica has term 0 and no vote."""
        return self._states.get(replica, HardState())

    def replicas(self) -> list[ReplicaId]:
        """Returns the ids of the replicas that have a term and vote here, ascending."""
        return sorted(self._states)

    def set(self, replica: ReplicaId, state: HardState) -> None:
        """Sets a replica's term and vote in memory. The next `save` makes them durable.

        It asserts that terms never decrease (Raft §5.1), and that there is one vote per term (§5.2).
        """
        old = self.get(replica)
        assert state.term >= old.term, f"replica {replica}: term {state.term} after {old.term}"
        assert state.term > old.term or old.vote in (0, state.vote), (
            f"replica {replica}: vote for {state.vote} in term {state.term} after one for {old.vote}"
        )
        if state != old:
            self._states[replica] = state
            self.changed = True

    def drop(self, replica: ReplicaId) -> None:
        """Forgets the term and vote of a replica that was removed for good. The next `save` makes that durable."""
        if self._states.pop(replica, None) is not None:
            self.changed = True

    def touch(self) -> None:
        """Marks the files as changed, so that the WAL's next sync saves them with a new summary of the logs."""
        self.changed = True

    def reserve(self, replicas: int) -> None:
        """Allocates space for this many replicas, for saves on a full disk. Raises: `StorageFull`, without effect."""
        needed = _HEADER.size + _SUMMARY.size + replicas * (_SLOT.size + _LOG.size) + _CRC.size
        for path, file in zip(self._paths, self._files, strict=True):
            try:
                if file.size() < needed:
                    file.allocate(-(-needed // RESERVE_BYTES) * RESERVE_BYTES)
                    file.fdatasync()
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    self._fatal(f"{path}: {error}")
                raise StorageFull(f"{path}: no space for the hard state of {replicas} replicas") from error

    def save(self, watermark: WalPosition, summary: LogSummary | None = None) -> None:
        """Writes and syncs both copies in turn. Any I/O error ends the process."""
        table = HardStateTable(self.saved.sequence + 1, watermark, dict(self._states), summary)
        for mirror, (path, file) in enumerate(zip(self._paths, self._files, strict=True)):
            data = self._encode(table, mirror)
            try:
                file.pwrite(data, 0)
                file.fdatasync()
            except OSError as error:
                self._fatal(f"{path}: {error}")
        self.saved = table
        self.changed = False

    def repair(self) -> list[str]:
        """Rewrites each copy that differs on disk from the last save, and returns the paths of those."""
        repaired = []
        for mirror, path in enumerate(self._paths):
            data = self._encode(self.saved, mirror)
            try:
                if _begins_with(self._disk, path, data):
                    continue
                self._disk.rename(write_temporary_file(self._disk, path, _padded(data, self._files)), path)
            except OSError as error:
                if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE):
                    continue  # until the next call
                self._fatal(f"{path}: repair failed: {error}")
            # The rest cannot be put off, because the next save must reach the file that a restart finds.
            try:
                self._files[mirror].close()  # first, to free a descriptor
                self._disk.fsync_directory(parent_of(path))
                self._files[mirror] = self._disk.open(path)
            except OSError as error:
                self._fatal(f"{path}: repair failed: {error}")
            repaired.append(path)
        return repaired

    def close(self) -> None:
        for file in self._files:
            file.close()


def read_pair(disk: Disk, directory: str, *, cluster: ClusterId, node: NodeId) -> tuple[HardStateTable, list[str]]:
    """Reads both hard-state files without changing them, and returns the newer content and the paths of bad copies.

    Raises: `Corruption` if both copies are unusable; `IdentityMismatch`; `UnsupportedVersion`.
    """
    tables: list[HardStateTable] = []
    damaged: list[str] = []
    paths = hard_state_paths(directory)
    newer: list[UnsupportedVersion] = []
    for mirror, path in enumerate(paths):
        try:
            table = _load(disk, path, mirror, cluster=cluster, node=node)
        except UnsupportedVersion as error:
            # One copy alone: a flipped bit, or a newer release that was stopped before it wrote the second copy
            # (then nothing of it was promised). Both: a newer release.
            table = None
            newer.append(error)
        if table is None:
            damaged.append(path)
        else:
            tables.append(table)
    if not tables:
        if len(newer) == len(paths):
            raise newer[0]
        raise Corruption(
            f"both copies of the hard state, {paths[0]} and {paths[1]}, are missing or damaged. This node refuses to "
            "start, because it may have forgotten votes that it cast, and must not vote again under this identity. "
            "Remove its replicas from their shards, move the data directory away, and start the node on an empty "
            "directory. It then joins as a new member and receives its data from the other nodes.",
            metadata={"file": paths[0]},
        )
    newest = max(tables, key=lambda table: table.sequence)
    if len(tables) == 2 and tables[0].sequence == tables[1].sequence and tables[0] != tables[1]:
        raise Corruption(
            f"{paths[0]} and {paths[1]} have the same sequence number, {newest.sequence}, but different content, so "
            "one of them was replaced by hand. Restore the right pair, or start this node on an empty directory.",
            metadata={"file": paths[0]},
        )
    if len(tables) == 2 and not 0 <= tables[0].sequence - tables[1].sequence <= 1:
        # A crash leaves the second copy one save behind. Anything else is an old file.
        damaged.append(paths[1] if tables[0] is newest else paths[0])
    return newest, damaged


def _padded(data: bytes, existing: list[DiskFile]) -> bytes:
    """Pads a new file at least to the size of the `existing` ones, so that later saves succeed on a full disk."""
    return data.ljust(max([RESERVE_BYTES, *(file.size() for file in existing)]), b"\0")


def _begins_with(disk: Disk, path: str, data: bytes) -> bool:
    """Returns whether the file at `path` on disk starts with `data`. A missing or unreadable file does not."""
    try:
        return read_file(disk, path).startswith(data)
    except (FileNotFoundError, Corruption):
        return False


def _encode_summary(summary: LogSummary) -> bytes:
    logs = [
        _LOG.pack(
            replica, shard, *summary.ends[replica], replica in summary.floors, *summary.floors.get(replica, (0, 0))
        )
        for replica, shard in sorted(summary.shards.items())
    ]
    return b"".join([_SUMMARY.pack(len(logs), summary.closed), *logs])


def _decode_summary(data: bytes) -> LogSummary:
    summary = LogSummary(closed=_SUMMARY.unpack_from(data)[1])
    for replica, shard, term, index, has_floor, floor_term, floor_index in _LOG.iter_unpack(data[_SUMMARY.size :]):
        summary.shards[replica], summary.ends[replica] = shard, (term, index)
        if has_floor:
            summary.floors[replica] = (floor_term, floor_index)
    return summary


def _encode(table: HardStateTable, mirror: int, *, cluster: ClusterId, node: NodeId, incarnation: int) -> bytes:
    """Returns the content of the hard-state file `mirror`, which is 0 or 1."""
    slots = [_SLOT.pack(replica, state.term, state.vote) for replica, state in sorted(table.states.items())]
    header = _HEADER.pack(
        _MAGIC, HARD_STATE_VERSION, len(slots), table.sequence, cluster, node, incarnation, table.watermark
    )
    body = b"".join([header, *slots, _encode_summary(table.summary or LogSummary())])
    # The copy's letter is part of the checksum: one file copied over the other does not pass for the pair.
    return body + _CRC.pack(crc32c(body, mirror))


def _load(disk: Disk, path: str, mirror: int, *, cluster: ClusterId, node: NodeId) -> HardStateTable | None:
    """Reads and decodes one hard-state file, or returns None if it is missing or damaged. `mirror` is 0 or 1."""
    try:
        data = read_file(disk, path)
    except (FileNotFoundError, Corruption):
        return None
    if len(data) < _HEADER.size:
        return None
    magic, version, count, sequence, found_cluster, found_node, _, watermark = _HEADER.unpack_from(data)
    end = slots_end = _HEADER.size + count * _SLOT.size
    if magic != _MAGIC:
        return None
    check_format(path, version, HARD_STATE_VERSION)
    if end + _SUMMARY.size > len(data):
        return None
    end += _SUMMARY.size + _SUMMARY.unpack_from(data, end)[0] * _LOG.size
    if end + _CRC.size > len(data) or crc32c(data[:end], mirror) != _CRC.unpack_from(data, end)[0]:
        return None
    check_owner(path, found_cluster, found_node, cluster=cluster, node=node)
    states = {
        ReplicaId(replica): HardState(Term(term), ReplicaId(vote))
        for replica, term, vote in _SLOT.iter_unpack(data[_HEADER.size : slots_end])
    }
    summary = _decode_summary(data[slots_end:end])
    return HardStateTable(sequence, WalPosition(watermark), states, summary)
