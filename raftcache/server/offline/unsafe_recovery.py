"""Rebuilds the shards of a stopped cluster from its surviving data directories, for `raftcache recover`.

    for each shard:   the newest intact state of any survivor ──► the best sequence of all survivors' entries ──► one state

Rules of this file:
- The directories are only read. States are rebuilt in a temporary directory, one at a time.
- Entries that are not known to be committed are applied too, because a lost leader may have acknowledged them.
- A shard ends before the first entry that no survivor has. Later entries may depend on it, so they are left out and
  reported.
- A shard counts as complete only if its log would win an election among the survivors that have lost nothing (Raft
  §5.4.1).
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from tempfile import TemporaryDirectory

from raftcache.errors import Corruption, InvalidRequest
from raftcache.ids import CATALOG_SHARD, ShardId
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.log_repair import OPEN_END
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.raft.quorum import VoteResult, joint_vote
from raftcache.server.offline.stopped_node import DISK, ReplicaRemains, StoppedNode
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.limits import KvLimits
from raftcache.statemachine.model.records import Records
from raftcache.storage import quarantine
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.lmdb.state import LmdbEngine
from raftcache.storage.lmdb.verify_checkpoint import verify
from raftcache.storage.state.manifest import DATA_FILE
from raftcache.storage.wal.inspection import entries_after

UNSTORED_BYTES_MAX = 32 << 20
"""The most bytes of replayed writes that are held in memory before they are flushed."""
SCRATCH = LmdbConfig(map_bytes_min=1 << 40)
"""The LMDB configuration for rebuilding a shard. Its map fits a shard of any size, and costs only address space."""


@dataclass(slots=True, frozen=True)
class RecoveredShard:
    """What can be recovered of one shard from the surviving data directories, and what may be missing."""

    shard: ShardId
    survivors: dict[str, int]
    """The last log index of this shard in each data directory, by path."""
    missing: str
    """A description of what is or may be lost; empty if every acknowledged write is there."""
    index: int = 0
    """The index of the last recovered entry; 0 if the shard is lost."""
    unconfirmed_entries: int = 0
    """The number of recovered entries that no survivor knows to be committed."""
    keys: int = 0


class UnsafeRecovery:
    """Rebuilds the state of each shard from the data directories of a stopped cluster that has lost its quorum.
    Acknowledged writes may be missing from the result.
    """

    def __init__(self, paths: Sequence[str], stack: ExitStack) -> None:
        """Opens the data directories of a stopped cluster's surviving nodes, and finds what is left of each shard in
        them. They stay locked until `stack` is closed. Raises: `RaftCacheError` if they are in use, unusable or of
        different clusters; `OSError`.
        """
        self.notes: list[str] = []
        """Messages for the operator: what is wrong with the directories, and which others would help."""
        self._survivors: list[StoppedNode] = []
        paths = list(dict.fromkeys(map(os.path.realpath, paths)))
        for path in paths:
            try:
                self._survivors.append(StoppedNode(path, stack))
                self.notes += self._survivors[-1].notes
            except (Corruption, InvalidRequest) as error:
                self.notes.append(f"not used: {error.message}")
            unnamed = [
                quarantined for quarantined in quarantine.list_quarantined(DISK, path) if quarantined not in paths
            ]
            self.notes += [
                f"{quarantined} holds older data: name it too, unless it is a copy that ran elsewhere"
                for quarantined in unnamed
            ]
        if len({survivor.cluster for survivor in self._survivors}) > 1:
            whose = ", ".join(f"{survivor.path} to {survivor.cluster}" for survivor in self._survivors)
            raise InvalidRequest(f"the directories belong to different clusters: {whose}")
        if not self._survivors:
            raise InvalidRequest("\n  ".join(["none of the directories can be used", *self.notes]))
        self.cluster = self._survivors[0].cluster
        self.metadata = max((survivor.metadata for survivor in self._survivors), key=lambda each: each.epoch)
        if not self.metadata.epoch:
            self.notes.append("the list of shards is lost: all shards that are not named below are missing")
        absent = self.metadata.nodes.keys() - {survivor.node for survivor in self._survivors}
        self.notes += [f"no directory of node {self.metadata.display_name(node)} is used" for node in sorted(absent)]
        self._shards: dict[ShardId, list[ReplicaRemains]] = {shard: [] for shard in sorted(self.metadata.shards)}
        for survivor in self._survivors:
            for remains in survivor.replicas(self.metadata):
                self._shards.setdefault(remains.shard, []).append(remains)
        self._shards.pop(CATALOG_SHARD, None)

    def assess_shards(self) -> Iterator[RecoveredShard]:
        """Rebuilds each shard from the surviving data directories as a trial, and yields what can be recovered of it
        and what may be missing, for the operator to confirm.
        """
        for shard, replicas in self._shards.items():
            with _rebuild_shard(shard, replicas) as (finding, _):
                yield finding

    def rebuild_states(self, agreed: Sequence[RecoveredShard]) -> Iterator[Records]:
        """Rebuilds each shard again and yields its records, which stay open until the next shard is requested.

        Raises: `Corruption` if a result differs from `agreed`, the trial that the operator has confirmed.
        """
        for expected in agreed:
            with _rebuild_shard(expected.shard, self._shards[expected.shard]) as (finding, records):
                if finding != expected:
                    raise Corruption(
                        f"the files of shard {finding.shard} read differently now: copy them to a sound disk"
                    )
                if records is not None:
                    yield records


@contextmanager
def _rebuild_shard(shard: ShardId, replicas: list[ReplicaRemains]) -> Iterator[tuple[RecoveredShard, Records | None]]:
    """Rebuilds one shard in a temporary directory from the newest intact state and the log entries after it. Yields the
    outcome and the records, which are None if no state is intact.
    """
    held = {remains.path: remains.last_index for remains in replicas}
    with TemporaryDirectory(prefix="raftcache-recover-") as scratch:
        live = LmdbEngine(SCRATCH)
        records = _load_newest(live, scratch, replicas)
        if records is None:
            yield RecoveredShard(shard, held, "all its keys: no survivor has an intact state"), None
            return
        try:
            machine = StateMachine(records, KvLimits())
            pieces = [piece for remains in replicas for piece in remains.pieces]
            committed = max([machine.applied_index, *(piece.committed for piece in pieces)])
            for entry in entries_after(pieces, machine.applied_index, machine.applied_term):
                _apply(machine, entry)
            machine.flush()
            index = machine.applied_index
            missing = _describe_missing(machine, replicas)
            yield RecoveredShard(shard, held, missing, index, max(0, index - committed), machine.record_count), records
        finally:
            live.close()


def _load_newest(live: LmdbEngine, scratch: str, replicas: list[ReplicaRemains]) -> Records | None:
    """Loads the newest intact state file that any of a shard's surviving replicas has into the LMDB database `live`,
    and returns its records, or None if there is none. A state holds only committed entries, so the newest contains all
    others.
    """
    states = [state for remains in replicas for state in remains.states]
    for state in sorted(states, key=lambda each: -each.checkpoint.index):
        with suppress(Corruption, FileNotFoundError):
            copy = shutil.copyfile(state.path, f"{scratch}/{DATA_FILE}")
            state.checkpoint.check_same_state(verify(copy, state.checkpoint.root))
            return live.open(scratch, state.checkpoint.root)
    return None


def _apply(machine: StateMachine, entry: LogEntry) -> None:
    """Applies one log entry to the state machine, and flushes it if too many writes are held in memory."""
    if entry.kind is EntryKind.COMMANDS:
        machine.apply(entry.index, entry.term, entry.data)
    elif entry.kind is EntryKind.CONFIGURATION:
        machine.apply_configuration(entry.index, entry.term, entry.data)
    else:
        machine.apply_empty(entry.index, entry.term)
    if machine.unstored_bytes > UNSTORED_BYTES_MAX:
        machine.flush()


def _describe_missing(machine: StateMachine, replicas: list[ReplicaRemains]) -> str:
    """Returns a description of the writes that a shard may lack after it was recovered into `machine` from its
    surviving `replicas`. It is empty if a majority of the voters survived intact and none of them had a longer log.
    """
    index, members = machine.applied_index, decode_configuration(machine.configuration)
    reached = (machine.applied_term, index)
    # Of two copies of one replica, the one that was further speaks for it.
    further = {remains.replica for remains in replicas if remains.end > reached}
    votes = {remains.replica: remains.replica not in further for remains in replicas if remains.trusted}
    if joint_vote(members.voters, members.voters_outgoing, votes) is VoteResult.WON:
        return ""
    ends = [remains.end for remains in replicas if remains.end[1] < OPEN_END]
    ends += [(piece.last_term(), piece.last_index()) for remains in replicas for piece in remains.pieces]
    if (end := max([reached, *ends])) > reached:
        return (
            f"all writes after entry {index}: no survivor has the next entry intact; the log went up to entry {end[1]}"
        )
    return f"perhaps writes after entry {index}: no majority of its voters has survived intact"
