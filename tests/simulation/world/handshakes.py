"""Runs the production handshake's decisions when one simulated process first hears from another.

An **impostor** is a process that runs on a copy of a node's data directory. It sends in that node's name, nothing is
sent to it, and the invariant checker ignores it. It could do harm only by its messages, so no node may admit it.

Caveat: the handshake takes no time here, and a peer learns a sender's durable position when a message arrives, not as
of when it was sent.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftcache.errors import Corruption
from raftcache.formats.feature_level import NEWEST
from raftcache.model.ids import ClusterId, NodeId
from raftcache.server.peer_handler import NodePeerHandler
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.data_directory import DataDirectory
from raftcache.transport.handshake import NEVER_SEEN, ConnectionPurpose, HelloRefusal, PeerIdentity
from raftcache.transport.local_node import LocalNode, Membership, PeerSettings
from tests.framework.fakes.background import run_inline
from tests.framework.fakes.disk import SimulatedDisk
from tests.simulation.world.constants import DATA

if TYPE_CHECKING:
    from tests.simulation.world.nodes import SimulatedNode


class _Heard:
    """Stands for the inbound connection of an admitted process. It falls silent when that process ends."""

    received_bytes_at_conflict = -1

    def __init__(self, speaker: SimulatedNode, boot_id: int) -> None:
        self.boot_id = boot_id
        self._speaker, self._process = speaker, speaker.generation

    @property
    def silent_ms(self) -> int:
        return 0 if self._speaker.generation == self._process else 1 << 30


class Handshakes:
    """The handshake state of one simulated process: its identity, and the peer processes that it has admitted."""

    def __init__(self, owner: SimulatedNode, data: DataDirectory) -> None:
        self._owner = owner
        self._admitted: set[tuple[SimulatedNode, int]] = set()
        self._handler = NodePeerHandler(data, clock=owner.clock, run_blocking=run_inline, fatal=owner.fatal)
        address, incarnation = ("127.0.0.1", owner.port), data.identity.incarnation
        identity = PeerIdentity(data.identity.cluster, owner.node, incarnation, address, 1 << 20, NEWEST)
        self.local = LocalNode(
            identity=identity,
            settings=PeerSettings(),
            handler=self._handler,
            clock=owner.clock,
            random=owner.random,
            incarnations=self._handler.book.incarnations,
            last_seen=self._handler.book.last_seen,
        )

    def begin_boot(
        self, boot_ids: BootHistory, durable: Callable[[], tuple[int, int]], feature_level: Callable[[], int]
    ) -> None:
        self.local.membership = Membership(boot_ids, durable, feature_level)

    def set_cluster(self, cluster: ClusterId) -> None:
        self.local.set_cluster(cluster)

    def admits(self, speaker: SimulatedNode, process: int) -> bool:
        """Returns whether this process accepts messages from the process of `speaker` with the generation `process`. At
        the first contact it runs the handshake.
        """
        theirs = speaker.handshakes if speaker.generation == process else None
        admitted = (speaker, process) in self._admitted
        if theirs is None:
            return admitted
        identity = theirs.local.current_identity()
        if admitted:
            self.local.traffic_of(speaker.node).bytes_received += 1
            if self.local.last_seen.get(speaker.node) != identity.boot_position != NEVER_SEEN:
                self.local.record_position(speaker.node, identity.boot_position)
                self._handler.on_durable_position(speaker.node)
                self._handler.on_housekeeping()
            return True
        verdict = self.local.check_hello(theirs.local.hello(self._owner.node, ConnectionPurpose.LINK))
        if not isinstance(verdict, HelloRefusal):
            verdict = self.local.check_duplicate_node(identity) or verdict
        world = speaker.world
        if verdict.last_seen != NEVER_SEEN and not theirs.local.membership.has_reached(verdict.last_seen):
            world.after(0, partial(theirs.end_as_copy, self._owner.node, verdict.last_seen[0]), node=speaker)
            return False
        if isinstance(verdict, HelloRefusal):
            return False
        if speaker.impostor:
            world.fail("copy let in", f"node {self._owner.node} hears a copy of node {speaker.node}")
        self._admitted.add((speaker, process))
        self.local.inbound_links[speaker.node] = _Heard(speaker, identity.boot_position[0])
        self.local.record_peer(identity)
        self._handler.on_connected(speaker.node, identity.address)
        return True

    def end_as_copy(self, by: NodeId, boot_id: int) -> None:
        """Ends this process, because the node `by` has found its data directory to be a stale copy. Unless it is an
        impostor, that is a violation.
        """
        owner = self._owner
        owner.world.checker.count("copies found out")
        if not owner.impostor:
            owner.world.fail("taken for a copy", f"node {owner.node} is not known to others any more")
        self._handler.on_stale_copy("a copy", by, boot_id)


def all_know_better(copy: SimulatedDisk, node: SimulatedNode) -> bool:
    """Returns whether every other node has durably seen `node` further on than this copy of its disk. Each of them must
    then refuse a process on the copy.
    """
    try:
        data = _opened(copy, node.node)
        data.open_log(node.world.plan.wal, fatal=node.fatal)
        others = [other for other in node.world.nodes.values() if other is not node]
        known = [_opened(other.disk, other.node).peer_progress().get(node.node, NEVER_SEEN) for other in others]
    except Corruption:
        return False
    ended = data.boot_ids._ended
    # Do not use `BootHistory.has_reached`, which a bug of the zoo may have broken.
    return all(
        boot_id != 0 and (boot_id not in ended or log > ended[boot_id][0] or votes > ended[boot_id][1])
        for boot_id, log, votes in known
    )


def _opened(disk: SimulatedDisk, node: NodeId) -> DataDirectory:
    return DataDirectory.open(disk.survivor(), DATA, process_id=1, new_node_id=lambda: node, draw_boot_id=lambda: 1)
