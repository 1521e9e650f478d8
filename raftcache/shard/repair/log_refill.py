"""Replicas whose logs lost entries to damage get them back: from their leader, or, without one, from each other.

    KIND_HOLDINGS   "my log ends here: what do you hold?"     spans of log and remnants; a leader adds where its log ends
    KIND_ENTRIES    "give me this span"                        a page of entries

`raft.mending` has the rule, and why it is safe.

Rules of this file:
- a replica asks while it has a floor. So does one that such a replica has asked, while it hears no leader: its checkpoint may
  be the only way past a gap. A sound group sends nothing;
- an answer counts only for the replica object that asked: a leader's end bounds what was acknowledged *before* the question;
- one question per peer and one page of entries are in flight; the next page waits until the last is durable;
- nodes answer from their log, also for a replica that does not run.
"""

import json
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from raftcache.errors import RaftCacheError, Unavailable
from raftcache.ids import Index, ReplicaId, ShardId, Term
from raftcache.raft.configuration import members_of
from raftcache.raft.log_repair import OPEN_END, Fetch, Span, next_fetch, spans_of
from raftcache.raft.messages import Append, Entry
from raftcache.shard.env import OnReply, Surroundings
from raftcache.shard.raft_groups.lifecycle import Lifecycle
from raftcache.shard.raft_groups.log_writer import NodeLog
from raftcache.shard.raft_groups.ready_queue import Agenda
from raftcache.shard.raft_groups.registry import Places
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.answers import unwrap
from raftcache.shard.rpc.kinds import KIND_ENTRIES, KIND_HOLDINGS
from raftcache.shard.settings import MS
from raftcache.storage.wal.replica_log import ReplicaLog, read_span, spans_in
from raftcache.transport.codec import decode_message, encode_message

ASK_EVERY_TICKS = 3
ASK_TIMEOUT_NS = 2_000 * MS
HELP_TICKS = 10 * ASK_EVERY_TICKS
"""For so long after a question a sound replica takes part."""
SPANS_MAX = 10_000
"""Per answer, some 300 kB. A log has one for each term since its last compaction."""


@dataclass(slots=True)
class _Inquiry:
    """What one replica has asked and heard."""

    replica: Replica
    offers: dict[ReplicaId, list[Span]] = field(default_factory=dict)
    """Of the peers that answered their last question."""
    asking: set[ReplicaId] = field(default_factory=set)
    fetching: bool = False
    helps_until_tick: int = 0
    in_limbo: bool = False
    """As last reported."""


class Limbo:
    """See the module. One per node; everything runs on the loop."""

    def __init__(
        self, surroundings: Surroundings, places: Places, agenda: Agenda, log: NodeLog, lifecycle: Lifecycle
    ) -> None:
        self._surroundings = surroundings
        self._places = places
        self._agenda = agenda
        self._log = log
        self._wal = log.wal
        self._lifecycle = lifecycle
        self._inquiries: dict[ReplicaId, _Inquiry] = {}
        self._ticks = 0

    def tick(self) -> None:
        """Asks, fetches, and lets the log follow a floor that has fallen or gone."""
        self._ticks += 1
        for replica in self._places.tended():
            replica_id = replica.replica_id
            if replica.raft.vote_floor != self._wal.floor(replica_id):
                self._log.between_syncs(f"floor {replica_id}", partial(self._save_floor, replica))
            if replica.raft.vote_floor is not None:
                self._inquiry(replica)
        for replica_id, inquiry in list(self._inquiries.items()):
            if not self._runs(inquiry.replica) or not self._go_on(inquiry):
                del self._inquiries[replica_id]

    def problem(self, replica: Replica) -> str:
        """For the status: what the replica lacks, and what that may cost. Empty unless it is in limbo."""
        raft, floor = replica.raft, replica.raft.vote_floor
        if floor is None or not raft.in_limbo or replica.stopped:
            return ""
        upto = "an unknown index" if floor[1] == OPEN_END else floor[1]
        lacks = f"its damaged log ends at entry {raft.last_index}, and reached {upto} in term {floor[0]}"
        inquiry = self._inquiry(replica)
        if not raft.may_mend() or self._next_fetch(inquiry) is not None:
            return f"{lacks}; it is being refilled"
        lacks += f"; no replica that answers can continue it, so writes after entry {raft.last_index} would be lost"
        if silent := [str(peer) for peer in self._peers(replica) if peer not in inquiry.offers]:
            return f"{lacks}. Bring replica {' and '.join(silent)} back, or see `raftcache recover --help`"
        return f"{lacks}. If the shard stays without a leader, see `raftcache recover --help`"

    # --- Asking -------------------------------------------------------------------------------------------------------

    def _go_on(self, inquiry: _Inquiry) -> bool:
        """One step. False: there is nothing more to do."""
        replica, raft, observer = inquiry.replica, inquiry.replica.raft, self._surroundings.observer
        if raft.in_limbo and not inquiry.in_limbo:
            observer.event("limbo_entered", shard=replica.shard, last_index=raft.last_index)
        elif inquiry.in_limbo and not raft.in_limbo:
            observer.event("limbo_left", shard=replica.shard, last_index=raft.last_index)
        inquiry.in_limbo = raft.in_limbo
        if raft.vote_floor is None and not (self._ticks < inquiry.helps_until_tick and raft.may_mend()):
            return False
        if self._ticks % ASK_EVERY_TICKS == 1:
            question = {"end": [raft.log.last_term, raft.last_index], "commit": raft.commit, "limbo": raft.in_limbo}
            for peer in self._peers(replica):
                if peer not in inquiry.asking:
                    inquiry.asking.add(peer)
                    self._ask(replica, peer, KIND_HOLDINGS, question, partial(self._on_holdings, inquiry, peer))
        if raft.may_mend() and not inquiry.fetching and raft.log.durable == raft.last_index:
            self._fetch(inquiry)
        return True

    def _on_holdings(self, inquiry: _Inquiry, peer: ReplicaId, answer: bytes | RaftCacheError) -> None:
        inquiry.asking.discard(peer)
        inquiry.offers.pop(peer, None)
        if isinstance(answer, RaftCacheError):
            return
        try:
            holdings = unwrap(answer)
        except RaftCacheError:
            return
        inquiry.offers[peer] = [_span(numbers) for numbers in holdings["spans"]]
        if "leads_to" in holdings:
            term, index = holdings["leads_to"]
            inquiry.replica.raft.lower_floor((Term(term), Index(index)))

    def _next_fetch(self, inquiry: _Inquiry) -> Fetch | None:
        raft = inquiry.replica.raft
        term = raft.log.term(raft.commit)
        assert term is not None, f"the committed entry {raft.commit} is not in the log"
        own = spans_of(raft.log.term, after=raft.commit, last=raft.last_index)
        offers = {raft.id: spans_in(self._wal.remnants(raft.id))} | inquiry.offers
        return next_fetch((term, raft.commit), own, offers, raft.vote_floor)

    def _fetch(self, inquiry: _Inquiry) -> None:
        replica, fetch = inquiry.replica, self._next_fetch(inquiry)
        if fetch is None:
            return
        if fetch.holder == replica.replica_id:
            self._mend(replica, fetch.span, self._read(self._wal.remnants(fetch.holder), fetch.span))
        else:
            inquiry.fetching = True
            question = {"span": _numbers(fetch.span)}
            self._ask(replica, fetch.holder, KIND_ENTRIES, question, partial(self._on_entries, inquiry, fetch))

    def _on_entries(self, inquiry: _Inquiry, fetch: Fetch, answer: bytes | RaftCacheError) -> None:
        inquiry.fetching = False
        if isinstance(answer, RaftCacheError) or not answer:
            inquiry.offers.pop(fetch.holder, None)
            return
        _, message, _ = decode_message(answer, 0)
        assert isinstance(message, Append), f"asked for entries, got {message}"
        self._mend(inquiry.replica, fetch.span, message.entries)

    def _mend(self, replica: Replica, span: Span, entries: list[Entry]) -> None:
        if entries and self._runs(replica):
            try:
                replica.raft.mend(span.previous_term, entries)
            except Exception as error:  # noqa: BLE001 - the supervisor of replicas
                self._lifecycle.on_error(replica, error)
            self._agenda.touch(replica)

    def _ask(self, replica: Replica, peer: ReplicaId, kind: int, question: dict[str, Any], on_reply: OnReply) -> None:
        node = self._places.node_of(peer)
        if node is None:
            on_reply(Unavailable(f"the node of replica {peer} is not known"))
            return
        payload = json.dumps({"shard": replica.shard, "to": peer, "from": replica.replica_id, **question}).encode()
        deadline_ns = self._surroundings.clock.monotonic_ns() + ASK_TIMEOUT_NS
        self._surroundings.network.request(node, kind, payload, on_reply, deadline_ns)

    def _peers(self, replica: Replica) -> list[ReplicaId]:
        """The damage may have taken a configuration, so the directory and the leader count as well."""
        peers = {*members_of(replica.raft.configuration), replica.raft.leader or replica.replica_id}
        listed = self._places.directory.shards.get(replica.shard)
        if listed is not None:
            peers.update(placed.replica for placed in listed.replicas)
        return sorted(peers - {replica.replica_id})

    # --- Answering ----------------------------------------------------------------------------------------------------

    def on_holdings_asked(self, payload: bytes) -> dict[str, Any]:
        """The answer to `KIND_HOLDINGS`."""
        question = json.loads(payload)
        spans = [span for span in spans_in(self._pieces(question)) if span.last > question["commit"]]
        holdings: dict[str, Any] = {"spans": [_numbers(span) for span in spans[:SPANS_MAX]]}
        replica = self._places.replicas.get(question["to"])
        if replica is None or replica.shard != question["shard"]:
            return holdings
        if replica.leads:
            term, index = question["end"]
            replica.raft.report_log_end(question["from"], (Term(term), Index(index)))
            holdings["leads_to"] = [replica.raft.term, replica.raft.last_index]
        elif question["limbo"]:
            self._inquiry(replica).helps_until_tick = self._ticks + HELP_TICKS
        return holdings

    def on_entries_asked(self, payload: bytes) -> bytes:
        """The answer to `KIND_ENTRIES`, encoded like an `Append`; nothing if the entries are gone."""
        question = json.loads(payload)
        span = _span(question["span"])
        parts: list[bytes] = []
        if entries := self._read(self._pieces(question), span):
            previous = Index(span.first - 1)
            page = Append(question["from"], question["to"], span.term, previous, span.previous_term, Index(0), entries)
            encode_message(ShardId(question["shard"]), page, parts)
        return b"".join(parts)

    def _pieces(self, question: dict[str, Any]) -> list[ReplicaLog]:
        replica_id = ReplicaId(question["to"])
        if replica_id not in self._wal.replicas() or self._wal.shard(replica_id) != question["shard"]:
            return []
        return [self._wal.log(replica_id), *self._wal.remnants(replica_id)]

    # --- Inside -------------------------------------------------------------------------------------------------------

    def _read(self, pieces: list[ReplicaLog], span: Span) -> list[Entry]:
        return read_span(pieces, span, self._surroundings.settings.committed_bytes_per_ready)

    def _inquiry(self, replica: Replica) -> _Inquiry:
        inquiry = self._inquiries.get(replica.replica_id)
        if inquiry is None or inquiry.replica is not replica:
            inquiry = self._inquiries[replica.replica_id] = _Inquiry(replica)
        return inquiry

    def _save_floor(self, replica: Replica) -> None:
        if self._runs(replica):
            self._wal.set_floor(replica.replica_id, replica.raft.vote_floor)

    def _runs(self, replica: Replica) -> bool:
        return not replica.stopped and self._places.replicas.get(replica.replica_id) is replica


def _numbers(span: Span) -> list[int]:
    return [span.term, span.first, span.last, span.previous_term]


def _span(numbers: list[int]) -> Span:
    term, first, last, previous_term = numbers
    return Span(Term(term), Index(first), Index(last), Term(previous_term))
