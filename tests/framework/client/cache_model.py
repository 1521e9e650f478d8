"""A model of the client cache's protocol (raftcache/shard/client_cache/), and a search through all its schedules.

It has one key, one client, and the leaders of successive terms, which may all be alive. Other clients and other keys
appear only by their effects: at any time the leader may record the key's slot, or recall another key.

Two invariants are checked in every state:
- a copy that the client may serve has exactly the writes in the newest leader's log, committed or not;
- whatever a write waits for runs out at most one duration after the write has arrived.

Raft is reduced to what the cache relies on:
- a majority confirms a leader, at any later time, only if it was the newest one when the request arrived;
- a new leader has all that its predecessor has applied, and any prefix of the rest;
- a replaced leader may still apply what its successor has kept, and respond to the client. It commits nothing else.

Time passes in ticks of real time, and every deadline is stored as the ticks that are left. The client's 0.8 D and the
leader's D are the same number of ticks, which is the worst case of the allowed clock drift.

Caveats: the model shares no code with the product. It has no TTLs, and D never changes. Each term has a node of its own.
Cooldowns and limits are left out, because they only refuse copies.
"""

from collections import deque
from collections.abc import Iterator
from enum import Enum
from typing import Any, Literal, NamedTuple

STALE = "the client may serve a stale copy"
STARVED = "a write may wait for longer than one duration"

CacheEntry = Literal["put", "close", "record slot", "clear slot"]
"""An entry of the log. After `close`, the children of a split may write the key, and know nothing of its copies."""


class CacheMistake(Enum):
    """A deliberate mistake in the protocol of the client cache, which the search must find."""

    NO_DRIFT_MARGIN = "The client counts the whole duration on a slow clock."
    COUNTS_FROM_GRANT = "The client counts from the arrival of a grant."
    COUNTS_FROM_LAST_REQUEST = "The client counts from its latest request, although an earlier one was granted."
    SERVES_BEFORE_GRANT = "The client serves a copy before the first grant."
    COPY_OUTLIVES_DELEGATION = "The client serves an old copy under its next delegation."
    NUMBER_IGNORED = "The client applies a response for an ended delegation to its next one."
    DROPS_WHILE_FETCHING = "The client reports a key as dropped while its fetch has no response."
    SERVES_AFTER_DROP = "The client keeps a copy that it has reported as dropped."
    SERVES_AFTER_RELEASE = "The client keeps a delegation that it has released."
    SERVES_AFTER_RECONNECT = "The client keeps the delegation of the stream that it names as `previous_token`."
    REORDERED = "A recall overtakes its copy."
    UNCONFIRMED_GRANT = "A leader grants time without asking a majority."
    GRANT_NOT_COUNTED = "The leader counts only from the beginning of a delegation."
    LAPSED_NUMBER_ACCEPTED = "The leader silently forgets a delegation that has run out, and accepts its number again."
    NO_BARRIER = "A copy leaves before the log at the arrival of its fetch is applied."
    FETCH_NOT_NOTED = "A write overlooks a fetch that has no response yet."
    RECALL_NOT_AWAITED = "A write does not wait for the acknowledgement, as with Redis' CLIENT TRACKING."
    ANY_ACKNOWLEDGEMENT = "The acknowledgement of an earlier recall counts for a later one."
    REFUSAL_FORGETS_RECALL = "The leader forgets a recall when it refuses the write with RECALL_PENDING."
    END_FREES_COPIES = "The leader forgets a delegation as soon as it sends `ended`."
    DISCONNECT_FREES_COPIES = "The leader forgets a delegation when its stream breaks."
    SLOT_NOT_RECORDED = "A copy leaves although its slot is not in the log."
    RECORD_NOT_AWAITED = "A copy leaves when the record of its slot is only proposed."
    CLEARED_WITH_COPIES = "The leader removes a slot that has copies."
    CLEARED_IN_GRACE_PERIOD = "A new leader removes an inherited slot during its grace period."
    NO_GRACE_PERIOD = "A new leader writes at once."
    CLOSED_WITH_COPIES = "A split closes the shard without waiting for its delegations."
    COPY_OF_CLOSED_SHARD = "A closed shard sends a copy."
    COPIES_WHILE_WRITE_WAITS = "A fetch is accepted while a write of its key waits."
    GRANT_WHILE_RECALLING = "A client gets time although it owes an acknowledgement."
    GRANT_WHILE_ENDING = "A client gets time for a delegation that the leader has ended."


class CacheViolation(AssertionError):
    """An invariant of the client cache does not hold. The message has a shortest schedule that leads there."""


class EventLimits(NamedTuple):
    """How often each event may happen in a schedule. Ticks and the reactions to events have no limit."""

    delegations: int = 1
    extensions: int = 1
    fetches: int = 1
    puts: int = 1
    records: int = 1
    """How often the key's slot is added to the cached slots."""
    clears: int = 0
    """How often it is removed from them."""
    elections: int = 0
    drops: int = 0
    releases: int = 0
    reconnects: int = 0
    disconnects: int = 0
    ends: int = 0
    """How often a leader ends a delegation early, as for a leader transfer."""
    other_recalls: int = 0
    refusals: int = 0
    """How often a waiting write is refused, or times out."""
    splits: int = 0


class _Message(NamedTuple):
    """A request or a response of `cache.proto`, reduced to one field."""

    kind: str
    delegation: int
    value: int = 0
    """The version of a copy, the number of a recall, or the index of the previous stream."""
    ticks: int = 0
    """For a request for time and its grant, the time that is left of what the client counts from that request."""


class _ClientSide(NamedTuple):
    """A delegation as the client knows it."""

    number: int
    ticks: int = 0
    is_fetching: bool = False


class _TimeRequest(NamedTuple):
    """A request for time that a majority will confirm, with what is left of that time for each side."""

    client_ticks: int
    leader_ticks: int
    recalls_sent: int


class _LeaderSide(NamedTuple):
    """A delegation as the leader knows it."""

    number: int
    ticks: int
    is_ending: bool = False
    requests: tuple[_TimeRequest, ...] = ()
    barrier: int | None = None
    """The length of the log at the arrival of a fetch that has no response yet."""
    has_copy: bool = False
    recalls_sent: int = 0
    acknowledged: int = 0
    key_recall: int = 0
    """The number of the last recall that named the key."""

    @property
    def holds_key(self) -> bool:
        """Whether the client may have the key in its cache, or has asked for it."""
        return self.has_copy or self.barrier is not None or self.key_recall > self.acknowledged


class _StreamState(NamedTuple):
    """One stream from the client to the leader of `term`, with the delegation and the cached version at its ends."""

    term: int
    requests: tuple[_Message, ...] = ()
    responses: tuple[_Message, ...] = ()
    held: _ClientSide | None = None
    copy: int | None = None
    granted: _LeaderSide | None = None
    numbers_used: int = 0
    """How many delegations the client has begun."""
    last_number: int = 0
    """The highest number of a delegation that the node has seen."""
    is_abandoned: bool = False
    """Whether the client has left the stream. Its last requests may still arrive."""
    is_broken: bool = False
    """Whether the node has seen the stream end. Its last responses may still arrive."""

    def request(self, message: _Message) -> "_StreamState":
        """Returns the stream after the client has sent `message`."""
        return self if self.is_broken else self._replace(requests=(*self.requests, message))

    def respond(self, message: _Message) -> "_StreamState":
        """Returns the stream after the leader has sent `message`."""
        return self if self.is_broken or self.is_abandoned else self._replace(responses=(*self.responses, message))

    def at_client(self, **changes: Any) -> "_StreamState":
        """Returns the stream with these changes to the client's side of the delegation."""
        return self._replace(held=self.held._replace(**changes))

    def at_leader(self, **changes: Any) -> "_StreamState":
        """Returns the stream with these changes to the leader's side of the delegation."""
        return self._replace(granted=self.granted._replace(**changes))


class _LeaderState(NamedTuple):
    """The leader of one term."""

    log: tuple[CacheEntry, ...]
    applied: int
    inherited: int
    """The number of entries that it had at its election."""
    grace_ticks: int = 0
    waiting: CacheEntry | None = None
    """The write that waits outside the log."""
    waiting_ticks: int = 0
    """For how much longer that write may have to wait."""


class _CacheState(NamedTuple):
    """One state of the whole model."""

    left: EventLimits
    leaders: tuple[_LeaderState, ...]
    streams: tuple[_StreamState, ...]

    def spend(self, event: str) -> "_CacheState":
        """Returns the state in which `event`, a field of `EventLimits`, may happen once less."""
        return self._replace(left=self.left._replace(**{event: getattr(self.left, event) - 1}))

    def with_stream(self, at: int, stream: _StreamState) -> "_CacheState":
        """Returns the state with `stream` at the index `at`."""
        return _CacheState(self.left, self.leaders, (*self.streams[:at], stream, *self.streams[at + 1 :]))

    def with_leader(self, term: int, **changes: Any) -> "_CacheState":
        """Returns the state with these changes to the leader of `term`."""
        leaders = list(self.leaders)
        leaders[term] = leaders[term]._replace(**changes)
        return _CacheState(self.left, tuple(leaders), self.streams)

    def delegated(self) -> dict[int, _StreamState]:
        """Returns, by their indexes, the streams for which the newest leader has a delegation."""
        return {at: each for at, each in enumerate(self.streams) if each.granted and each.term == len(self.leaders) - 1}


Steps = Iterator[tuple[str, _CacheState]]
"""The steps that may come next, each with its description and the state after it."""


class CacheModel:
    """The protocol of the client cache, with at most one mistake, and delegations that last `duration_ticks`."""

    def __init__(self, mistake: CacheMistake | None = None, duration_ticks: int = 1) -> None:
        self._mistake = mistake
        self._leader_ticks = duration_ticks
        self._client_ticks = duration_ticks + (mistake is CacheMistake.NO_DRIFT_MARGIN)

    def search(self, limits: EventLimits) -> tuple[int, int]:
        """Visits every state that can be reached within `limits`, breadth first. Returns their number, and the number
        of those in which the client may serve a copy. Raises: `CacheViolation`.
        """
        first = _CacheState(limits, (_LeaderState((), 0, 0),), (_StreamState(0),))
        parents: dict[_CacheState, _CacheState | None] = {first: None}
        queue, serving = deque([first]), 0
        while queue:
            state = queue.popleft()
            serving += bool(_served_versions(state))
            for _, after in self._steps(state):
                if after not in parents:
                    parents[after] = state
                    queue.append(after)
                    if violation := self._violation(after):
                        raise CacheViolation(f"{violation}: {'; '.join(self._schedule(after, parents))}")
        return len(parents), serving

    def _schedule(self, state: _CacheState, parents: dict[_CacheState, _CacheState | None]) -> list[str]:
        """Returns the descriptions of the steps that have led to `state`."""
        if (parent := parents[state]) is None:
            return []
        return [*self._schedule(parent, parents), next(name for name, after in self._steps(parent) if after == state)]

    def _violation(self, state: _CacheState) -> str:
        """Returns the invariant that `state` violates, or "" if both hold."""
        leader = state.leaders[-1]
        if any(version != leader.log.count("put") or "close" in leader.log for version in _served_versions(state)):
            return STALE
        if leader.waiting and any(each.ticks > leader.waiting_ticks for each in self._awaited(state)):
            return STARVED
        return ""

    def _steps(self, state: _CacheState) -> Steps:
        """Yields everything that may happen next."""
        yield "a tick passes", _tick(state)
        yield from self._raft_steps(state)
        yield from self._write_steps(state)
        yield from self._slot_steps(state)
        for at, stream in enumerate(state.streams):
            yield from self._network_steps(state, at, stream)
            if not stream.is_abandoned:
                yield from self._client_steps(state, at, stream)
            if stream.granted:
                yield from self._delegation_steps(state, at, stream)

    # --- Raft and the network -----------------------------------------------------------------------------------------

    def _raft_steps(self, state: _CacheState) -> Steps:
        """Yields the steps in which a leader applies an entry, or a new one is elected and applies all that it has."""
        newest, next_term = state.leaders[-1], len(state.leaders)
        for term, leader in enumerate(state.leaders):
            if leader.applied < (state.leaders[term + 1].inherited if term + 1 < next_term else len(leader.log)):
                yield f"leader {term} applies an entry", state.with_leader(term, applied=leader.applied + 1)
        for kept in range(newest.applied, len(newest.log) + 1) if state.left.elections else ():
            waits = _has_slot(newest.log[:kept]) and self._mistake is not CacheMistake.NO_GRACE_PERIOD
            elected = _LeaderState(newest.log[:kept], kept, kept, self._leader_ticks if waits else 0)
            left, leaders, streams = state.spend("elections").with_leader(-1, waiting=None, waiting_ticks=0)
            after = _CacheState(left, (*leaders, elected), (*streams, _StreamState(next_term)))
            yield f"leader {next_term} is elected with {kept} entries", after

    def _network_steps(self, state: _CacheState, at: int, stream: _StreamState) -> Steps:
        """Yields the steps in which `stream`, which has the index `at`, delivers a message or breaks."""
        if stream.requests:
            request, rest = stream.requests[0], stream._replace(requests=stream.requests[1:])
            if request.kind == "hello":
                previous = state.streams[request.value]._replace(granted=None)
                after = state.with_stream(at, rest).with_stream(request.value, previous)
            else:
                after = state.with_stream(at, self._on_request(state, rest, request))
            yield f"leader {stream.term} gets `{request.kind}`", after
        for place, response in enumerate(stream.responses[: 2 if self._mistake is CacheMistake.REORDERED else 1]):
            rest = stream._replace(responses=stream.responses[:place] + stream.responses[place + 1 :])
            yield f"the client gets `{response.kind}`", state.with_stream(at, self._on_response(rest, response))
        if state.left.disconnects and not stream.is_broken:
            granted = None if self._mistake is CacheMistake.DISCONNECT_FREES_COPIES else stream.granted
            broken = stream._replace(is_broken=True, requests=(), granted=granted)
            yield f"leader {stream.term} loses a stream", state.spend("disconnects").with_stream(at, broken)

    # --- The client ---------------------------------------------------------------------------------------------------

    def _client_steps(self, state: _CacheState, at: int, stream: _StreamState) -> Steps:
        """Yields what the client may do of its own accord on `stream`, which has the index `at`."""
        left, held, mistake = state.left, stream.held, self._mistake
        if held is None:
            if left.delegations:
                number = stream.numbers_used + 1
                held = _ClientSide(number, self._client_ticks if mistake is CacheMistake.SERVES_BEFORE_GRANT else 0)
                begun = stream._replace(held=held, numbers_used=number)
                yield from self._request_steps(state.spend("delegations"), at, begun)
            return
        yield from self._request_steps(state, at, stream)
        if left.drops and (stream.copy is not None or mistake is CacheMistake.DROPS_WHILE_FETCHING):
            after = stream if mistake is CacheMistake.SERVES_AFTER_DROP else stream._replace(copy=None)
            after = after.request(_Message("dropped", held.number))
            yield "the client drops its copy", state.spend("drops").with_stream(at, after)
        if left.releases:
            yield "the client releases", state.spend("releases").with_stream(at, self._release(stream))
        if left.reconnects:
            old = stream if mistake is CacheMistake.SERVES_AFTER_RECONNECT else stream._replace(held=None, copy=None)
            new = _StreamState(stream.term).request(_Message("hello", 0, at))
            without = state.spend("reconnects").with_stream(at, old._replace(is_abandoned=True, responses=()))
            yield "the client reconnects", without.with_stream(len(state.streams), new)

    def _request_steps(self, state: _CacheState, at: int, stream: _StreamState) -> Steps:
        """Yields the steps in which the client asks for time or for a copy. It need not wait for a grant to fetch."""
        held, ticks = stream.held, self._client_ticks
        if state.left.extensions:
            after = stream.request(_Message("extend", held.number, ticks=ticks))
            if self._mistake is CacheMistake.COUNTS_FROM_LAST_REQUEST:
                after = after._replace(responses=tuple(each._replace(ticks=ticks) for each in after.responses))
            yield f"the client asks leader {stream.term} for time", state.spend("extensions").with_stream(at, after)
        if state.left.fetches and stream.copy is None and not held.is_fetching:
            after = stream.at_client(is_fetching=True).request(_Message("fetch", held.number))
            yield f"the client fetches from leader {stream.term}", state.spend("fetches").with_stream(at, after)

    def _on_response(self, stream: _StreamState, response: _Message) -> _StreamState:
        """Returns `stream` after the client has handled `response`, as `CacheProtocol.on_response` does."""
        held, mistake = stream.held, self._mistake
        if held is None or (held.number != response.delegation and mistake is not CacheMistake.NUMBER_IGNORED):
            return stream
        match response.kind:
            case "grant":
                ticks = self._client_ticks if mistake is CacheMistake.COUNTS_FROM_GRANT else response.ticks
                return stream.at_client(ticks=max(held.ticks, ticks))
            case "copy":
                return stream.at_client(is_fetching=False)._replace(copy=response.value)
            case "refused":
                return stream.at_client(is_fetching=False)
            case "ended":
                return self._release(stream)
            case "recall":
                stream = stream._replace(copy=None)
        return stream.request(_Message("acknowledged", held.number, response.value))

    def _release(self, stream: _StreamState) -> _StreamState:
        """Returns `stream` after the client has ended its delegation, and has sent the request that says so."""
        stream = stream.request(_Message("release", stream.held.number))
        if self._mistake is CacheMistake.SERVES_AFTER_RELEASE:
            return stream
        keeps_copy = self._mistake is CacheMistake.COPY_OUTLIVES_DELEGATION
        return stream._replace(held=None, copy=stream.copy if keeps_copy else None)

    # --- A leader's delegations ---------------------------------------------------------------------------------------

    def _on_request(self, state: _CacheState, stream: _StreamState, request: _Message) -> _StreamState:
        """Returns `stream` after its leader has handled `request`, as `ClientCacheHub.begin` and `update` do."""
        leader, number, mistake = state.leaders[stream.term], request.delegation, self._mistake
        if number > stream.last_number:
            stream = stream._replace(last_number=number)
            if stream.granted or leader.waiting == "close":
                return stream.respond(_Message("ended", number))
            stream = stream._replace(granted=_LeaderSide(number, self._leader_ticks))
        granted = stream.granted
        if granted is None or granted.number != number:
            return stream
        match request.kind:
            case "extend" if stream.term == len(state.leaders) - 1 or mistake is CacheMistake.UNCONFIRMED_GRANT:
                arrived = _TimeRequest(request.ticks, self._leader_ticks, granted.recalls_sent)
                stream = stream.at_leader(requests=(*granted.requests, arrived))
            case "fetch" if not granted.is_ending:
                if granted.holds_key or (leader.waiting and mistake is not CacheMistake.COPIES_WHILE_WRITE_WAITS):
                    return stream.respond(_Message("refused", number))
                stream = stream.at_leader(barrier=0 if mistake is CacheMistake.NO_BARRIER else len(leader.log))
            case "acknowledged":
                is_for_all = mistake is CacheMistake.ANY_ACKNOWLEDGEMENT
                stream = stream.at_leader(acknowledged=granted.recalls_sent if is_for_all else request.value)
            case "dropped":
                stream = stream.at_leader(has_copy=False, barrier=None)
            case "release":
                stream = stream._replace(granted=None)
        return stream

    def _delegation_steps(self, state: _CacheState, at: int, stream: _StreamState) -> Steps:
        """Yields what a leader may do with the delegation of `stream`, which has the index `at`."""
        granted, leader, mistake = stream.granted, state.leaders[stream.term], self._mistake
        who = f"leader {stream.term}"
        if not granted.ticks:
            is_silent = mistake is CacheMistake.LAPSED_NUMBER_ACCEPTED
            after = stream._replace(last_number=granted.number - 1) if is_silent else self._end(stream)
            yield f"a delegation runs out at {who}", state.with_stream(at, after._replace(granted=None))
        if granted.is_ending and mistake is not CacheMistake.GRANT_WHILE_ENDING:
            return
        # A request may be passed over, because a later one has replaced it or its confirmation has failed.
        for place, request in enumerate(granted.requests):
            if granted.acknowledged >= request.recalls_sent or mistake is CacheMistake.GRANT_WHILE_RECALLING:
                ticks = granted.ticks if mistake is CacheMistake.GRANT_NOT_COUNTED else request.leader_ticks
                after = stream.at_leader(ticks=ticks, requests=granted.requests[place + 1 :])
                after = after.respond(_Message("grant", granted.number, ticks=request.client_ticks))
                yield f"{who} grants time", state.with_stream(at, after)
        if granted.barrier is not None and granted.barrier <= leader.applied and self._may_send_copies(leader):
            copy = _Message("copy", granted.number, leader.log[: leader.applied].count("put"))
            after = stream.at_leader(barrier=None, has_copy=True).respond(copy)
            yield f"{who} sends a copy", state.with_stream(at, after)
        if state.left.ends:
            yield f"{who} ends a delegation", state.spend("ends").with_stream(at, self._end(stream))
        if state.left.other_recalls:
            number = granted.recalls_sent + 1
            after = stream.at_leader(recalls_sent=number).respond(_Message("other recall", granted.number, number))
            yield f"{who} recalls another key", state.spend("other_recalls").with_stream(at, after)

    def _may_send_copies(self, leader: _LeaderState) -> bool:
        """Returns whether the shard is open, and `leader` has itself recorded the key's slot and not removed it."""
        mistake, applied = self._mistake, leader.log[: leader.applied]
        if "close" in applied and mistake is not CacheMistake.COPY_OF_CLOSED_SHARD:
            return False
        is_recorded = _has_slot(
            (leader.log if mistake is CacheMistake.RECORD_NOT_AWAITED else applied)[leader.inherited :]
        )
        is_kept = "clear slot" not in leader.log[leader.applied :]
        return (is_recorded and is_kept) or mistake is CacheMistake.SLOT_NOT_RECORDED

    def _end(self, stream: _StreamState) -> _StreamState:
        """Returns `stream` after its leader has asked the client to drop all copies, as `CachedKeyTable.end` does."""
        if stream.granted.is_ending:
            return stream
        stream = stream.at_leader(is_ending=True).respond(_Message("ended", stream.granted.number))
        is_kept = stream.granted.holds_key and self._mistake is not CacheMistake.END_FREES_COPIES
        return stream if is_kept else stream._replace(granted=None)

    # --- The newest leader's log --------------------------------------------------------------------------------------

    def _write_steps(self, state: _CacheState) -> Steps:
        """Yields the steps in which a write arrives, enters the log or is refused, as in `RecallGate`."""
        leader = state.leaders[-1]
        if leader.waiting is None:
            for event, entry, notify in (("puts", "put", self._recall), ("splits", "close", self._end)):
                if getattr(state.left, event):
                    after = state.spend(event).with_leader(-1, waiting=entry, waiting_ticks=self._leader_ticks)
                    for at, stream in state.delegated().items():
                        after = after.with_stream(at, notify(stream))
                    yield f"`{entry}` arrives", after
            return
        after = state.with_leader(-1, waiting=None, waiting_ticks=0)
        if not (leader.grace_ticks or self._awaited(state)):
            yield f"`{leader.waiting}` enters the log", after.with_leader(-1, log=(*leader.log, leader.waiting))
        elif state.left.refusals:
            if self._mistake is CacheMistake.REFUSAL_FORGETS_RECALL:
                for at, stream in state.delegated().items():
                    after = after.with_stream(at, stream.at_leader(key_recall=0))
            yield f"`{leader.waiting}` is refused", after.spend("refusals")

    def _recall(self, stream: _StreamState) -> _StreamState:
        """Returns `stream` after its leader has recalled the key or refused its fetch, as
        `CachedKeyTable.recall` does.
        """
        granted, number = stream.granted, stream.granted.recalls_sent + 1
        if granted.has_copy:
            stream = stream.at_leader(has_copy=False, recalls_sent=number, key_recall=number)
            return stream.respond(_Message("recall", granted.number, number))
        if granted.barrier is not None and self._mistake is not CacheMistake.FETCH_NOT_NOTED:
            return stream.at_leader(barrier=None).respond(_Message("refused", granted.number))
        return stream

    def _awaited(self, state: _CacheState) -> list[_LeaderSide]:
        """Returns the delegations that keep the newest leader's waiting write out of the log."""
        delegations, mistake = [each.granted for each in state.delegated().values()], self._mistake
        if state.leaders[-1].waiting == "close":
            return [] if mistake is CacheMistake.CLOSED_WITH_COPIES else delegations
        if mistake is CacheMistake.FETCH_NOT_NOTED:
            return [each for each in delegations if each.key_recall > each.acknowledged]
        return [each for each in delegations if each.holds_key and mistake is not CacheMistake.RECALL_NOT_AWAITED]

    def _slot_steps(self, state: _CacheState) -> Steps:
        """Yields the steps in which the newest leader adds the key's slot to the cached slots, or removes it."""
        leader, mistake = state.leaders[-1], self._mistake
        if state.left.records and not _has_slot(leader.log[leader.inherited :]):
            yield (
                "`record slot` enters the log",
                state.spend("records").with_leader(-1, log=(*leader.log, "record slot")),
            )
        if not (state.left.clears and _has_slot(leader.log)):
            return
        has_copies = any(each.granted.holds_key for each in state.delegated().values())
        if has_copies and mistake is not CacheMistake.CLEARED_WITH_COPIES:
            return
        if not leader.grace_ticks or mistake is CacheMistake.CLEARED_IN_GRACE_PERIOD:
            yield "`clear slot` enters the log", state.spend("clears").with_leader(-1, log=(*leader.log, "clear slot"))


def _served_versions(state: _CacheState) -> list[int]:
    """Returns the versions of the key with which the client may answer a read now."""
    return [each.copy for each in state.streams if each.copy is not None and each.held and each.held.ticks]


def _has_slot(log: tuple[CacheEntry, ...]) -> bool:
    """Returns whether the last record of cached slots in `log` has the key's slot."""
    return [entry for entry in log if entry in ("record slot", "clear slot")][-1:] == ["record slot"]


def _tick(state: _CacheState) -> _CacheState:
    """Returns `state` one tick later."""

    def older(record: Any, *fields: str) -> Any:
        changes = {name: getattr(record, name) - 1 for name in fields if record and getattr(record, name)}
        return record._replace(**changes) if changes else record

    def older_stream(stream: _StreamState) -> _StreamState:
        if stream.granted and stream.granted.requests:
            requests = tuple(older(each, "client_ticks", "leader_ticks") for each in stream.granted.requests)
            stream = stream.at_leader(requests=requests)
        return stream._replace(
            requests=tuple(older(each, "ticks") for each in stream.requests),
            responses=tuple(older(each, "ticks") for each in stream.responses),
            held=older(stream.held, "ticks"),
            granted=older(stream.granted, "ticks"),
        )

    leaders = tuple(older(each, "grace_ticks", "waiting_ticks") for each in state.leaders)
    return _CacheState(state.left, leaders, tuple(map(older_stream, state.streams)))
