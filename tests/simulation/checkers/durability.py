"""Finds out what a power cut at this moment would leave, by running the production recovery code on a copy of the
disk.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from raftcache.errors import Corruption, UnsupportedVersion
from raftcache.model.ids import ClusterId, Index, ReplicaId
from raftcache.raft.ready import HardState
from raftcache.storage.wal.format import position_of
from raftcache.storage.wal.hard_state import HardStateFiles
from raftcache.storage.wal.wal import Wal
from tests.framework.fakes.disk import SimulatedDisk
from tests.simulation.world.constants import DATA

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode

LOG = f"{DATA}/log"
HEAD_BYTES = 16
"""How many bytes before an entry's data are compared too, so that an entry without data can be told from what was there
before.
"""


def entry_survives(disk: SimulatedDisk, wal: Wal, replica: ReplicaId, index: Index) -> bool:
    """Returns whether the log's entry at `index` would survive a power cut. The entries before it were written
    earlier.
    """
    if replica not in wal.replicas():
        return False
    log = wal.log(replica)
    place = index - log.start_index - 1
    if place < 0:
        return True  # in a checkpoint
    if place >= len(log._offsets):
        return False
    segment = log._find_segment(log.segment_of(index))
    start = log._offsets[place]
    if segment.path in disk.damaged and position_of(segment.number, start) <= wal.durable()[0]:
        return True  # The node had synced the entry before the disk damaged it.
    if disk.survives(segment.path, start - HEAD_BYTES, start + log._lengths[place]):
        return True
    if not wal.stats.moved_bytes:
        return False
    # The entry may have just been rewritten to a newer segment, and still be durable in the old one.
    try:
        left = Wal.open(
            disk.survivor(), LOG, wal._config, (wal._files.cluster, wal._files.node), create=False, fatal=_fatal
        )
    except (Corruption, UnsupportedVersion):
        return bool(disk.damaged)
    return left.log(replica).term(index) == log.term(index) or left.floor(replica) is not None


def hard_state_left(node: SimulatedNode, cluster: ClusterId) -> dict[ReplicaId, HardState]:
    """Returns the terms and votes that would survive a power cut.

    Raises: `Corruption` if both copies are damaged.
    """
    files = HardStateFiles(node.disk.survivor(), LOG, cluster=cluster, node=node.node, incarnation=0, fatal=_fatal)
    return {replica: files.get(replica) for replica in files.replicas()}


def log_left(node: SimulatedNode, cluster: ClusterId) -> Wal:
    """Returns the log as the node's next process would recover it after a power cut.

    Raises: `Corruption`, `UnsupportedVersion`.
    """
    return Wal.open(node.disk.survivor(), LOG, node.world.plan.wal, (cluster, node.node), create=False, fatal=_fatal)


def _fatal(reason: str) -> NoReturn:
    raise Corruption(reason)
