"""What a node is given by whoever runs it: the server's process, a test, or the simulator.

    Surroundings ──► Host ──► Engine ──► every part of it

A part takes the `Env` and the other parts that it works with, so its constructor says what it depends on. What a node is
given in future reaches all parts at once.
"""

import random as random_module
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NoReturn, Protocol

from raftcache.clock import Clock
from raftcache.errors import RaftCacheError
from raftcache.ids import ClusterId, NodeId, ReplicaId, ShardId
from raftcache.raft.messages import InstallSnapshot, Message
from raftcache.shard.observer import Observer
from raftcache.shard.settings import EngineSettings
from raftcache.statemachine.model.limits import KvLimits
from raftcache.storage.boot_ids import BootHistory
from raftcache.storage.state.store import OutgoingCheckpoint, StateStore
from raftcache.telemetry.tracing import NO_TRACER, Tracer

OnReply = Callable[[bytes | RaftCacheError], None]
"""Gets the answer to a request, or an error that says whether the request was surely not received."""


class Network(Protocol):
    """The way to other nodes. Sending never blocks and never fails loudly: Raft repairs what is lost."""

    def send(self, node: NodeId, shard: ShardId, message: Message) -> None: ...
    def flush(self) -> None: ...
    def send_snapshot(
        self,
        node: NodeId,
        shard: ShardId,
        message: InstallSnapshot,
        source: OutgoingCheckpoint,
        on_done: Callable[[bool], None],
        pace: Callable[[], int],
    ) -> None: ...
    def request(self, node: NodeId, kind: int, payload: bytes, on_reply: OnReply, deadline_ns: int) -> None: ...
    def request_address(
        self, address: tuple[str, int], kind: int, payload: bytes, on_reply: OnReply, deadline_ns: int
    ) -> None: ...
    def connected(self, node: NodeId) -> bool: ...
    def drops_connections(self, node: NodeId) -> bool:
        """Whether new connections to `node` fail, as a recent snapshot's did. A firewall may still let an older link pass."""
        ...

    def is_backing_off(self, node: NodeId) -> bool:
        """Whether `node` was not reachable a moment ago: a request to it would be refused at once."""
        ...

    def is_address_taken(self, node: NodeId) -> bool:
        """Whether the last dial of `node` was answered by another node, or by one without a cluster."""
        ...

    def connect_to(self, nodes: Iterable[NodeId]) -> None:
        """Makes this node known to those that it has no connection to."""
        ...

    def refusals(self) -> dict[NodeId, str]:
        """The nodes that were refused a connection, each with the latest reason."""
        ...

    def response_bytes_waiting(self, node: NodeId) -> int:
        """Bytes of answers that `node` has asked for and not taken yet."""
        ...

    def set_cluster(self, cluster: ClusterId) -> None:
        """This node belongs to `cluster` from now on."""
        ...

    def enable_membership(
        self, lives: BootHistory, durable: Callable[[], tuple[int, int]], feature_level: Callable[[], int]
    ) -> None:
        """From now on this node may be known as a member; see `storage.lives`."""
        ...


class Scheduler(Protocol):
    """Who runs the node: an event loop, or the simulator."""

    def call_soon(self, function: Callable[[], None]) -> None: ...
    def run_blocking(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        """Runs `work` off the loop, then `done` on it."""
        ...

    def wait(self) -> None:
        """Returns when all `work` has ended. Its `done` may come later, or never."""
        ...


@dataclass(slots=True, frozen=True, kw_only=True)
class Env:
    """See the module."""

    settings: EngineSettings
    limits: KvLimits
    clock: Clock
    random: random_module.Random
    network: Network
    scheduler: Scheduler
    open_state: Callable[[ReplicaId, ShardId], StateStore]
    """The files of a replica's state."""
    disk_free: Callable[[], int]
    """Bytes that are free on the disk of the data directory."""
    memory_free: Callable[[], int]
    """Bytes that the process may still allocate."""
    cpu_ns: Callable[[], int]
    """CPU time of the process so far."""
    fatal: Callable[[str], NoReturn]
    """Ends the process at once: going on could lose or invent data."""
    observer: Observer
    cores: int = 1
    """That this process may run on."""
    tracer: Tracer = NO_TRACER
    realm: str = ""
    """See `ids.cluster_id_in_realm`."""
