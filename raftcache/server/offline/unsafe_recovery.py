"""What the data directories of a stopped cluster still hold, for `raftcache recover`.

    of each shard:   the newest intact state of any survivor ──► the best path through the entries of all survivors ──► one state

Rules of this file:
- the directories are only read; states are rebuilt in a temporary directory, one at a time;
- entries that are not known to be committed are applied, too: a lost leader may have acknowledged them;
- a shard ends before the first entry that nobody has. Later entries may depend on it, so they are left out, and reported;
- a shard is called complete only if its log would win an election among survivors that have forgotten nothing (Raft §5.4.1).
"""

import os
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
from raftcache.storage.state.checkpoints import checked_blocks
from raftcache.storage.wal.inspection import entries_after

UNSTORED_BYTES_MAX = 32 << 20
"""Replayed writes in memory."""
SCRATCH = LmdbConfig(map_bytes=1 << 40)
"""Room for a shard of any size: it is only address space."""


@dataclass(slots=True, frozen=True)
class RecoveredShard:
    """What can be recovered of one shard."""

    shard: ShardId
    survivors: dict[str, int]
    """The last index that each directory holds."""
    missing: str
    """What is or may be lost, in words; empty if every acknowledged write is there."""
    index: int = 0
    """The last entry that is recovered; 0: the shard is lost."""
    unconfirmed_entries: int = 0
    """Recovered, though no survivor knows them to be committed."""
    keys: int = 0


class UnsafeRecovery:
    """See the module."""

    def __init__(self, paths: Sequence[str], stack: ExitStack) -> None:
        """The directories stay locked until `stack` is closed. Raises: `RaftCacheError` if they are in use or do not fit; OSError."""
        self.notes: list[str] = []
        """What is wrong with the directories, and which others would help."""
        self._survivors: list[StoppedNode] = []
        paths = list(dict.fromkeys(map(os.path.realpath, paths)))
        for path in paths:
            try:
                self._survivors.append(StoppedNode(path, stack))
                self.notes += self._survivors[-1].notes
            except (Corruption, InvalidRequest) as error:
                self.notes.append(f"not used: {error.message}")
            unnamed = [aside for aside in quarantine.list_quarantined(DISK, path) if aside not in paths]
            self.notes += [
                f"{aside} holds older data: name it too, unless it is a copy that ran elsewhere" for aside in unnamed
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
        """Rebuilds each shard on trial."""
        for shard, replicas in self._shards.items():
            with _rebuild_shard(shard, replicas) as (finding, _):
                yield finding

    def rebuild_states(self, agreed: Sequence[RecoveredShard]) -> Iterator[Records]:
        """Rebuilds them again; each is open until the next is asked for. Raises: `Corruption` if less is there than `agreed`."""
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
    held = {remains.path: remains.last_index for remains in replicas}
    with TemporaryDirectory(prefix="raftcache-recover-") as scratch:
        live = LmdbEngine(scratch, SCRATCH, DISK)
        records = _load_newest(live, replicas)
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
            live.close(synced=False)


def _load_newest(live: LmdbEngine, replicas: list[ReplicaRemains]) -> Records | None:
    """A state holds committed entries only, so the newest one contains all others."""
    for state in sorted((state for remains in replicas for state in remains.states), reverse=True):
        with suppress(Corruption):
            live.prepare(checked_blocks(DISK, state.path, size=state.size, digest=state.digest))
            return live.load()
    return None


def _apply(machine: StateMachine, entry: LogEntry) -> None:
    if entry.kind is EntryKind.COMMANDS:
        machine.apply(entry.index, entry.term, entry.data)
    elif entry.kind is EntryKind.CONFIGURATION:
        machine.apply_configuration(entry.index, entry.term, entry.data)
    else:
        machine.apply_empty(entry.index, entry.term)
    if machine.unstored_bytes > UNSTORED_BYTES_MAX:
        machine.flush()


def _describe_missing(machine: StateMachine, replicas: list[ReplicaRemains]) -> str:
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
