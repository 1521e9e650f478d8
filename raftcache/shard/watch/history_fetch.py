"""Fetches pages of watch history from other nodes, for a shard that has no replica here, or whose local history begins
too late.

Rules of this file:
- the watching node pulls, so the serving node queues no events. A request that finds no new changes waits for some, at
  most until the next tick;
- one revision may be larger than a frame, so a page comes in pieces. The requests for later pieces name the page's last
  revision and an offset;
- an idle follower learns of a commit only with the next heartbeat. While its history is read, it asks its leader to
  announce each commit at once;
- the changes from before a shard's first revision come from the shard from which it was split, or from that one's
  parent. These *ancestors* get no more changes, so any replica that has a page serves it, also without a leader.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.errors import Compacted, RaftCacheError, Unavailable
from raftcache.formats.struct_format import MalformedBytes
from raftcache.model.ids import NodeId, ShardId
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.rpc.endpoint import ignore_response
from raftcache.shard.rpc.messages import (
    FETCH_HISTORY,
    HISTORY_PAGE,
    PUSH_COMMITS,
    HistoryCompacted,
    HistoryInParent,
    HistoryPiece,
    HistoryRequest,
    HistoryResponse,
)
from raftcache.shard.watch.history import HistoryPage, WatchHistories
from raftcache.statemachine.model.slots import SlotRanges
from raftcache.statemachine.tables.changes import Change

PUSH_COMMITS_TICKS: Final = 30
"""How long a `PUSH_COMMITS` request holds. The follower renews it after a third of that time."""
PAGES_PER_RESPONSE: Final = 8
"""The size of a fetched page, in multiples of `PAGE_BYTES`. It holds about 2,000 changes that each overwrite a 100-byte
value. If a shard writes more than this per round trip, the fetching node falls behind.
"""


_OnPiece = Callable[[HistoryResponse | RaftCacheError], None]

OnPage = Callable[[HistoryPage | RaftCacheError | None, int], None]
"""The callback of a fetch, called with `(outcome, age)`. The outcome is the page, an error to pass to the watchers, or
None if the fetch should be repeated later. The age is the nanoseconds since the serving replica was last caught up.
"""


@dataclass(slots=True)
class _PageFetch:
    """The progress of fetching one page of a shard's changes from other nodes."""

    shard: ShardId
    ranges: SlotRanges
    after: int
    done: OnPage
    source: ShardId
    """The shard whose replicas are asked: `shard`, or one of its ancestors."""
    nodes: list[NodeId]
    """The nodes that are still to be tried, in order. The first one is being used."""
    compacted: bool = False
    """Whether some replica of the shard `source` has discarded the wanted changes, or that shard was removed."""
    newest_revision: int = 0
    """The newest revision reported by a replica that lacks the page. It goes into the `Compacted` error."""
    through: int = 0
    data: bytes = b""


class HistoryFetcher:
    """Fetches *pages* of a shard's changes from other nodes, large ones in *pieces*, and serves their fetches."""

    def __init__(self, env: Env, registry: ReplicaRegistry, histories: WatchHistories) -> None:
        self._settings, self._network, self._clock = env.settings, env.network, env.clock
        self._rpc = env.rpc
        self._registry = registry
        self._histories = histories
        self._timers = env.timers
        self._waiting: dict[ShardId, list[tuple[HistoryRequest, _OnPiece]]] = {}
        """The requests of other nodes that wait for new changes, by shard."""
        self._failed_at_tick: dict[NodeId, int] = {}
        """For each node, the tick at which a fetch from it last failed. Such nodes are tried later than others."""
        self._push_requested: dict[ShardId, tuple[NodeId | None, int]] = {}
        """For each shard, the leader that was last asked to announce commits at once, and the tick of that request."""
        self._push_until_tick: dict[ShardId, int] = {}
        """For each shard, the tick until which the local replica announces commits at once."""

    def tick(self) -> None:
        """Responds to all waiting history requests. It also expires `PUSH_COMMITS` requests, which make a leader
        announce each commit to its followers at once.
        """
        for shard in list(self._waiting):
            self.respond_to_waiting(shard)
        for shard, until in list(self._push_until_tick.items()):
            if until < self._timers.now:
                del self._push_until_tick[shard]
                self._push_commits(shard, self._settings.push_commits)

    def forget_closed(self) -> None:
        """Forgets, for shards that a split has closed, that their leaders were asked to announce commits at once."""
        owners = self._registry.owners
        self._push_requested = {shard: each for shard, each in self._push_requested.items() if shard in owners}

    # --- Fetching -----------------------------------------------------------------------------------------------------

    def fetch(self, shard: ShardId, ranges: SlotRanges, after: int, done: OnPage) -> None:
        """Fetches the changes of `shard` after the revision `after`, and calls `done`. `ranges` are the shard's slots.
        It asks the replicas of the shard, or of a shard from which it was split, in turn until one has the changes.
        """
        self._fetch_from(_PageFetch(shard, ranges, after, done, shard, []), shard)

    def _fetch_from(self, fetch: _PageFetch, source: ShardId) -> None:
        """Looks for a page of key changes in the histories of the shard `source`: first here, then on other nodes."""
        history = self._histories.running(source)
        if history is not None:
            ownership = history.machine.ownership
            if fetch.after < ownership.first_revision:
                fetch.newest_revision = max(fetch.newest_revision, history.revision)
                self._fetch_from(fetch, ownership.parent)
                return
            if source != fetch.shard and history.floor <= fetch.after < history.revision:
                fetch.done(history.page(fetch.after).within(fetch.ranges), 0)
                return
        local = self._histories.current(source) if source == fetch.shard else history
        fetch.compacted = self._registry.is_gone(source) or (local is not None and fetch.after < local.floor)
        listed = self._registry.metadata.shards.get(source)
        nodes = [] if listed is None else [each.node for each in listed.replicas if each.node != self._registry.node]
        leader = self._registry.remote_leader(source)
        nodes.sort(
            key=lambda node: (not self._network.connected(node), self._failed_at_tick.get(node, 0), node == leader)
        )
        fetch.source, fetch.nodes, fetch.through, fetch.data = source, nodes, 0, b""
        self._request_piece(fetch)

    def _request_piece(self, fetch: _PageFetch) -> None:
        """Requests the next piece from the first node that is left to try, or fails the fetch if there is none."""
        if fetch.nodes:
            request = HistoryRequest(fetch.source, fetch.ranges, fetch.after, fetch.through, len(fetch.data))
            deadline_ns = self._clock.monotonic_ns() + self._histories.silence_ns
            self._rpc.call(fetch.nodes[0], FETCH_HISTORY, request, partial(self._on_piece, fetch), deadline_ns)
        elif fetch.compacted:
            fetch.done(_compacted_error(fetch), 0)
        elif fetch.source != fetch.shard:
            fetch.done(_ancestor_unavailable_error(fetch), 0)
        else:
            fetch.done(None, 0)

    def _on_piece(self, fetch: _PageFetch, response: HistoryResponse | RaftCacheError) -> None:
        """Completes the fetch or requests its next piece. If the node lacks the page or fails, the next node is asked."""
        if isinstance(response, HistoryPiece):
            fetch.through = response.through
            fetch.data += response.data
            if response.data and len(fetch.data) < response.page_bytes:
                self._request_piece(fetch)
                return
            changes = _decode(fetch.data) if len(fetch.data) == response.page_bytes else None
            if changes is not None:
                fetch.done(HistoryPage(fetch.after, fetch.through, changes), response.age_ns)
                return
        elif isinstance(response, HistoryInParent) and response.parent < fetch.source:
            fetch.newest_revision = max(fetch.newest_revision, response.newest_revision)
            self._fetch_from(fetch, response.parent)
            return
        elif isinstance(response, HistoryCompacted):
            fetch.compacted, fetch.newest_revision = True, max(fetch.newest_revision, response.newest_revision)
        self._failed_at_tick[fetch.nodes.pop(0)] = self._timers.now
        fetch.through, fetch.data = 0, b""
        self._request_piece(fetch)

    # --- Serving other nodes ------------------------------------------------------------------------------------------

    def on_history_request(self, from_node: NodeId, request: HistoryRequest, respond: _OnPiece) -> None:
        """Serves `FETCH_HISTORY`: responds with a piece of the requested page, and may first wait for new changes."""
        self._respond(request, respond, may_wait=True)

    def respond_to_waiting(self, shard: ShardId) -> None:
        """Responds to the requests of other nodes that wait for new changes of this shard."""
        if shard in self._waiting:
            for request, respond in self._waiting.pop(shard):
                self._respond(request, respond, may_wait=False)

    def _respond(self, request: HistoryRequest, respond: _OnPiece, *, may_wait: bool) -> None:
        """Responds to `request`. If there are no new changes and `may_wait` is set, it queues the request instead."""
        shard, history = request.shard, self._histories.running(request.shard)
        if history is None:
            respond(None)
            return
        machine = history.machine
        is_ancestor = not machine.table.is_filling and machine.ranges != request.ranges
        if machine.table.is_filling and may_wait:
            self._waiting.setdefault(shard, []).append((request, respond))
        elif request.after < machine.ownership.first_revision:
            respond(HistoryInParent(machine.ownership.parent, history.revision))
        elif history.revision < request.through or not (is_ancestor or self._histories.current(shard) is history):
            respond(None)
        elif request.after < history.floor:
            respond(HistoryCompacted(history.revision))
        elif is_ancestor and request.after >= history.revision:
            respond(None)
        elif may_wait and request.after >= history.revision:
            self.request_commit_push(shard)
            self._waiting.setdefault(shard, []).append((request, respond))
        else:
            page = history.page(request.after, through_max=request.through, pages=PAGES_PER_RESPONSE)
            data = _encode(page.within(request.ranges).changes if is_ancestor else page.changes)
            piece = data[request.offset : request.offset + self._settings.limits.frame_bytes_max // 2]
            respond(HistoryPiece(page.through, 0 if is_ancestor else self._histories.age_ns(shard), len(data), piece))

    # --- Commits without delay ----------------------------------------------------------------------------------------

    def request_commit_push(self, shard: ShardId) -> None:
        """Asks the shard's leader to announce each commit at once. Calls in quick succession send only one request."""
        if (replica := self._registry.local(shard)) is not None:
            replica.note_reader(self._clock.monotonic_ns())
        leader = self._registry.remote_leader(shard)
        told, at = self._push_requested.get(shard, (None, 0))
        if leader is not None and (leader != told or self._timers.now - at >= PUSH_COMMITS_TICKS // 3):
            self._push_requested[shard] = leader, self._timers.now
            deadline_ns = self._clock.monotonic_ns() + self._histories.silence_ns
            self._rpc.call(leader, PUSH_COMMITS, shard, ignore_response, deadline_ns)

    def on_push_request(self, shard: ShardId) -> None:
        """Serves `PUSH_COMMITS`: the leader announces each commit at once for the next `PUSH_COMMITS_TICKS`."""
        self._push_until_tick[shard] = self._timers.now + PUSH_COMMITS_TICKS
        self._push_commits(shard, True)

    def _push_commits(self, shard: ShardId, push: bool) -> None:
        replica = self._registry.local(shard)
        if replica is not None:
            replica.set_push_commits(push)


def _compacted_error(fetch: _PageFetch) -> Compacted:
    """Returns the error for watchers whose next changes no reachable replica keeps any more."""
    split = "" if fetch.source == fetch.shard else ", or its split was too long ago"
    return Compacted(
        f"the changes of shard {fetch.shard} after revision {fetch.after} are no longer kept (storage.watch_history_bytes{split}): "
        "list the keys again, then watch from the position that comes with this error",
        metadata={"shard": str(fetch.shard), "revision": str(max(fetch.newest_revision, fetch.after))},
    )


def _ancestor_unavailable_error(fetch: _PageFetch) -> Unavailable:
    """Returns the error for a fetch from an ancestor that does not respond, but may still have the changes."""
    return Unavailable(
        f"no replica of shard {fetch.source}, which has the changes after revision {fetch.after}, is responding: "
        "resume the watch from its last position on any node",
        metadata={"shard": str(fetch.shard)},
    )


def _encode(changes: list[Change]) -> bytes:
    return HISTORY_PAGE.encode(
        [(of.kind, of.namespace, of.key, of.revision, of.old, of.new, of.note, of.namespace_name) for of in changes]
    )


def _decode(data: bytes) -> list[Change] | None:
    """Returns the changes of an encoded page, or None if it is malformed."""
    try:
        return [Change(*fields) for fields in HISTORY_PAGE.decode(data)]
    except MalformedBytes:
        return None
