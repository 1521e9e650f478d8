"""Rebuilds the shards of a stopped cluster from its surviving data directories, for `raftcache debug recover`.

    for each shard:   a survivor's checkpoint, salvaged ──► the best sequence of all survivors' entries ──► one state

Rules of this file:
- The directories are only read. States are rebuilt in a temporary directory, one at a time.
- A checkpoint that is whole, or can be made whole, is preferred. Otherwise each is tried, and the result that reaches
  furthest in the log is kept, unless another one has more than twice its keys.
- A state that its node has refused, because it differed from the other replicas, is the last resort.
- Entries that are not known to be committed are applied too, because a lost leader may have acknowledged them.
- A shard ends before the first entry that no survivor has. Later entries may depend on it, so they are left out and
  reported.
- A shard counts as complete only if its log would win an election among the survivors that have lost nothing (Raft
  §5.4.1).
- Each slot comes from the youngest shard that has served it (`split_lineage`).
- The users and roles are the newest in any node's saved metadata or in the catalog. That access control was off is
  believed only if no survivor may have known better.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from raftcache.auth.table import AuthTable
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import Corruption, InvalidRequest
from raftcache.model.ids import CATALOG_SHARD, Index, ShardId
from raftcache.raft.configuration import decode_configuration
from raftcache.raft.log_repair import OPEN_END
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.raft.quorum import VoteResult, joint_vote
from raftcache.recovery.partial_replay import replay
from raftcache.recovery.salvage import KeyLoss, salvage
from raftcache.recovery.split_lineage import SlotClaims, format_slots, listed_slots
from raftcache.recovery.stopped_node import DISK, StateFile, StoppedNode, SurvivingReplica
from raftcache.recovery.stored_metadata import newest_metadata
from raftcache.statemachine.codec import time_of_day_of
from raftcache.statemachine.model.collection_records import PAGE_NAMESPACES
from raftcache.statemachine.model.layout import TABLE_DATA, namespace_of, slot_of_record, table_end
from raftcache.statemachine.model.records import Records
from raftcache.statemachine.model.slots import SlotRanges
from raftcache.statemachine.tables.meta import (
    AppliedState,
    ShardPhase,
    ShardUsage,
    SlotOwnership,
    StoredConfiguration,
    hash_metadata,
)
from raftcache.storage import quarantine
from raftcache.storage.lmdb.records import LmdbConfig, LmdbRecords
from raftcache.storage.wal.inspection import entries_after
from raftcache.storage.wal.replica_log import ReplicaLog

CLOCK_ENTRIES_MAX = 1000
"""How many entries before a checkpoint are searched for one that states the wall-clock time."""
SCRATCH = LmdbConfig(map_bytes_min=1 << 40, address_space_divisor=2)
"""The LMDB configuration for rebuilding a shard. The memory map is never enlarged, so it reserves a large part of the
address space from the start.
"""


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
    lost: KeyLoss = field(default_factory=KeyLoss)
    """The keys that are missing because no survivor's state is intact."""
    refused: str = ""
    """Why a node had rejected the recovered state, whose values may then be wrong. It is usually ""."""
    slots: SlotRanges = ()
    """The slots that are recovered from this shard, without those of a surviving child."""
    knows_phase: bool = True
    """Whether the shard's own state says if it is filling, open or closed. If not, that was inferred."""
    source: StateFile | None = None
    """The checkpoint from which the shard was rebuilt, or None if it is lost."""


class UnsafeRecovery:
    """Rebuilds the shards of a cluster that has lost its quorum. The result may lack acknowledged writes."""

    def __init__(self, paths: Sequence[str], stack: ExitStack, report: Callable[[str], None] = lambda _: None) -> None:
        """Opens the surviving data directories, which stay locked until `stack` is closed. `report` gets lines of
        progress, now and during later calls.

        Raises: `RaftCacheError` if they are in use, unusable or of different clusters; `OSError`.
        """
        self._report = report
        self.notes: list[str] = []
        """Messages for the operator: what is wrong with the directories, and which others would help."""
        self._survivors = self._open_directories(list(dict.fromkeys(map(os.path.realpath, paths))), stack)
        self.cluster = self._survivors[0].cluster
        self.metadata = max((survivor.metadata for survivor in self._survivors), key=lambda each: each.epoch)
        uninformed = self._read_catalog()
        self.auth: AuthTable | None = self.metadata.auth
        """The newest users, roles and tokens that were found, or None if it is unknown whether access control was on."""
        if not self.metadata.epoch or (uninformed and not self.metadata.auth.enabled):
            self.auth = None
        self.notes += [f"{path} may have contained newer users and roles, which are lost" for path in uninformed]
        if not self.metadata.epoch:
            self.notes.append("the list of shards is lost: any shard that is not listed below is missing")
        absent = self.metadata.nodes.keys() - {survivor.node for survivor in self._survivors}
        self.notes += [f"no directory of node {self.metadata.display_name(node)} is used" for node in sorted(absent)]
        self._shards: dict[ShardId, list[SurvivingReplica]] = {shard: [] for shard in sorted(self.metadata.shards)}
        for survivor in self._survivors:
            for remains in survivor.replicas(self.metadata):
                self._shards.setdefault(remains.shard, []).append(remains)
        self._shards.pop(CATALOG_SHARD, None)
        self._trials: dict[ShardId, RecoveredShard] = {}
        """Each shard's result in `assess_shards`, before overlaps with other shards' slots were resolved."""

    def _open_directories(self, paths: list[str], stack: ExitStack) -> list[StoppedNode]:
        """Returns the usable data directories among `paths`, and adds `notes` about the others and about quarantined
        data. Raises: `InvalidRequest` if none is usable, or if they belong to different clusters.
        """
        survivors: list[StoppedNode] = []
        for path in paths:
            try:
                survivors.append(StoppedNode(path, stack))
                self.notes += survivors[-1].notes
            except (Corruption, InvalidRequest) as error:
                self.notes.append(f"not used: {error.message}")
            for older in quarantine.list_quarantined(DISK, path):
                if older not in paths:
                    self.notes.append(
                        f"{older} holds older data: pass this directory too, unless it is a copy that ran elsewhere"
                    )
        if len({survivor.cluster for survivor in survivors}) > 1:
            whose = ", ".join(f"{survivor.path} to {survivor.cluster}" for survivor in survivors)
            raise InvalidRequest(f"the directories belong to different clusters: {whose}")
        if not survivors:
            raise InvalidRequest("\n  ".join(["none of the directories can be used", *self.notes]))
        return survivors

    def _read_catalog(self) -> list[str]:
        """Rebuilds the catalog, and updates `metadata` from it. Returns the data directories whose own copy of the
        metadata is damaged and may have been newer.
        """
        uninformed = [survivor.path for survivor in self._survivors if not survivor.has_whole_metadata]
        found = [remains for survivor in self._survivors for remains in survivor.replicas(self.metadata)]
        replicas = [remains for remains in found if remains.shard == CATALOG_SHARD]
        try:
            with _rebuild_shard(CATALOG_SHARD, replicas, self.metadata, self._report) as (catalog, records):
                if records is None or catalog.refused:
                    return uninformed
                self.metadata = newest_metadata(records, self.metadata)
        except Corruption as error:
            self.notes.append(f"the catalog (shard 0) is not used: {error.message}")
            return uninformed
        if catalog.lost != KeyLoss():
            return uninformed
        covered = {remains.path for remains in replicas if remains.trusted and remains.end[1] <= catalog.index}
        return [path for path in uninformed if catalog.missing and path not in covered]

    def assess_shards(self) -> list[RecoveredShard]:
        """Returns the outcomes of a trial rebuild. Shards that splits have made unnecessary are only in `notes`."""
        claims, findings, stateless = SlotClaims(self.metadata), [], []
        for shard in sorted(self._shards, reverse=True):
            listed = listed_slots(self.metadata, shard)
            if listed and not claims.unclaimed(listed):
                self.notes.append(_replaced_note(shard))
                continue
            with _rebuild_shard(shard, self._shards[shard], self.metadata, self._report) as (finding, records):
                if records is None:
                    stateless.append(finding)
                    continue
                ownership = SlotOwnership.load(records)
                slots = claims.claim(ownership, is_complete=finding.knows_phase and not finding.missing)
                self._trials[shard] = finding
                if ownership.phase is ShardPhase.FILLING:
                    self.notes.append(f"shard {shard} is not used: a split was still filling it")
                elif ownership.ranges and not slots:
                    self.notes.append(_replaced_note(shard))
                else:
                    keys = finding.keys if slots == ownership.ranges else _keys_in(records, slots)
                    parts = [finding.missing, _describe_outdated(claims.outdated(ownership, slots))]
                    findings.append(replace(finding, slots=slots, keys=keys, missing="; ".join(filter(None, parts))))
        for finding in stateless:
            listed = listed_slots(self.metadata, finding.shard)
            lost = claims.unclaimed(listed) if listed else claims.unclaimed()
            if not lost:
                self.notes.append(f"shard {finding.shard} is not used: no survivor has its database")
            elif listed and lost != listed:
                missing = f"the keys of the slots {', '.join(format_slots(lost))}: no survivor has the shard's database"
                findings.append(replace(finding, missing=missing))
            else:
                findings.append(finding)
        if lost := claims.unclaimed():
            self.notes.append(f"all keys of the slots {', '.join(format_slots(lost))} are missing")
        return sorted(findings, key=lambda finding: finding.shard)

    def rebuild_states(self, agreed: Sequence[RecoveredShard]) -> Iterator[Records]:
        """Rebuilds each shard again and yields its records, which stay open until the next shard is requested.

        `agreed` has the outcomes of the trial run (`assess_shards`) that the operator has confirmed. Each yielded shard
        owns only the slots recovered from it, so a restore skips its other keys.

        Raises: `Corruption` if a result differs from the trial's.
        """
        for expected in [finding for finding in agreed if finding.slots]:
            shard, replicas = expected.shard, self._shards[expected.shard]
            with _rebuild_shard(shard, replicas, self.metadata, self._report, expected.source) as (finding, records):
                if finding != self._trials[expected.shard]:
                    raise Corruption(
                        f"the files of shard {finding.shard} returned different data when they were read again: copy "
                        "them to a healthy disk"
                    )
                assert records is not None, f"shard {finding.shard} had a state in the trial"
                replace(SlotOwnership.load(records), ranges=expected.slots).store(records)
                replace(AppliedState.load(records), metadata_hash=hash_metadata(records)).store(records)
                yield records


def _replaced_note(shard: ShardId) -> str:
    """Returns the note for the operator about a shard that is not needed, because its children have survived."""
    return f"shard {shard} is not used: it was split, and the new shards have all its slots"


def _describe_outdated(slots: SlotRanges) -> str:
    """Returns the warning that `slots` may lack the writes since a split, or "" if there are no such slots."""
    names = ", ".join(format_slots(slots))
    return f"perhaps writes to the slots {names} since its split: their new shard is lost" if slots else ""


def _keys_in(records: Records, slots: SlotRanges) -> int:
    """Returns the number of keys that `records` holds in `slots`. Pages of collections are not counted."""
    keys = (
        key for key, _ in records.scan(TABLE_DATA, table_end(TABLE_DATA)) if namespace_of(key) not in PAGE_NAMESPACES
    )
    return sum(any(lo <= slot < hi for lo, hi in slots) for slot in map(slot_of_record, keys))


@contextmanager
def _rebuild_shard(
    shard: ShardId,
    replicas: list[SurvivingReplica],
    metadata: ClusterMetadata,
    report: Callable[[str], None],
    source: StateFile | None = None,
) -> Iterator[tuple[RecoveredShard, Records | None]]:
    """Rebuilds one shard in a temporary directory, from the checkpoint that loses the least data and the log entries
    after it. `source` is that checkpoint, if an earlier trial has chosen it.

    Yields the outcome and the records, which are None if no surviving replica has a checkpoint.
    """
    states = [source] if source else [state for remains in replicas for state in remains.states]
    states.sort(key=lambda state: (bool(state.refused), -state.checkpoint.index))
    if not states:
        held = {remains.path: remains.last_index for remains in replicas}
        yield RecoveredShard(shard, held, "all its keys: no survivor has the shard's database"), None
        return
    trials: list[tuple[RecoveredShard, StateFile]] = []
    for state in states:
        with _rebuild_from(state, shard, replicas, metadata, report) as (finding, records):
            is_whole = finding.lost == KeyLoss() and not state.refused and finding.index >= states[0].checkpoint.index
            if is_whole or len(states) == 1:
                yield finding, records
                return
        trials.append((finding, state))
    keys_max = max(finding.keys for finding, _ in trials)
    _, best = max(
        trials, key=lambda each: (2 * each[0].keys >= keys_max, not each[0].refused, each[0].index, each[0].keys)
    )
    with _rebuild_from(best, shard, replicas, metadata, report) as result:
        yield result


@contextmanager
def _rebuild_from(
    state: StateFile,
    shard: ShardId,
    replicas: list[SurvivingReplica],
    metadata: ClusterMetadata,
    report: Callable[[str], None],
) -> Iterator[tuple[RecoveredShard, Records]]:
    """Rebuilds one shard from the checkpoint `state` and the later entries. Yields the outcome and the records."""
    report(f"shard {shard}: reading {state.path}")
    checkpoint = state.checkpoint
    pieces = [piece for remains in replicas for piece in remains.pieces]
    others = [other for remains in replicas for other in remains.states if other is not state]
    with (
        TemporaryDirectory(prefix="raftcache-recover-") as scratch,
        closing(LmdbRecords(Path(scratch), SCRATCH)) as records,
    ):
        entries = entries_after(pieces, checkpoint.index, checkpoint.term)
        salvaged = salvage(state, others, records, shard, metadata, entries, report=lambda line: report(f"  {line}"))
        clock = None if salvaged.has_metadata else _entry_with_time(pieces, checkpoint.index)
        replay(records, salvaged, entries_after(pieces, checkpoint.index, checkpoint.term), clock=clock)
        applied, lost = AppliedState.load(records), salvaged.loss
        index, lost_keys = applied.applied_index, lost.count + len(lost.keys)
        missing = [
            {0: "", 1: "up to 1 key"}.get(lost_keys, f"up to {lost_keys} keys"),
            "the rest of a large command, of which only a part was applied" if salvaged.ends_mid_command else "",
            "certainty: values may be wrong" if state.refused else "",
            _describe_missing((applied.applied_term, index), StoredConfiguration.load(records).data, replicas),
        ]
        finding = RecoveredShard(
            shard,
            survivors={remains.path: remains.last_index for remains in replicas},
            missing="; ".join(filter(None, missing)),
            index=index,
            unconfirmed_entries=max(0, index - max([checkpoint.index, *(piece.committed for piece in pieces)])),
            keys=applied.record_count - ShardUsage.load(records).page_records(),
            lost=lost,
            refused=state.refused,
            knows_phase=salvaged.has_metadata,
            source=state,
        )
        yield finding, records


def _entry_with_time(pieces: list[ReplicaLog], index: Index) -> LogEntry | None:
    """Returns a committed entry at or shortly before `index` that states the wall-clock time, or None."""
    for at in range(index, max(0, index - CLOCK_ENTRIES_MAX), -1):
        for piece in pieces:
            if piece.first_index() <= at <= min(piece.committed, piece.last_index()):
                for entry in piece.entries(Index(at), Index(at + 1), 1):
                    if entry.kind is EntryKind.COMMANDS and time_of_day_of(entry.data)[1]:
                        return entry
    return None


def _describe_missing(reached: tuple[int, int], configuration: bytes, replicas: list[SurvivingReplica]) -> str:
    """Describes the writes that a recovered shard may lack, or returns "" if it lacks none.

    `reached` is the (term, index) of the last recovered entry. `configuration` is the shard's encoded Raft membership,
    or empty if unknown.
    """
    index = reached[1]
    # Of two copies of one replica, the one that was further speaks for it.
    further = {remains.replica for remains in replicas if remains.end > reached}
    votes = {remains.replica: remains.replica not in further for remains in replicas if remains.trusted}
    members = decode_configuration(configuration) if configuration else None
    if members is not None and joint_vote(members.voters, members.voters_outgoing, votes) is VoteResult.WON:
        return ""
    ends = [remains.end for remains in replicas if remains.end[1] < OPEN_END]
    ends += [(piece.last_term(), piece.last_index()) for remains in replicas for piece in remains.pieces]
    if (end := max([reached, *ends])) > reached:
        return (
            f"all writes after entry {index}: no survivor has the next entry intact; the log went up to entry {end[1]}"
        )
    return f"perhaps writes after entry {index}: no majority of its voters has survived intact"
