"""The write path of a shard's leader: how writes become log entries, and how their results become replies.

    enqueue ──► queue ──gates, propose──► one entry of many commands ──on_applied──► one reply each

The problem
-----------
A log entry costs messages to all followers and a sync on a majority, almost regardless of its size. So a busy leader must
put many writes into each entry, whereas a lone write should not wait for others. Some writes must also stay out of the
log for a while, for example until eviction has caught up. Finally, the leader may be deposed at any moment, and must
then never tell a client that a write had no effect if it can still be applied.

The design
----------
Writes wait in one queue, and `propose` turns as many as fit into one entry. It does so whenever fewer entries than the
limit are in flight (`InFlightLimit`). While the limit is reached, the queue fills the next entry, so batches grow with
the load. Consecutive plain puts that are alike are merged into one `PutRun`, which replicas apply in bulk.

Whatever else keeps a write out of the log is a gate (`write_gates`), or postpones it (`postponed_writes`). Evictions, the
commands of a split and urgent removals are queued ahead of ordinary writes, because these may be waiting for them.

A write gets its reply when its entry is applied, because its result depends on the state at that index. Only a
keep-alive may get it earlier (`cache.early_renewals`).

Proposals are kept by index *and* term. A write that was proposed in an older term waits until some entry is committed at
its index. Only if that is a different entry has the write certainly had no effect. If it cannot wait for that, it fails
with an unknown outcome.

Rejected alternatives
---------------------
- A timer could hold each batch back until it has filled. That would delay every write on an idle shard, and a busy shard
  needs no timer, because its queue fills during the round trip.
- The limit could be fixed at two entries. With a long round trip, a write then often finds both in flight, and waits for
  up to one more round trip. So the limit follows the shortest recent round trip.
- Each reason to wait could have its own test in this file, as it once had. With a list of gates, a new reason is one
  class, and a leader that holds nothing back pays for one test.
- A deposed leader could refuse its proposals as soon as it steps down. But the next leader may have their entries and
  commit them, so a client that trusted the refusal could apply its write twice.

An example
----------
A leader in term 3 may have two entries in flight. The puts A and B arrive one after the other, and become the entries 10
and 11. C, D and E arrive while both are in flight, and wait in the queue. Entry 10 is committed and applied, so A gets
its reply, and C, D and E become entry 12.

Then another replica wins term 4. It has entry 11 but not entry 12, and appends its own first entry at index 12. As a
follower, the old leader applies entry 11 of term 3, and B gets its ordinary result. It then applies an entry 12 of term
4, which proves that C, D and E had no effect. They are refused with `NotLeader`, and the router may retry them.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from raftcache.errors import (
    Contended,
    DeadlineExpired,
    InvalidRequest,
    NotLeader,
    Overloaded,
    RaftCacheError,
    Unavailable,
    error_from_reason,
)
from raftcache.model.ids import NO_USER, Index, ShardId, Term, UserId
from raftcache.raft.core import Raft
from raftcache.raft.messages import LogEntry
from raftcache.raft.ready import RaftRole
from raftcache.shard.env import Env
from raftcache.shard.replica.batch_results import match_results
from raftcache.shard.replica.in_flight_limit import InFlightLimit
from raftcache.shard.replica.pending_requests import PendingRequests
from raftcache.shard.replica.postponed_writes import PostponedWrites
from raftcache.shard.replica.shard_clock import ShardClock
from raftcache.shard.replica.tracing import EntryTraces
from raftcache.shard.replica.write_gates import KeyGate, WriteGates
from raftcache.shard.request import Request
from raftcache.statemachine.codec import PutRun, encode_batch, put_run_of
from raftcache.statemachine.idempotency.budget import IdempotencyBudget
from raftcache.statemachine.idempotency.records import IdempotencyToken, can_share_run
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.slots import SHARD_WIDE, is_pinned
from raftcache.statemachine.operations import (
    CollectGarbage,
    Command,
    Evict,
    Expire,
    Failure,
    KeepAlive,
    OpenSession,
    Operation,
    Purge,
    Put,
    PutMany,
    PutManyResult,
    Result,
    SessionStamp,
    SetWriteLimit,
    SplitOperation,
)
from raftcache.statemachine.tables.namespaces import ANY_EPOCH

REPLY_BYTES_PER_ENTRY: Final = 128 << 20
"""The most expected reply bytes of one log entry: those of 128 conditional writes. Large replies make it slow to apply."""
NOTHING_TIMED: Final = (Index(0), Term(0), 0)
"""The value of `PendingWrites._timed_entry` while no entry's commit latency is being measured."""


class PendingWrites:
    """The writes that wait at one replica: queued for the next log entry, or proposed and not yet applied."""

    def __init__(
        self,
        env: Env,
        pending: PendingRequests,
        raft: Raft,
        shard: ShardId,
        shard_clock: ShardClock,
        traces: EntryTraces | None,
    ) -> None:
        self.needs_reroute = False
        """Whether Raft has refused a proposal, so that the queued writes must go to the next leader."""
        self.failed = 0
        """The number of writes that Raft refused, or whose entry another leader replaced. It feeds a metric."""
        self.idempotency_budget = IdempotencyBudget()
        """The node's budget for idempotency keys. It is unlimited until `SpaceGuard` first sees this replica."""
        self.gates = WriteGates(raft, shard_clock, env.timers)
        self._settings = env.settings
        self._observer = env.observer
        self._pending = pending
        self._raft = raft
        self._shard = shard
        self._traces = traces
        self._queue: deque[Request] = deque()
        self._postponed = PostponedWrites(env.timers, env.clock, env.settings.raft.tick_ns)
        self._key_gate: KeyGate | None = None
        """The gate of the client cache, or None if no client can have a key of this shard in its cache."""
        self._proposed: dict[tuple[Index, Term], list[Request]] = {}
        """The requests of each proposed entry that is not applied yet, by the entry's index and term."""
        batches = env.settings.raft.batches_in_flight_max
        self._limit = InFlightLimit(batches_min=batches, batches_per_ms=batches)
        self._timed_entry: tuple[Index, Term, int] = NOTHING_TIMED
        """The index, term and proposal time of the one entry that is being timed. The others cost nothing."""
        self._shard_clock = shard_clock

    def __len__(self) -> int:
        """Returns the number of writes that are queued or proposed."""
        return len(self._queue) + len(self._postponed.writes) + sum(map(len, self._proposed.values()))

    # --- Gates --------------------------------------------------------------------------------------------------------

    def set_key_gate(self, gate: KeyGate | None) -> None:
        """Installs or removes the key gate. The writes that the previous one has set aside return to the queue."""
        self._reclaim_set_aside()
        self._key_gate = gate

    @property
    def has_set_aside(self) -> bool:
        """Whether any writes are set aside until clients have dropped the written keys from their caches."""
        return self._key_gate is not None and self._key_gate.has_waiting()

    def resume(self, writes: list[Request]) -> None:
        """Requeues `writes`, which were set aside. They go ahead of the ordinary writes, which arrived later."""
        writes = writes + self._postponed.take_all()
        if not writes:
            return
        urgent = [write for write in writes if self._is_urgent(write)]
        while self._queue and self._is_urgent(self._queue[0]):
            urgent.append(self._queue.popleft())
        self._queue.extendleft(reversed([write for write in writes if not self._is_urgent(write)]))
        for write in urgent:
            self.enqueue(write)

    def _is_urgent(self, request: Request) -> bool:
        """Returns whether this write goes ahead of ordinary ones, which may be blocked until it is applied."""
        return self._types_ahead_of(request) is not None

    def _reclaim_set_aside(self) -> None:
        """Moves the writes that are postponed or set aside back into the queue, in the order of their arrival."""
        self.resume([])
        if self._key_gate is not None and self._key_gate.has_waiting():
            unproposed = {*self._queue, *self._key_gate.take_all()}
            self._queue = deque([each for each in self._pending.at_replica(self._raft.id) if each in unproposed])

    def on_role_change(self) -> None:
        """Reinstalls the `ClockGate`, so that after the next election writes wait until the shard time is set."""
        self.gates.add(self.gates.clock)
        self._postponed.forget_proposals()

    # --- From the queue to the log ------------------------------------------------------------------------------------

    def enqueue(self, request: Request) -> None:
        """Queues a write. The commands of a split go first, then evictions and write limits, then urgent removals."""
        self._postponed.on_queued(request)
        ahead = self._types_ahead_of(request)
        if ahead is None:
            self._queue.append(request)
        else:
            self._insert_behind(request, ahead)

    def _types_ahead_of(self, request: Request) -> tuple[type[Operation], ...] | None:
        """Returns the types of operation that stay ahead of an urgent write, or None for an ordinary write."""
        operation = request.operation
        if isinstance(operation, SplitOperation):
            return ()
        if isinstance(operation, (Purge, CollectGarbage, Expire)) and self.gates.removal.is_in_force():
            return SplitOperation, Evict, SetWriteLimit
        return (SplitOperation,) if isinstance(operation, (Evict, SetWriteLimit)) else None

    def _insert_behind(self, request: Request, urgent: tuple[type[Operation], ...]) -> None:
        """Queues `request` behind the `urgent` operations at the front of the queue, and ahead of all other writes."""
        position = 0
        while position < len(self._queue) and isinstance(self._queue[position].operation, urgent):
            position += 1
        self._queue.insert(position, request)

    @property
    def has_queued(self) -> bool:
        """Whether any writes wait to be proposed."""
        return bool(self._queue or self._postponed.writes)

    def can_propose(self) -> bool:
        """Returns whether the first queued write passes the gates, and the limit on entries in flight allows one more."""
        if not self._has_next():
            return False
        raft, settings = self._raft, self._settings.raft
        # Gates cannot hold back what is in flight, so a long round trip allows more entries, but no more bytes.
        keeps_up = raft.applied == raft.commit and raft.uncommitted_bytes < settings.entry_bytes_max
        limit = self._limit.batches if keeps_up else settings.batches_in_flight_max
        return len(self._proposed) < limit or sum(term == raft.term for _, term in self._proposed) < limit

    def _has_next(self) -> bool:
        if self._postponed.is_due():
            self.resume([])
        while self._queue and self._postponed.maybe_add(self._queue[0]):
            self._queue.popleft()
        return bool(self._queue) and not self.gates.block(self._queue[0])

    def propose(self, machine: StateMachine, now_ns: int) -> None:
        """Proposes queued writes, as many in each log entry as fit, until the queue is empty or must wait."""
        while self.can_propose():
            if not self._propose_entry(machine, now_ns):
                return

    def propose_ahead(self, writes: set[Request], machine: StateMachine, now_ns: int) -> None:
        """Proposes one entry with those of `writes` that are queued, ahead of the queue and beyond the limit on entries
        in flight. Gates and latches still apply.
        """
        self.resume([])
        others = deque([each for each in self._queue if each not in writes])
        self._queue = deque([each for each in self._queue if each in writes])
        self._propose_entry(machine, now_ns)
        left, self._queue = list(self._queue), others
        self.resume(left)

    def _propose_entry(self, machine: StateMachine, now_ns: int) -> bool:
        """Proposes the next queued writes as one entry. Returns False if further attempts are useless for now."""
        batch, commands, namespaces_epoch = self._next_batch(machine, now_ns)
        if not batch:
            return False
        try:
            time_of_day = self._shard_clock.time_of_day(now_ns)
            data = encode_batch(
                commands,
                proposed_ms=self._shard_clock.now_ms(now_ns),
                time_of_day=time_of_day,
                namespaces_epoch=namespaces_epoch,
            )
            term, index = self._raft.propose(data)
        except Overloaded as refusal:
            self._refuse(batch, refusal)
            return True
        except (NotLeader, Unavailable):
            # Nothing was appended, so the whole batch may go to the next leader, in order.
            self._requeue(batch)
            self.needs_reroute = True
            return False
        except ValueError:
            self._refuse_unencodable(batch)
            return True
        assert term == self._shard_clock.synced_term, f"entry {index} of term {term} has passed the clock gate"
        self._proposed[index, term] = batch
        if self._timed_entry[1] != term:
            self._timed_entry = (index, term, now_ns)
        if self._traces is not None:
            self._traces.on_proposed(index, term, batch)
        return True

    def _next_batch(self, machine: StateMachine, now_ns: int) -> tuple[list[Request], list[Command | PutRun], int]:
        """Takes the writes for one entry. Returns their requests, their commands, and their epoch of namespaces."""
        bytes_max, commands_max = self._settings.raft.entry_bytes_max, self._settings.raft.entry_commands_max
        batch: list[Request] = []
        commands: list[Command | PutRun] = []
        size = returned = opened = 0
        epoch = ANY_EPOCH
        while self._has_next() and size < bytes_max and len(batch) < commands_max and returned < REPLY_BYTES_PER_ENTRY:
            request = self._queue.popleft()
            if request.namespaces_epoch != epoch and max(request.namespaces_epoch, epoch) != ANY_EPOCH:
                self._queue.appendleft(request)
                break
            if not self._admit(request, machine, batch, now_ns):
                continue
            # If a bug stops the replica from here on, this write may be the cause, and must not reach the next leader.
            request.started = True
            operation = request.operation
            assert operation.writes(), "reads are never proposed"
            self._postponed.on_proposed(request, now_ns)
            if type(operation) is OpenSession:
                opened += 1
                _close_sessions(machine, batch, commands, opening=opened, user=operation.requester.user)
            elif type(operation) is KeepAlive:
                request.shard_time_ms = self._shard_clock.now_ms(now_ns)
            self._add_command(commands, request, machine, follows_put=bool(batch) and type(batch[-1].operation) is Put)
            batch.append(request)
            epoch = min(epoch, request.namespaces_epoch)
            size += request.cost_bytes
            returned += request.reply_cost_bytes
        if batch:
            _close_sessions(machine, batch, commands, opening=0, user=NO_USER)
        return batch, commands, epoch

    def _admit(self, request: Request, machine: StateMachine, batch: list[Request], now_ns: int) -> bool:
        """Returns whether a write may follow `batch` into the log. If not, it has its reply, or the key gate keeps it."""
        if request.idempotency is not None and request.deadline_ns <= now_ns:
            # A node may have been paused for so long that another attempt was applied, and its key has expired.
            self._pending.reply(request, DeadlineExpired("the deadline passed before the write was proposed"))
        if request.replied or (self._key_gate is not None and self._key_gate.try_defer(request)):
            return False
        if request.precondition is not None and not request.precondition(self._unapplied_operations(batch)):
            self._pending.reply(request, Contended("an earlier write conflicts with this one"))
            return False
        if (damaged := machine.damage_refusal(request.operation)) is not None:
            self._pending.reply(request, damaged)
        return damaged is None

    def _add_command(
        self, commands: list[Command | PutRun], request: Request, machine: StateMachine, *, follows_put: bool
    ) -> None:
        """Appends the command of a write, or merges it into the last command if the write `follows_put`. It never joins
        the run of a `PutMany`, which shares its lists with the request and so must not grow.
        """
        operation = request.operation
        if (token := request.idempotency) is not None:
            index = machine.table.idempotency.index
            token = self.idempotency_budget.with_limit(token, index, returns_values=request.returns_values())
        if request.stamp is not None and type(operation) is PutMany:
            commands.append(put_run_of(operation, request.stamp))
        elif not (follows_put and join_run(commands, operation, request.stamp, token)):
            commands.append(Command(operation, request.slot, request.stamp, token))

    def unapplied_batches(self) -> list[tuple[Index, list[Request]]]:
        """Returns the index and the unapplied writes of each entry that was proposed in this term, in order."""
        return [(index, batch) for (index, term), batch in self._proposed.items() if term == self._raft.term]

    def _unapplied_operations(self, batch: list[Request]) -> list[Operation]:
        return [request.operation for each in [*self._proposed.values(), batch] for request in each]

    def _refuse_unencodable(self, batch: list[Request]) -> None:
        """Refuses the requests whose commands cannot be encoded, in case validation has missed one, and requeues the rest."""
        good = []
        for request in batch:
            assert request.operation.writes(), "reads are never proposed"
            try:
                encode_batch([Command(request.operation, request.slot, request.stamp)], proposed_ms=0)
            except ValueError as error:
                self._pending.refuse(request, InvalidRequest(f"the command cannot be encoded: {error}"), self._shard)
            else:
                good.append(request)
        assert len(good) < len(batch), f"each of {len(batch)} commands can be encoded, and all together cannot"
        self._requeue(good)

    def _requeue(self, batch: list[Request]) -> None:
        """Puts requests that were not appended to the log back at the front of the queue, in order."""
        for request in batch:
            request.started = False
        self.resume([])
        self._queue.extendleft(reversed(batch))

    # --- From the log to the replies ----------------------------------------------------------------------------------

    def batches_in(self, entries: list[LogEntry]) -> list[list[Request]]:
        """Returns the waiting requests of each of `entries` that this replica has proposed."""
        if not self._proposed:
            return []
        found = [self._proposed.get((entry.index, entry.term)) for entry in entries]
        return [batch for batch in found if batch is not None]

    def on_committed(self, through: Index, now_ns: int) -> None:
        """Reports the commit latency of the entry being measured, if the new commit index `through` covers it."""
        index, term, began_ns = self._timed_entry
        if term and through >= index:
            # After a change of term, another entry may have been committed at that index.
            if term == self._raft.term:
                self._observer.replicated(now_ns - began_ns)
                self._limit.on_round_trip(began_ns=began_ns, now_ns=now_ns)
            self._timed_entry = NOTHING_TIMED

    def on_applied(self, entry: LogEntry, results: list[Result], *, complete: bool, work_bytes: int) -> None:
        """Replies to the writes whose `results` have just come from applying `entry`, or a part of it. `complete` says
        that the entry is now fully applied, and `work_bytes` is the cost of this step.

        Writes that were proposed at the same index in another term fail with `NotLeader`.
        """
        if not self._proposed:
            return
        pending, shard = self._pending, self._shard
        batch = self._proposed.get((entry.index, entry.term))
        if batch is not None:
            outcomes: Sequence[Result | Unavailable] = results
            if not complete or len(results) != len(batch) or any(type(result) is PutManyResult for result in results):
                outcomes = match_results(results, batch, shard)
            if complete:
                del self._proposed[entry.index, entry.term]
            else:
                batch, self._proposed[entry.index, entry.term] = batch[: len(outcomes)], batch[len(outcomes) :]
            if batch:
                self._postponed.on_applied(batch, work_bytes)
            for request, result in zip(batch, outcomes, strict=True):
                if isinstance(result, Failure):
                    pending.refuse(request, error_from_reason(result.reason, result.message, definite=True), shard)
                else:
                    pending.reply(request, result, shard, entry.index)
        for position in [
            position for position in self._proposed if position[0] == entry.index and position[1] != entry.term
        ]:
            lost = NotLeader(f"shard {shard}: leadership was lost and the write was replaced; it had no effect")
            self._refuse(self._proposed.pop(position), lost)

    def _refuse(self, batch: list[Request], refusal: RaftCacheError) -> None:
        """Refuses writes that certainly had no effect, and counts them as failed. The router may retry them."""
        self.failed += len(batch)
        for request in batch:
            self._pending.refuse(request, refusal, self._shard)

    # --- Requests that end without a result ---------------------------------------------------------------------------

    def take_queued(self) -> list[Request]:
        """Removes and returns the queued writes, none of which has been proposed."""
        self._reclaim_set_aside()
        released = [request for request in self._queue if not request.replied]
        self._queue.clear()
        self.needs_reroute = False
        return released

    def fail_proposals(self, through: Index, why: str) -> None:
        """Gives the proposals up to the index `through` an unknown outcome, because they will not be applied soon."""
        for position in [position for position in self._proposed if position[0] <= through]:
            for request in self._proposed.pop(position):
                self._pending.fail(request, Unavailable(why), self._shard)

    def fail_idempotent_proposals(self) -> None:
        """Fails the proposals that have an idempotency key or only read, so that their clients repeat them at another
        node. A gRPC stub has no timeout for a single attempt, and would wait here until its deadline.
        """
        for batch in self._proposed.values():
            for request in batch:
                if not request.replied and (request.idempotency is not None or not request.operation.may_change()):
                    self._pending.fail(request, Unavailable("its leader has lost the majority"), self._shard)

    def check_stalls(self, now_ns: int, *, has_applied: bool) -> None:
        """Applies `Request.stall_timeout_ns` at a tick. `has_applied` says whether the last tick has seen progress."""
        for (_, term), batch in self._proposed.items():
            leads = term == self._raft.term and self._raft.role is RaftRole.LEADER
            for request in batch:
                if request.stall_timeout_ns and not leads:
                    self._pending.fail(request, Unavailable("its leader has stepped down"), self._shard)
                elif request.stall_timeout_ns and has_applied:
                    request.deadline_ns = now_ns + request.stall_timeout_ns

    def drop_replied(self) -> None:
        """Forgets the queued writes, and the proposals of older terms, that nobody waits for."""
        self.resume([])
        self._queue = deque([request for request in self._queue if not request.replied])
        for position, batch in list(self._proposed.items()):
            if position[1] != self._raft.term and all(request.replied for request in batch):
                # Its index may lie beyond the log's new end, so that no entry is ever applied there.
                del self._proposed[position]

    def clear(self) -> None:
        """Forgets all writes without replying to them."""
        self._reclaim_set_aside()
        self._queue.clear()
        self._proposed.clear()


def join_run(
    commands: list[Command | PutRun], put: Operation, stamp: SessionStamp | None, token: IdempotencyToken | None
) -> bool:
    """Merges a plain put into the last of `commands` if that is alike, and returns whether it did."""
    last = commands[-1]
    if type(put) is not Put or not put.is_plain():
        return False
    if not _follows(stamp, first=last.stamp, count=len(last.keys) if isinstance(last, PutRun) else 1):
        return False
    if stamp is not None and stamp.after and not (stamp.after == stamp.sequence - 1 and is_pinned(put.namespace)):
        return False  # A run cannot name this predecessor.
    if isinstance(last, PutRun):
        run = last
    elif type(first := last.operation) is Put and first.is_plain():
        tokens = [] if last.idempotency is None else [last.idempotency]
        run = PutRun([first.key], [first.value], last.stamp, first.ttl_ms, first.namespace, tokens)
    else:
        return False
    if run.ttl_ms != put.ttl_ms or run.namespace != put.namespace or bool(run.tokens) != (token is not None):
        return False
    if token is not None:
        if not can_share_run(run.tokens[0], token):
            return False
        run.tokens.append(token)
    run.keys.append(put.key)
    run.values.append(put.value)
    commands[-1] = run
    return True


def _follows(stamp: SessionStamp | None, *, first: SessionStamp | None, count: int) -> bool:
    """Returns whether a put with `stamp` may follow a run of `count` puts that begins with the stamp `first`."""
    if stamp is None or first is None:
        return stamp is first
    is_next = stamp.session == first.session and stamp.sequence == first.sequence + count
    return is_next and stamp.first_unacked == first.first_unacked and stamp.user == first.user


def _close_sessions(
    machine: StateMachine, batch: list[Request], commands: list[Command | PutRun], *, opening: int, user: UserId
) -> None:
    """Appends commands that close old sessions to make space for new ones; see `SessionTable.to_close`. `opening` is
    the number of new sessions, and `user` opens the last of them. Nobody waits for the results of these commands.
    """
    for close in machine.sessions_to_close(opening=opening, user=user):
        batch.append(Request(None, close, SHARD_WIDE, 0, replied=True))
        commands.append(Command(close, SHARD_WIDE))
