"""The two ends of a snapshot transfer between real peers."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from raftcache.errors import RaftCacheError, StorageFull
from raftcache.model.ids import Index, NodeId, ReplicaId, ShardId, Term
from raftcache.raft.messages import Configuration, InstallSnapshot, SnapshotMeta
from raftcache.transport.snapshots import SnapshotSink
from tests.framework.network.peers import Node

CHUNK_BYTES = 128 << 10
TWO = NodeId(2)
SHARD = ShardId(3)


def offer(to: int = 21, index: int = 900) -> InstallSnapshot:
    meta = SnapshotMeta(Index(index), Term(4), Configuration(voters=(ReplicaId(20), ReplicaId(21))))
    return InstallSnapshot(ReplicaId(to), ReplicaId(20), Term(5), meta)


class Source:
    """A snapshot source that returns `data` in chunks, and fails after `fails_after` bytes if that is set."""

    def __init__(self, data: bytes, *, fails_after: int | None = None) -> None:
        self.size = self.whole_size = len(data)
        self._data = data
        self._fails_after = fails_after
        self._position = 0

    def chunk(self) -> bytes:
        if self._fails_after is not None and self._position >= self._fails_after:
            raise RaftCacheError("the file ends early")
        chunk = self._data[self._position : self._position + CHUNK_BYTES]
        self._position += len(chunk)
        return chunk


@dataclass
class Receiver:
    """Accepts or refuses the snapshots that are offered, and records what became of each."""

    refuse: RaftCacheError | None = None
    full_after: int | None = None
    verdict: bool | None = True
    """The result to report for a complete snapshot. None keeps the sender waiting; `Sink.finished` then has the
    callback.
    """
    offers: list[tuple[NodeId, ShardId, InstallSnapshot, int]] = field(default_factory=list)
    sinks: list["Sink"] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def begin(self, from_node: NodeId, shard: ShardId, message: InstallSnapshot, *, size: int) -> SnapshotSink:
        self.offers.append((from_node, shard, message, size))
        if self.refuse is not None:
            raise self.refuse
        sink = Sink(self, whole_size=size)
        self.sinks.append(sink)
        self.changed.set()
        return sink

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(60):
            while not condition():
                self.changed.clear()
                await self.changed.wait()


@dataclass
class Sink:
    owner: Receiver
    data: bytearray = field(default_factory=bytearray)
    aborts: int = 0
    whole_size: int = 0
    finished: Callable[[bool], None] | None = None

    def add(self, chunk: bytes) -> None:
        if self.owner.full_after is not None and len(self.data) >= self.owner.full_after:
            raise StorageFull("no space for the snapshot")
        self.data += chunk
        self.owner.changed.set()

    def is_behind(self, resume: Callable[[], None]) -> bool:
        """Pauses the sender after every chunk, until the next iteration of the event loop."""
        asyncio.get_running_loop().call_soon(resume)
        return True

    def finish(self, done: Callable[[bool], None]) -> None:
        self.finished = done
        if self.owner.verdict is not None:
            done(self.owner.verdict)
        self.owner.changed.set()

    def abort(self) -> None:
        self.aborts += 1
        self.owner.changed.set()


async def transfer(node: Node, source: Source, message: InstallSnapshot | None = None) -> bool:
    done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
    node.network.send_snapshot(TWO, SHARD, message or offer(), source, done.set_result)
    async with asyncio.timeout(60):
        return await done
