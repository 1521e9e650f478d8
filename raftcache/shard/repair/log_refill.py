"""Replicas whose logs have lost entries to damage fetch them again: from their leader, or, without one, from each
other.

Such a replica has a *vote floor*, the term and index that its log had reached. Its log is *incomplete* while it ends
below that floor. A *span* is a run of consecutive entries of one term.

    LOG_SPANS     the spans that the peer holds, in its log or behind a gap; a leader adds where its own log ends
    LOG_ENTRIES   a page of the entries of one span
    OFFER_LOG     where the log of a replica ends that has neither a state nor a leader

A replica without a state cannot lead, and refuses its vote to a shorter log. So it offers its log to its peers. One
that has a state fetches the entries in the same way, is elected, and sends it a snapshot. A replica that is still
verifying its state offers its log too, so that the shard need not wait for it.

`raft.log_repair` has the rule for choosing what to fetch, and why it is safe.

Rules of this file:
- a replica queries its peers while it has a vote floor. So does an intact replica without a leader that has been
  queried by an incomplete one, because its checkpoint may be the only way past a gap, or that has been offered a more
  up-to-date log. A healthy group sends nothing;
- a response counts only for the replica object that sent the request: the end of a leader's log bounds only what was
  acknowledged *before* the request;
- one query per peer and one page of entries are in flight. The next page waits until the last one is durable;
- a node responds from its write-ahead log, even for a replica that is not running.
"""

from dataclasses import dataclass, field
from functools import partial

from raftcache.errors import RaftCacheError
from raftcache.model.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.configuration import members_of
from raftcache.raft.log_repair import OPEN_END, LogEnd, RepairFetch, TermSpan, next_fetch, spans_of
from raftcache.raft.messages import EntryKind, LogEntry
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.raft_groups.log_writer import LogWriter
from raftcache.shard.raft_groups.ready_queue import ReadyQueue
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import ignore_response
from raftcache.shard.rpc.messages import (
    LOG_ENTRIES,
    LOG_SPANS,
    OFFER_LOG,
    LogEntriesRequest,
    LogOffer,
    LogSpans,
    LogSpansRequest,
    SpanFields,
)
from raftcache.storage.wal.replica_log import ReplicaLog, read_span, spans_in

QUERY_EVERY_TICKS = 3
HELP_TICKS = 10 * QUERY_EVERY_TICKS
"""For how many ticks a replica with an intact log helps a repair by fetching entries from its peers. The period starts
when a peer with an incomplete log queries it, or when a peer without a state machine offers its log.
"""
OFFER_EVERY_TICKS = 5
"""The ticks between two `OFFER_LOG` messages from a replica that has neither a state machine nor a leader."""
SPANS_MAX = 10_000
"""The most spans (runs of entries of one term) in one response, some 300 kB. A log has one for each term since its last
compaction.
"""


@dataclass(slots=True)
class _Refill:
    """The state of one replica's attempt to fetch lost log entries from its peers."""

    replica: Replica
    offers: dict[ReplicaId, list[TermSpan]] = field(default_factory=dict)
    """The spans of entries that each peer holds, for the peers that responded to their last query."""
    queried: set[ReplicaId] = field(default_factory=set)
    """The peers to which a query is in flight."""
    fetching: bool = False
    helps_until_tick: int = 0
    stateless_ends: dict[ReplicaId, LogEnd] = field(default_factory=dict)
    """The last `(term, index)` of each log that was offered by a peer without a state machine."""
    log_incomplete: bool = False
    """Whether the replica lacked entries at the last step. A change is reported as an event."""


class LogRefill:
    """Fetches the log entries that this node's replicas lack, and serves such requests from other nodes.

    A *refill* is one replica's attempt to fetch them. A log's *remnants* are the intact entries that follow the damaged
    part.
    """

    def __init__(
        self, env: Env, registry: ReplicaRegistry, ready_queue: ReadyQueue, log: LogWriter, lifecycle: ReplicaLifecycle
    ) -> None:
        self._env = env
        self._registry = registry
        self._ready_queue = ready_queue
        self._log = log
        self._wal = log.wal
        self._lifecycle = lifecycle
        self._refills: dict[ReplicaId, _Refill] = {}
        self._timers = env.timers

    def tick(self) -> None:
        """Advances the refills, saves changed vote floors, and offers the logs of replicas without state and leader."""
        offer_due = self._timers.is_due(OFFER_EVERY_TICKS)
        for replica in self._registry.to_visit():
            replica_id = replica.replica_id
            if replica.raft.vote_floor != self._wal.floor(replica_id):
                self._log.between_syncs(f"floor {replica_id}", partial(self._save_floor, replica))
            if replica.raft.vote_floor is not None:
                self._refill_of(replica)
            if offer_due and replica.raft.snapshot_wanted and replica.raft.may_repair_log() and not replica.stopped:
                self._offer_log(replica)
        for replica_id, refill in list(self._refills.items()):
            if not self._registry.is_running(refill.replica) or not self._step(refill):
                del self._refills[replica_id]

    def problem(self, replica: Replica) -> str:
        """Returns a sentence for `raftcache status` on which log entries the replica has lost, and what the operator
        can do. It is empty if the replica lacks none.
        """
        raft, floor = replica.raft, replica.raft.vote_floor
        if floor is None or not raft.log_incomplete or replica.stopped:
            return ""
        upto = "an unknown index" if floor[1] == OPEN_END else floor[1]
        lacks = f"its damaged log ends at entry {raft.last_index}, but previously reached {upto} in term {floor[0]}"
        refill = self._refill_of(replica)
        if not raft.may_repair_log() or self._next_fetch(refill) is not None:
            return f"{lacks}; it is being refilled"
        lacks += f"; no reachable replica has the next entry, so writes after entry {raft.last_index} would be lost"
        if silent := [str(peer) for peer in self._peers(replica) if peer not in refill.offers]:
            return f"{lacks}. Bring replica {' and '.join(silent)} back, or see `raftcache debug recover --help`"
        return f"{lacks}. If the shard stays without a leader, see `raftcache debug recover --help`"

    def unreachable_logs(self, replica: Replica) -> list[ReplicaId]:
        """Returns the peers whose votes the replica cannot win, because their logs are ahead and it cannot catch up.

        These peers have no state machine to send as a snapshot. No reachable log still has the entries between the end
        of the replica's log and the start of theirs.
        """
        refill = self._refills.get(replica.replica_id)
        if refill is None or refill.replica is not replica or replica.stopped or not replica.raft.may_repair_log():
            return []
        ahead = [peer for peer in _stateless_ahead(refill) if peer in refill.offers]
        return ahead if ahead and self._next_fetch(refill) is None else []

    # --- Fetching -----------------------------------------------------------------------------------------------------

    def _step(self, refill: _Refill) -> bool:
        """Queries the peers if that is due, and fetches the next entries. Returns False when nothing is left to do."""
        replica, raft, observer = refill.replica, refill.replica.raft, self._env.observer
        if raft.log_incomplete and not refill.log_incomplete:
            observer.event("log_incomplete", shard=replica.shard, last_index=raft.last_index)
        elif refill.log_incomplete and not raft.log_incomplete:
            observer.event("log_refilled", shard=replica.shard, last_index=raft.last_index)
        refill.log_incomplete = raft.log_incomplete
        if raft.vote_floor is None and not (self._timers.now < refill.helps_until_tick and raft.may_repair_log()):
            return False
        if self._timers.is_due(QUERY_EVERY_TICKS, offset_ticks=1):
            for peer in sorted({*self._peers(replica), *refill.stateless_ends}):
                if peer not in refill.queried:
                    self._query(refill, peer)
        if raft.may_repair_log() and not refill.fetching and raft.log.durable == raft.last_index:
            self._fetch(refill)
        return True

    def _query(self, refill: _Refill, peer: ReplicaId) -> None:
        """Asks `peer` which spans it holds."""
        replica, raft, node = refill.replica, refill.replica.raft, self._registry.node_of(peer)
        if node is None:
            refill.offers.pop(peer, None)
            return
        refill.queried.add(peer)
        log_end = raft.log.last_term, raft.last_index
        request = LogSpansRequest(replica.shard, peer, replica.replica_id, log_end, raft.commit, raft.log_incomplete)
        self._env.rpc.call(node, LOG_SPANS, request, partial(self._on_spans, refill, peer))

    def _on_spans(self, refill: _Refill, peer: ReplicaId, response: LogSpans | RaftCacheError) -> None:
        """Records which spans `peer` holds. If it is the leader, the end of its log may lower the vote floor."""
        refill.queried.discard(peer)
        refill.offers.pop(peer, None)
        if isinstance(response, RaftCacheError):
            return
        refill.offers[peer] = [TermSpan(*fields) for fields in response.spans]
        if response.leader_log_end is not None:
            refill.replica.raft.lower_vote_floor(response.leader_log_end)

    def _next_fetch(self, refill: _Refill) -> RepairFetch | None:
        """Returns which span to fetch next, and from which replica, or None if no known span continues the log."""
        raft = refill.replica.raft
        term = raft.log.term(raft.commit)
        assert term is not None, f"the committed entry {raft.commit} is not in the log"
        own = spans_of(raft.log.term, after=raft.commit, last=raft.last_index)
        offers = {raft.id: spans_in(self._wal.remnants(raft.id))} | refill.offers
        floor = raft.vote_floor if raft.log_incomplete else min(_stateless_ahead(refill).values(), default=None)
        return next_fetch((term, raft.commit), own, offers, floor)

    def _fetch(self, refill: _Refill) -> None:
        """Gets the next missing entries, if any are known to exist, from a peer or from the replica's own remnants."""
        replica, fetch = refill.replica, self._next_fetch(refill)
        if fetch is None:
            return
        if fetch.holder == replica.replica_id:
            self._append_fetched(replica, fetch, self._read(self._wal.remnants(fetch.holder), fetch.span))
        elif (node := self._registry.node_of(fetch.holder)) is None:
            refill.offers.pop(fetch.holder, None)
        else:
            refill.fetching = True
            request = LogEntriesRequest(replica.shard, fetch.holder, _fields_of(fetch.span))
            self._env.rpc.call(node, LOG_ENTRIES, request, partial(self._on_entries, refill, fetch))

    def _on_entries(
        self, refill: _Refill, fetch: RepairFetch, page: list[tuple[Term, EntryKind, bytes]] | RaftCacheError
    ) -> None:
        """Appends a peer's page of entries. If it sent none, it is not asked again until it reports its spans anew."""
        refill.fetching = False
        if isinstance(page, RaftCacheError) or not page:
            refill.offers.pop(fetch.holder, None)
            return
        first = fetch.span.first
        entries = [LogEntry(term, Index(first + at), kind, data) for at, (term, kind, data) in enumerate(page)]
        self._append_fetched(refill.replica, fetch, entries)

    def _append_fetched(self, replica: Replica, fetch: RepairFetch, entries: list[LogEntry]) -> None:
        """Passes fetched entries to the replica's Raft core, which appends them if they continue its log."""
        if entries and self._registry.is_running(replica):
            with self._lifecycle.supervise(replica):
                replica.raft.repair_log(fetch.span.previous_term, entries, fetch.target)
            self._ready_queue.add(replica)

    def _peers(self, replica: Replica) -> list[ReplicaId]:
        """Returns the other replicas of the shard. A damaged log may have lost its latest Raft configuration, so the
        leader and the replicas in the cluster metadata are included too.
        """
        peers = {*members_of(replica.raft.configuration), replica.raft.leader or replica.replica_id}
        listed = self._registry.metadata.shards.get(replica.shard)
        if listed is not None:
            peers.update(placed.replica for placed in listed.replicas)
        return sorted(peers - {replica.replica_id})

    # --- Serving other nodes ------------------------------------------------------------------------------------------

    def _offer_log(self, replica: Replica) -> None:
        """Offers the replica's log to its peers, by telling them where it ends. The replica cannot lead without a state
        machine, so a peer must fetch its entries and lead instead.
        """
        log_end = replica.raft.log.last_term, replica.raft.last_index
        for peer in self._peers(replica):
            if (node := self._registry.node_of(peer)) is not None:
                offer = LogOffer(replica.shard, peer, replica.replica_id, log_end)
                self._env.rpc.call(node, OFFER_LOG, offer, ignore_response)

    def on_offer(self, offer: LogOffer) -> None:
        """Serves `OFFER_LOG`. A replica fetches the entries if it has a state, no leader and an older log."""
        replica = self._registry.replicas.get(offer.to)
        if replica is None or replica.shard != offer.shard or replica.stopped or replica.machine is None:
            return
        raft = replica.raft
        if raft.snapshot_wanted or not raft.may_repair_log() or offer.log_end <= (raft.log.last_term, raft.last_index):
            return
        refill = self._refill_of(replica)
        if offer.sender not in refill.stateless_ends:
            self._env.observer.event("log_offered", shard=replica.shard, replica=offer.sender, index=offer.log_end[1])
        refill.stateless_ends[offer.sender] = offer.log_end
        refill.helps_until_tick = self._timers.now + HELP_TICKS

    def on_spans_request(self, request: LogSpansRequest) -> LogSpans:
        """Serves `LOG_SPANS`: returns the spans that the addressed replica holds after the sender's commit index.

        A leader also records where the sender's log ends. Any other replica helps a sender whose log is incomplete: for
        `HELP_TICKS` it fetches entries from its peers too, because the repair may need its log.
        """
        spans = [span for span in spans_in(self._log_pieces(request.shard, request.to)) if span.last > request.commit]
        response = LogSpans([_fields_of(span) for span in spans[:SPANS_MAX]])
        replica = self._registry.replicas.get(request.to)
        if replica is None or replica.shard != request.shard:
            return response
        if replica.is_leader:
            replica.raft.report_log_end(request.sender, request.log_end)
            response.leader_log_end = replica.raft.term, replica.raft.last_index
        elif request.log_incomplete:
            self._refill_of(replica).helps_until_tick = self._timers.now + HELP_TICKS
        return response

    def on_entries_request(self, request: LogEntriesRequest) -> list[tuple[Term, EntryKind, bytes]]:
        """Serves `LOG_ENTRIES`: returns a page of the requested entries, or none if they are gone."""
        entries = self._read(self._log_pieces(request.shard, request.to), TermSpan(*request.span))
        return [(entry.term, entry.kind, entry.data) for entry in entries]

    def _log_pieces(self, shard: ShardId, replica_id: ReplicaId) -> list[ReplicaLog]:
        """Returns a replica's log and its remnants, or an empty list if this node has no such replica."""
        if replica_id not in self._wal.replicas() or self._wal.shard(replica_id) != shard:
            return []
        return [self._wal.log(replica_id), *self._wal.remnants(replica_id)]

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _read(self, pieces: list[ReplicaLog], span: TermSpan) -> list[LogEntry]:
        """Reads a page of entries from the start of `span`, or none if no log or remnant in `pieces` holds them."""
        return read_span(pieces, span, self._env.settings.raft.committed_bytes_max_per_ready)

    def _refill_of(self, replica: Replica) -> _Refill:
        refill = self._refills.get(replica.replica_id)
        if refill is None or refill.replica is not replica:
            refill = self._refills[replica.replica_id] = _Refill(replica)
        return refill

    def _save_floor(self, replica: Replica) -> None:
        """Writes the replica's vote floor to the write-ahead log, so that it survives a restart."""
        if self._registry.is_running(replica):
            self._wal.set_floor(replica.replica_id, replica.raft.vote_floor)


def _stateless_ahead(refill: _Refill) -> dict[ReplicaId, LogEnd]:
    """Returns the log ends of the peers that have no state machine but a newer log than `refill.replica`."""
    own = refill.replica.raft.log.last_term, refill.replica.raft.last_index
    return {peer: end for peer, end in refill.stateless_ends.items() if end > own}


def _fields_of(span: TermSpan) -> SpanFields:
    """Returns `span` as the tuple that RPCs carry."""
    return span.term, span.first, span.last, span.previous_term
