"""Limits how much damage a world's disks may do. Damage is drawn at random (`damage.py`), and is done only if the
plan's budget allows it.

    "minority"    any damage, on one node. Another node is damaged only after this one is fully repaired
    "scattered"   the logs of all nodes at once, if each damaged entry has an intact copy on another node, and the
                  end of each log is known: an intact batch follows, and the hard state has been saved since.
                  No state is damaged, because a compacted entry has no other copy on its node
    "beyond"      any damage, on any nodes

A plan without any of these may still flip bits in the records of all nodes, but in no key on more than one node.

Within the first two, a node keeps one current copy of its hard state. Then nothing may be lost, and everything must
heal without an operator. Beyond them, shards may stop and nodes may refuse to start, but no reply may be wrong.

All three need a **witness**: something on the same disk says that the log was synced past the place where the damage
begins, and the hard state does not go back to an older one. A single flipped bit needs no such proof, because no power
cut leaves one: the rest of its batch is the witness. Damage without a witness leaves a disk that a power cut could have
left too, so no recovery can detect it. The budget "unwitnessed" allows only such damage, to show that it does harm.

Rule of this file: it judges by the bytes before and after, never by what the product's recovery makes of the damage.

There is no witness in these cases:

- The last synced batch loses a sector, its header or its end, and the node crashes before it writes anything else.
- The log loses everything from some point after the last save of the hard state, which is at most about a second old.
- A disk ignores all syncs until the power fails, or both copies of the hard state revert.

The node then forgets promises, as `test_damage_without_a_witness_is_not_survived` demonstrates. Unless a peer remembers
the node's progress, a single such disk can lose an acknowledged write. This happens if only that node and the leader
had the write, and the leader fails next.

Limitations:

- Real LMDB files, the identity file and the saved cluster metadata are corrupted only by `make flips`.
- A bad write becomes visible only when the budget allows it, as if the page cache had hidden it until then.
- A node whose open log segment disappears is killed immediately.
- With corruption, all nodes are up during the liveness phase. With the budget `scattered`, replicas never move.
"""

from __future__ import annotations

from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.model.ids import Index, NodeId, ShardId
from raftcache.shard.replica.replica import Replica
from raftcache.statemachine.idempotency.records import segment_hash
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.layout import KEYS_END, TABLE_DATA, TABLE_IDEMPOTENCY, TABLE_TREE, hash_of, is_sealed
from raftcache.storage.state.manifest import GENERATION_PREFIX, MANIFEST_FILE
from raftcache.storage.wal.format import (
    BATCH_MAGIC_BYTES,
    EntriesRecord,
    WalBatchHeader,
    decode_records,
    position_of,
    read_batch,
    segment_seed,
)
from raftcache.storage.wal.hard_state import _load, hard_state_paths
from raftcache.storage.wal.segment import segment_numbers, segment_path
from tests.framework.fakes.disk import SECTOR_BYTES, SimulatedDisk
from tests.simulation.checkers.durability import LOG, entry_survives
from tests.simulation.faults.damage import DAMAGE, DamageSite, Files

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode
    from tests.simulation.world.world import World

TARGETS = {"log": ".wal", "hard state": "/hard_state.", "checkpoint": "/replicas/"}
"""The kinds of files that may be damaged, each with a substring of their paths."""
DRAWS_MAX = 8
"""How often the damage of one fault is drawn again until the budget allows it."""

_EntryId = tuple[ShardId, Index, int]
"""Identifies a log entry by shard, index and term."""


@dataclass(frozen=True, slots=True)
class _Batch:
    path: str
    position: int
    header: WalBatchHeader


class DamageBudget:
    """Decides whether drawn disk damage stays within what the cluster promises to survive, and does it if so. There is
    one per world.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._name = world.plan.budget
        self._wounds: dict[NodeId, set[str]] = {}
        """For each node, the log segments that have lost a batch and the files of states that were damaged."""
        self._hit: set[tuple[NodeId, _EntryId]] = set()
        """The copies of entries that were damaged. They never count as intact again."""
        self._lost_writes: set[StateMachine] = set()
        """The state machines under which a write was lost."""
        self._flipped: set[ShardId] = set()
        """The shards in which a bit of a record was flipped. That outlasts a restart of the replica."""
        self._flipped_keys: set[bytes] = set()

    def damage(self, node: SimulatedNode, *, target: str, kind: str, draw: Random) -> None:
        """Does the damage `kind` (a key of `DAMAGE`) to a file of `target` (a key of `TARGETS`), if the budget allows
        it.
        """
        disk = node.disk
        paths = state_files(node) if target == "checkpoint" else disk.paths()
        paths = [path for path in paths if TARGETS[target] in path and disk.size_of(path)]
        if not paths or self._world.checker.wal_of(node) is None or not self._may_suffer(node, target):
            return
        batches = _batches(disk, node.node)
        for _ in range(DRAWS_MAX):
            files = DAMAGE[kind](DamageSite(disk, draw.choice(paths), draw.choice(paths), draw))
            files = {path: content for path, content in files.items() if content != disk.content(path)}
            lost = _lost(disk, batches, files)
            if (lost if target == "log" else files) and self._allows(node, files, batches, lost):
                self._world.checker.count(f"damage: {kind}")
                self._do(node, files, lost)
                return

    def lose_state_write(self, node: SimulatedNode, draw: Random) -> None:
        """Makes the database of one of the node's running replicas return an earlier version of a page."""
        replicas = _running(node)
        if not replicas or not self._may_suffer(node, "checkpoint"):
            return
        replica = draw.choice([each for each in replicas for _ in range(4 if each.shard else 1)])
        path = replica.state.files.data_path
        if node.disk.exists(path) and (earlier := replica.state._live.lose_write(draw)) is not None:
            self._world.checker.count(f"lost state writes at {'leaders' if replica.is_leader else 'followers'}")
            self._lost_writes.add(replica.machine)
            self._do(node, DamageSite(node.disk, path, path, draw).patched([(path, *earlier)]), [])

    def flip_record(self, node: SimulatedNode, draw: Random) -> None:
        """Flips a bit in a stored record of one of the node's running replicas, or in its key."""
        replicas = _running(node)
        if not replicas or not self._may_suffer(node, "checkpoint"):
            return
        replica = draw.choice([each for each in replicas for _ in range(4 if each.shard else 1)])
        path, stored = replica.state.files.data_path, dict(replica.state._live.committed_records())
        if self._name or self._world.plan.flips_node:
            keys = [key for key in stored if key.startswith((TABLE_DATA, TABLE_TREE))]
        else:
            keys = [key for key in stored if key.startswith(TABLE_DATA) and key not in self._flipped_keys]
        if not keys or not node.disk.exists(path):
            return
        key = draw.choice(keys)
        in_key = key.startswith(TABLE_DATA) and draw.random() < 0.2
        bit = -8 if in_key else draw.getrandbits(16)
        if (write := replica.state._live.flip_bit(key, bit // 8, in_key=in_key, mask=1 << bit % 8)) is not None:
            self._world.checker.count(f"flipped records at {'leaders' if replica.is_leader else 'followers'}")
            self._flipped.add(replica.shard)
            self._flipped_keys.add(key)
            self._do(node, DamageSite(node.disk, path, path, draw).patched([(path, *write)]), [])

    @property
    def has_lost_writes(self) -> bool:
        """Whether any database has lost a write in this run."""
        return bool(self._lost_writes)

    def has_damaged_keys(self, machine: StateMachine) -> bool:
        """Returns whether a lost write or a flipped bit has left the state machine with other keys or values than it has
        written, or with a wrong node of its Merkle tree.
        """
        if machine not in self._lost_writes and machine.shard not in self._flipped:
            return False
        memtable = machine.table.records
        try:
            if not all(is_sealed(*each) for each in memtable.scan(TABLE_DATA, KEYS_END)):
                return True
        except Corruption:
            return True
        records = dict(memtable.stored.scan(TABLE_DATA, None)) | memtable.frozen | memtable.active
        hashes = [hash_of(record) for key, record in records.items() if record and key.startswith(TABLE_DATA)]
        segments = {segment_hash(record) for key, record in records.items() if record and key[:1] == TABLE_IDEMPOTENCY}
        indexed = {each.hash for each in machine.table.idempotency.index.segments.values()}
        return sum(hashes) != machine.state_hash or segments != indexed

    def unrepaired(self) -> list[str]:
        """Returns a message for each replica with damaged keys, and each damaged log segment that still exists. A
        checkpoint that nobody needs may stay damaged.
        """
        return [
            f"replica {replica.replica_id} still has damaged keys"
            for node in self._world.nodes.values()
            for replica in _running(node)
            if self.has_damaged_keys(replica.machine)
        ] + [
            f"node {node.node} still has the damaged {path}"
            for node in self._world.nodes.values()
            for path in sorted(self._wounds.get(node.node, ()))
            if TARGETS["log"] in path and node.disk.exists(path)
        ]

    def _do(self, node: SimulatedNode, files: Files, lost: list[_Batch]) -> None:
        self._hit |= {(node.node, entry) for entry in self._entries(node, lost)}
        wounds = self._wounds.setdefault(node.node, set())
        wounds.update([batch.path for batch in lost], [path for path in files if TARGETS["checkpoint"] in path])
        for path, content in files.items():
            node.disk.damage(path, content)
            offsets = [batch.header.offset for batch in lost if batch.path == path]
            self._world.note(node.node, f"damaged {path} {offsets[:1]}..{offsets[-1:]}")
        self._world.checker.count("damage while it runs" if node.server is not None else "damage while it is down")
        current = node.engine.log.wal._tail.current if node.engine is not None else None
        if current is not None and not node.disk.exists(current.path):
            # Otherwise all its further writes would be lost too, which no budget allows.
            node.end("its open segment is gone", "kill", 1)

    def _may_suffer(self, node: SimulatedNode, target: str) -> bool:
        if self._name == "minority":
            return all(self._whole(other) for other in self._world.nodes.values() if other is not node)
        return self._name != "scattered" or target != "checkpoint"

    def _whole(self, node: SimulatedNode) -> bool:
        if node.node not in self._wounds:
            return True
        engine = node.engine
        if engine is None or self._has_open_wounds(node) or engine.lifecycle.not_serving():
            return False
        return all(each.raft.vote_floor is None and not each.raft.snapshot_wanted for each in engine.replicas.values())

    def _has_open_wounds(self, node: SimulatedNode) -> bool:
        """Returns whether the node still has a damaged log segment, or a state that its next start would refuse."""
        return any(each.machine in self._lost_writes for each in _running(node)) or any(
            node.disk.exists(path) if TARGETS["log"] in path else not node.checkpoints.is_intact(_replica_of(path))
            for path in self._wounds[node.node]
        )

    def _allows(self, node: SimulatedNode, files: Files, batches: list[_Batch], lost: list[_Batch]) -> bool:
        durable = node.disk.survivor()
        before = self._hard_states(node, durable)
        for path, content in files.items():
            if durable.exists(path):
                durable.damage(path, content)
        after = self._hard_states(node, durable)
        if not after:
            return self._name == "beyond"
        gone = set(lost)
        vouched = min(watermark for _, watermark in after)
        sound = [
            batch
            for batch in batches
            if batch not in gone and node.disk.survives(batch.path, batch.header.offset, batch.header.end)
        ]
        beginnings = [
            batch.position
            for previous, batch in zip([None, *batches], batches, strict=False)
            if batch in gone and previous not in gone
        ]
        proven = max([vouched, *[batch.header.synced_upto for batch in sound]])
        shown = max(beginnings, default=-1) < proven or _is_one_flipped_bit(node.disk, files, lost)
        witnessed = max(after) == max(before, default=None) and shown
        if self._name == "unwitnessed":
            return not witnessed
        if self._name != "scattered" or not witnessed:
            return witnessed
        ends_known = all(batch.position < min(vouched, sound[-1].position if sound else 0) for batch in lost)
        return ends_known and all(
            any(self._holds(other, entry) for other in self._world.nodes.values() if other is not node)
            for entry in self._entries(node, lost)
        )

    def _hard_states(self, node: SimulatedNode, durable: SimulatedDisk) -> list[tuple[int, int]]:
        """Returns the sequence number and watermark of each readable copy of the node's hard state."""
        found: list[tuple[int, int]] = []
        for copy, path in enumerate(hard_state_paths(LOG)):
            try:
                table = _load(durable, path, copy, cluster=self._world.cluster, node=node.node)
            except UnsupportedVersion:
                continue
            if table is not None:
                found.append((table.sequence, table.watermark))
        return found

    def _entries(self, node: SimulatedNode, batches: list[_Batch]) -> list[_EntryId]:
        wal = self._world.checker.wal_of(node)
        assert wal is not None, "only nodes with a log are damaged"
        return [
            (wal.shard(record.replica), Index(index), term)
            for batch in batches
            for record in decode_records(node.disk.content(batch.path), batch.header, batch.path)
            if isinstance(record, EntriesRecord) and record.replica in wal.replicas()
            for index, term in enumerate(record.terms, record.first_index)
        ]

    def _holds(self, node: SimulatedNode, entry: _EntryId) -> bool:
        """Returns whether the node has an intact copy of the entry, or a checkpoint that covers it."""
        shard, index, term = entry
        wal = self._world.checker.wal_of(node)
        if wal is None or (node.node, entry) in self._hit:
            return False
        return any(
            index <= log.start_index
            or (log.term(index) == term and (node.engine is None or entry_survives(node.disk, wal, log.replica, index)))
            for log in map(wal.log, wal.replicas())
            if log.shard == shard
        )


def _running(node: SimulatedNode) -> list[Replica]:
    """Returns the node's replicas that run and have a state."""
    replicas = node.engine.replicas.values() if node.engine is not None else ()
    return [each for each in replicas if each.machine is not None and not each.stopped and each.state.database.is_open]


def state_files(node: SimulatedNode) -> list[str]:
    """Returns the paths of the node's manifests and databases that may be damaged now.

    It leaves out the replicas that run without a state. Their files may be between their verification and their use,
    where damage is the same as damage to a running replica, which the simulated engine does not model.
    """
    engine = node.engine
    closed = (
        {each.state.directory for each in engine.replicas.values() if not each.state.database.is_open} if engine else ()
    )
    return [
        path
        for path in node.disk.paths()
        if (f"/{GENERATION_PREFIX}" in path or f"/{MANIFEST_FILE}" in path) and _replica_of(path) not in closed
    ]


def _replica_of(path: str) -> str:
    """Returns the directory of the replica to which the file at `path` belongs."""
    return "/".join(path.split("/")[:3])


def _batches(disk: SimulatedDisk, node: NodeId) -> list[_Batch]:
    """Returns all batches in the node's log whose checksum is right, in log order."""
    found = []
    for number in segment_numbers(disk, LOG):
        path, seed = segment_path(LOG, number), segment_seed(node, number)
        content = disk.content(path)
        magic = 3
        while (magic := content.find(BATCH_MAGIC_BYTES, magic + 1)) >= 0:
            if (header := read_batch(content, magic - 4, seed)) is not None:
                found.append(_Batch(path, position_of(number, header.offset), header))
    return found


def _is_one_flipped_bit(disk: SimulatedDisk, files: Files, lost: list[_Batch]) -> bool:
    """Returns whether the damage changes one bit of one durable batch, and leaves no new sector of zeros."""
    if len(files) != 1 or len(lost) != 1 or not disk.survives(lost[0].path, lost[0].header.offset, lost[0].header.end):
        return False
    before, after = disk.content(lost[0].path), files[lost[0].path] or b""
    changed = int.from_bytes(before, "little") ^ int.from_bytes(after, "little")
    sector = (changed.bit_length() - 1) // 8 // SECTOR_BYTES * SECTOR_BYTES
    return len(before) == len(after) and changed.bit_count() == 1 and any(after[sector : sector + SECTOR_BYTES])


def _lost(disk: SimulatedDisk, batches: list[_Batch], files: Files) -> list[_Batch]:
    before = {path: disk.content(path) for path in files}

    def differs(path: str, part: slice) -> bool:
        return path in files and before[path][part] != (files[path] or b"")[part]

    return [batch for batch in batches if differs(batch.path, slice(batch.header.offset, batch.header.end))]
