"""Fetches pages of watch history from other nodes, for a shard that has no replica here, or whose local history begins
too late.

    page      changes, each:  kind u8 | namespace u32 | revision u64 | three lengths u32 | key | old | new

Rules of this file:
- the watching node pulls, so the serving node queues no events. A request that finds no new changes waits for some, at
  most until the next tick;
- one revision may be larger than a frame, so a page comes in pieces. The requests for later pieces name the page's last
  revision and an offset;
- an idle follower learns of a commit only with the next heartbeat. While its history is read, it asks its leader to
  announce each commit at once.
"""

import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from raftcache.errors import Compacted, RaftCacheError, Unavailable
from raftcache.ids import NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.answers import Respond
from raftcache.shard.rpc.kinds import KIND_HISTORY, KIND_WATCHED
from raftcache.shard.watch.history import HistoryPage, WatchHistories
from raftcache.statemachine.model.watch_position import SlotRanges
from raftcache.statemachine.tables.changes import Change, ChangeKind

PUSH_COMMITS_TICKS: Final = 30
"""For how many ticks a leader announces commits at once after a follower has requested it. The request is repeated
three times as often.
"""
PAGES_PER_RESPONSE: Final = 8
"""The size of a fetched page, in multiples of `PAGE_BYTES`. A node falls behind a shard that writes more than this per
round trip: some 2,000 overwrites of 100 bytes.
"""

_QUESTION: Final = struct.Struct("<IQQQ")
_RANGE: Final = struct.Struct("<HH")
_ANSWER: Final = struct.Struct("<QQQ")
_CHANGE: Final = struct.Struct("<BIQIII")
_SHARD: Final = struct.Struct("<I")
_GONE: Final = struct.Struct("<Q")

OnPage = Callable[[HistoryPage | RaftCacheError, int], None]
"""The callback of a fetch. It gets the page, or `Compacted` or `Unavailable`, and the nanoseconds since the serving
replica was last caught up.
"""


@dataclass(slots=True)
class _PageFetch:
    """The progress of fetching one page of a shard's changes from other nodes."""

    shard: ShardId
    ranges: SlotRanges
    after: int
    done: OnPage
    nodes: list[NodeId]
    """The nodes that are still to be tried, in order. The first one is being used."""
    compacted: bool
    """Whether some replica no longer has the page."""
    newest_revision: int = 0
    """The highest revision of the replicas that no longer have the page."""
    through: int = 0
    data: bytes = b""


class HistoryFetcher:
    """Fetches a shard's recent changes from other nodes for this node's watchers, and serves such requests from the
    local histories.
    """

    def __init__(self, env: Env, registry: ReplicaRegistry, histories: WatchHistories) -> None:
        self._settings, self._network, self._clock = env.settings, env.network, env.clock
        self._registry = registry
        self._histories = histories
        self._timers = env.timers
        self._waiting: dict[ShardId, list[tuple[bytes, Respond]]] = {}
        """The requests of other nodes that wait for new changes, by shard."""
        self._failed_at_tick: dict[NodeId, int] = {}
        """For each node, the tick at which a fetch from it last failed. Such nodes are tried later than others."""
        self._push_requested: dict[ShardId, tuple[NodeId | None, int]] = {}
        """For each shard, the leader that was last asked to announce commits at once, and the tick of that request."""
        self._push_until_tick: dict[ShardId, int] = {}
        """For each shard, the tick until which the local replica announces commits at once."""

    def tick(self) -> None:
        """Responds to the requests that wait for changes, and stops announcing commits for followers that no longer ask
        for it.
        """
        for shard in list(self._waiting):
            self.respond_to_waiting(shard)
        for shard, until in list(self._push_until_tick.items()):
            if until < self._timers.now:
                del self._push_until_tick[shard]
                self._push_commits(shard, self._settings.push_commits)

    # --- Fetching -----------------------------------------------------------------------------------------------------

    def fetch(self, shard: ShardId, ranges: SlotRanges, after: int, done: OnPage, *, compacted_here: bool) -> None:
        """Requests the changes after the revision `after` from the shard's other replicas, one by one until one has
        them, and calls `done`. `compacted_here` says that the local history no longer has them.
        """
        listed = self._registry.metadata.shards.get(shard)
        nodes = [] if listed is None else [each.node for each in listed.replicas if each.node != self._registry.node]
        leader = self._registry.remote_leader(shard)
        nodes.sort(
            key=lambda node: (not self._network.connected(node), self._failed_at_tick.get(node, 0), node == leader)
        )
        self._request_piece(_PageFetch(shard, ranges, after, done, nodes, compacted_here))

    def _request_piece(self, fetch: _PageFetch) -> None:
        if not fetch.nodes:
            fetch.done(
                _compacted_error(fetch)
                if fetch.compacted
                else Unavailable(f"no replica of shard {fetch.shard} answers"),
                0,
            )
            return
        question = _QUESTION.pack(fetch.shard, fetch.after, fetch.through, len(fetch.data))
        question += b"".join([_RANGE.pack(lo, hi) for lo, hi in fetch.ranges])
        deadline_ns = self._clock.monotonic_ns() + self._histories.silence_ns
        self._network.request(
            fetch.nodes[0], KIND_HISTORY, question, lambda answer: self._on_piece(fetch, answer), deadline_ns
        )

    def _on_piece(self, fetch: _PageFetch, answer: bytes | RaftCacheError) -> None:
        if isinstance(answer, RaftCacheError) or len(answer) < _ANSWER.size:
            self._failed_at_tick[fetch.nodes.pop(0)] = self._timers.now
            if isinstance(answer, bytes) and len(answer) == _GONE.size:
                fetch.compacted, fetch.newest_revision = True, max(fetch.newest_revision, _GONE.unpack(answer)[0])
            fetch.through, fetch.data = 0, b""
        else:
            fetch.through, age_ns, size = _ANSWER.unpack_from(answer)
            fetch.data += answer[_ANSWER.size :]
            if len(fetch.data) >= size:
                fetch.done(HistoryPage(fetch.after, fetch.through, _decode(fetch.data)), age_ns)
                return
        self._request_piece(fetch)

    # --- Serving other nodes ------------------------------------------------------------------------------------------

    def on_asked(self, from_node: NodeId, payload: bytes, respond: Respond) -> None:
        """Answers `KIND_HISTORY`. Raises: `struct.error`."""
        self._respond(payload, respond, may_wait=True)

    def respond_to_waiting(self, shard: ShardId) -> None:
        """Responds to the requests of other nodes that wait for new changes of this shard."""
        if shard in self._waiting:
            for question, respond in self._waiting.pop(shard):
                self._respond(question, respond, may_wait=False)

    def _respond(self, question: bytes, respond: Respond, *, may_wait: bool) -> None:
        shard, after, through, offset = _QUESTION.unpack_from(question)
        history = self._histories.current(shard, tuple(_RANGE.iter_unpack(question[_QUESTION.size :])))
        if history is None or history.revision < through:
            respond(b"")
        elif after < history.floor:
            respond(_GONE.pack(history.revision))
        elif may_wait and after >= history.revision:
            self.request_commit_push(shard)
            self._waiting.setdefault(shard, []).append((question, respond))
        else:
            page = history.page(after, through_max=through, pages=PAGES_PER_RESPONSE)
            data = _encode(page.changes)
            head = _ANSWER.pack(page.through, self._histories.age_ns(shard), len(data))
            respond(head + data[offset : offset + self._settings.frame_bytes_max // 2])

    # --- Commits without delay ----------------------------------------------------------------------------------------

    def request_commit_push(self, shard: ShardId) -> None:
        """Asks the shard's leader to announce each commit at once, and not with the next heartbeat, because watchers
        wait at this follower. Calls in quick succession send only one request.
        """
        leader = self._registry.remote_leader(shard)
        told, at = self._push_requested.get(shard, (None, 0))
        if leader is not None and (leader != told or self._timers.now - at >= PUSH_COMMITS_TICKS // 3):
            self._push_requested[shard] = leader, self._timers.now
            deadline_ns = self._clock.monotonic_ns() + self._histories.silence_ns
            self._network.request(leader, KIND_WATCHED, _SHARD.pack(shard), lambda answer: None, deadline_ns)

    def on_watched(self, payload: bytes) -> bytes:
        """Answers `KIND_WATCHED`. Raises: `struct.error`."""
        (shard,) = _SHARD.unpack(payload)
        self._push_until_tick[shard] = self._timers.now + PUSH_COMMITS_TICKS
        self._push_commits(shard, True)
        return b""

    def _push_commits(self, shard: ShardId, push: bool) -> None:
        replica = self._registry.local(shard)
        if replica is not None:
            replica.raft.config = replace(replica.raft.config, push_commits=push)


def _compacted_error(fetch: _PageFetch) -> Compacted:
    return Compacted(
        f"the changes of shard {fetch.shard} after revision {fetch.after} are no longer kept (storage.watch_history_bytes): "
        "list the keys again, then watch from the position that comes with this error",
        metadata={"shard": str(fetch.shard), "revision": str(max(fetch.newest_revision, fetch.after))},
    )


def _encode(changes: list[Change]) -> bytes:
    parts: list[bytes] = []
    for change in changes:
        key, old, new = change.key, change.old or b"", change.new or b""
        head = _CHANGE.pack(change.kind, change.namespace, change.revision, len(key), len(old), len(new))
        parts += (head, key, old, new)
    return b"".join(parts)


def _decode(data: bytes) -> list[Change]:
    changes, at = [], 0
    while at < len(data):
        kind, namespace, revision, key_bytes, old_bytes, new_bytes = _CHANGE.unpack_from(data, at)
        key_at = at + _CHANGE.size
        old_at, new_at = key_at + key_bytes, key_at + key_bytes + old_bytes
        at = new_at + new_bytes
        old, new = data[old_at:new_at] or None, data[new_at:at] or None
        changes.append(Change(ChangeKind(kind), namespace, data[key_at:old_at], revision, old, new))
    return changes
