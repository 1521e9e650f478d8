"""Runs leader calls in batches, under optimistic concurrency control. One that only reads may run at any replica.

    calls that may write   queue of the slot ─► run as a batch ─┬─ a change ──► `OptimisticCommit` ─┬─► responses
                                                  ▲             └─ no change ─► `CheckUnchanged` ───┤
    a call that only reads ─► read index ─────────┴──────────────────── conflict ◄──────────────────┘

Rules of this file:
- A slot has one running batch at a time in each namespace. The calls that arrive meanwhile are the next batch, which
  runs while that one commits, but reads none of its keys. Safety rests on the commit alone.
- A call that only reads, or that keeps waiting for the disk, runs beside these batches. After a conflict a read
  latches only its keys, and the calls that need them wait. If that does not help, it joins the slot's queue.
- A read that meets a hash's field whose expiry is not logged yet joins the slot's queue too, and logs it.
- Users and namespaces take turns at the time of the event loop.
- In a *conflict*, another write changes a key that the batch has read. The batch then takes a `Latch`, which delays
  such writes while it runs again.
- No latch delays expiry. If a key has expired, the batch runs again as of a later time, and commits at that time.
- If a commit of several calls is refused, for a quota or by a session, they run again one by one. So each gets the
  outcome that it would have got alone.
- A large commit is logged in parts, one at a time, between which the shard's other writes go on.
- A command may return a `DeferredReply`, as a script does.
- A `RaftCacheError` from a command, raised or deferred, fails its call at once, and no other. Only Redis' own errors
  become replies.
- A batch pauses between two commands, or between the steps of a long one, when the time budget of the event-loop
  iteration is spent. The `CostMeter` of each call limits that call's memory and total work.
- A call that outgrows its `Reservation` gives its memory back, and begins again when it is granted twice as much.
- A call that waits for the disk or for memory may be overtaken (`running_call`). A connection has one call per slot in flight.
- A call's deadline bounds its wait for its first run. After that it times out only if the disk or the log stands still.
- A retry waits for the attempt that is still running, and gets its response if the log holds that. Otherwise it runs too,
  because a third attempt may have committed.
- A retried call gets `WrongShard` only from the log, because its sender concludes that no attempt has taken effect.
- Errors go back to the node that sent the call, which decides whether to retry.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import (
    BUG,
    CollectionChanged,
    Contended,
    DeadlineExpired,
    FieldsDue,
    InvalidRequest,
    KeysBusy,
    MemoryShort,
    NamespaceNotFound,
    NotCached,
    NotLeader,
    RaftCacheError,
    Unavailable,
    WrongShard,
)
from raftcache.flow_control.fair_queue import FairQueue
from raftcache.flow_control.shares import Resource
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.replica_reader import ReadIndex, ReplicaReader
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.running_call import RESTARTS_MAX, Fetch, RunningCall
from raftcache.redis.runtime.command_table import CommandTable
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall
from raftcache.redis.runtime.lookahead import NOT_RUN, Mispredicted
from raftcache.redis.runtime.pacing import DeferredReply, SteppedReply
from raftcache.redis.runtime.pausing import pause
from raftcache.redis.runtime.slot_view import BatchView, SlotView, ViewEntry
from raftcache.shard.request import Latch, Reply, Request, failure_of
from raftcache.shard.routing.router import RESPONSE_BYTES_WAITING_MAX
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.statemachine.collections.collection import Collection
from raftcache.statemachine.operations import (
    CheckUnchanged,
    CheckUnchangedResult,
    CommitPart,
    CommitResult,
    InternalResult,
    Operation,
)

CONFLICTS_MAX: Final = 4
"""A batch of leader calls fails after this many conflicts, so that the slot's next calls can run."""
BATCHES_PER_SLOT_MAX: Final = 16
"""The most batches of one slot in progress. A call then waits for at most about a sixteenth of a commit."""
TURN_BYTES_MAX: Final = 4 << 20
"""The maximum bytes of responses that one event-loop iteration produces. The limits on the memory of connections are
checked only between iterations.
"""
SHORT_TURN_DIVISOR: Final = 5
"""A long command or commit continues with this fraction of the time budget, because a short call that comes meanwhile
needs about ten iterations of the event loop.
"""
LINK_POLL_SECONDS: Final = 0.02
"""The time between two checks of a congested link. At 1 Gbit/s it sends 2.5 MB meanwhile."""
HANDOFF_SECONDS: Final = 0.1
"""How long a batch waits for the attempts of the clients that it has woken, and for their pages. Its slot stands still
meanwhile.
"""
SLOW_DISK_NS: Final[int] = NS_PER_SECOND
"""How long no handoff waits for pages after one has waited in vain."""


class Waiters:
    """The blocked clients as the executor sees them. `WaiterRegistry` implements it, in a higher layer."""

    def hand_off(self, batch: CallBatch, key: bytes, collection: Collection) -> None:
        """Wakes the clients that will take elements of the uncommitted `collection`, and adds them to `batch.handoff`."""
        raise NotImplementedError

    def waited_keys(self, batch: CallBatch, keys: list[bytes]) -> list[bytes]:
        """Returns those of `keys` for which a client waits in the namespace of `batch`, without duplicates."""
        raise NotImplementedError

    def on_attempt(self, call: LeaderCall) -> None:
        """Notes that the attempt of a woken client has run."""
        raise NotImplementedError

    def on_late(self, batch: CallBatch) -> None:
        """Makes `batch` stop waiting for the attempts that have not come."""
        raise NotImplementedError

    def on_written(self, shard_id: ShardId, namespace: int, keys: list[bytes]) -> None:
        """Wakes the clients that wait for `keys`, which a commit has filled."""
        raise NotImplementedError


class CallExecutor:
    """Runs the leader calls for the shards that this node leads, and the long reads of its own clients."""

    def __init__(self, env: ExecutionEnv, table: CommandTable, waiters: Waiters) -> None:
        """The executor calls `env.schedule` when it has work. The owner must then call `turn`, and afterwards `submit`."""
        node, settings, schedule, call_later, on_bug = (
            env.node,
            env.settings,
            env.schedule,
            env.loop.call_later,
            env.on_bug,
        )
        self._whole_budget = TimeBudget(env.clock, settings.turn_ns)
        self._short_budget = TimeBudget(env.clock, settings.turn_ns // SHORT_TURN_DIVISOR)
        self._budget = self._whole_budget
        self._has_paused = False
        """Whether a long command or commit has spent the budget of this event-loop iteration."""
        self._timeout_ns: int = settings.deadline_ns
        self._env = env
        self._node = node
        self._table = table
        self._schedule = schedule
        self._call_later = call_later
        self._on_bug = on_bug
        self._waiters = waiters
        self._batches: dict[tuple[int, int, int], list[CallBatch]] = {}
        """The batches in progress by shard, slot and namespace, oldest first. Each list has one queue of calls."""
        self._stamped: dict[tuple[int, int], RunningCall] = {}
        """The calls in progress that may write, by session and sequence number."""
        self._latched_reads: list[CallBatch] = []
        self._due: FairQueue[CallBatch] = FairQueue()
        self._waiting_requests = Resource()
        """The bytes of the commands of the calls that wait for memory."""
        self._granted: list[Callable[[], None]] = []
        """The functions that continue the calls whose wait for memory is over."""
        self._slow_disk_until_ns = 0
        """The monotonic time until which no handoff waits for pages."""
        self._requests: list[Request] = []
        self._turn_bytes = 0
        """The bytes of the responses that this event-loop iteration has produced or sent."""

    def start(
        self,
        call: LeaderCall,
        done: OnResponse[bytes],
        read_index: ReadIndex | None = None,
        fetch: Fetch | None = None,
    ) -> None:
        """Starts a call. `done` later gets the encoded `LeaderResult`, or an error. With `read_index`, a read-only call
        runs at a follower too, unless it proves to need the leader. `fetch` gets its commands once they have memory.
        """
        number = None if call.stamp is None else (call.stamp.session, call.stamp.sequence)
        if number is not None and number in self._stamped:
            self._stamped[number].join(call, done, fetch)
            return
        run = RunningCall(self._env, call, done if number is None else partial(self._respond, number, done))
        if number is not None:
            self._stamped[number] = run
        if fetch is not None:
            self._wait_for_memory(run, run.request_bytes, partial(fetch, partial(self._on_fetched, run)))
            return
        if run.meter.reservation.try_grow(run.request_bytes):
            self._admit(run, read_index)
            return
        waiting = self._waiting_requests.share_of(call.user)
        if waiting.held and not waiting.allows(run.request_bytes, self._env.limits.in_flight_bytes_max):
            run.respond(MemoryShort("too many calls wait for memory at the replica"))
        else:
            self._wait_for_memory(run, run.request_bytes, partial(self._admit, run, read_index))

    def expire_fields(self, call: LeaderCall, fields_max: int, done: OnResponse[bytes]) -> None:
        """Starts a small call without a stamp, which removes up to `fields_max` expired fields of each hash it reads."""
        run = RunningCall(self._env, call, done)
        run.allow_expiry(fields_max)
        self._enqueue(run)

    def _on_fetched(self, run: RunningCall, error: RaftCacheError | None) -> None:
        if error is not None:
            run.respond(error)
            return
        run.call.deadline_ns = self._next_deadline_ns()  # The transfer was progress.
        self._admit(run, None)

    def _admit(self, run: RunningCall, read_index: ReadIndex | None) -> None:
        """Lets a call run that has its commands and their memory."""
        if run.call.stamp is None:
            batch = CallBatch(run.call, deque([run]), holds_slot=False)
            batch.read_index, batch.is_fresh = read_index, read_index is not None
            self._make_due(batch)
        else:
            self._enqueue(run)

    def _wait_for_memory(self, run: RunningCall, size: int, resume: Callable[[], None]) -> None:
        """Frees the memory of a call that is not running, and calls `resume` in a later turn when it has `size` bytes."""
        waiting, held = self._waiting_requests.share_of(run.call.user), run.request_bytes if run.call.commands else 0

        def on_granted() -> None:
            waiting.add(-held)
            self._granted.append(resume)
            self._schedule()

        waiting.add(held)
        run.meter.close()
        if run.meter.reservation.grow(size, on_granted):
            on_granted()

    def _respond(self, number: tuple[int, int], done: OnResponse[bytes], outcome: bytes | RaftCacheError) -> None:
        """Passes on the outcome of a call that may write, and continues the retry that has waited for it."""
        run = self._stamped.pop(number)
        done(outcome)
        if run.retry is not None:
            retry, on_retried, fetch = run.retry
            if run.is_logged:
                on_retried(outcome)
            else:
                retry.deadline_ns = self._next_deadline_ns()
                self.start(retry, on_retried, fetch=fetch)

    def _next_deadline_ns(self) -> int:
        return self._env.clock.monotonic_ns() + self._timeout_ns

    def _enqueue(self, run: RunningCall) -> None:
        call = run.call
        batches = self._batches.setdefault((call.shard, call.slot, call.namespace), [])
        queue = batches[0].queue if batches else deque()
        queue.append(run)
        if call.waiter and batches:
            batches[-1].handoff.stop_waiting_for((call.from_node, call.waiter))
        self._maybe_start_batch(batches, queue)

    def _maybe_start_batch(self, batches: list[CallBatch], queue: deque[RunningCall]) -> None:
        """Starts the next batch of a slot, if calls wait and the `batches` in progress allow it."""
        if not queue or len(batches) >= BATCHES_PER_SLOT_MAX:
            return
        if batches and (batches[-1].busy_keys is None or queue[0].forbids_overlap):
            return
        batches.append(CallBatch(queue[0].call, queue))
        self._make_due(batches[-1])

    def _batches_of_slot(self, batch: CallBatch) -> list[CallBatch]:
        """Returns the batches that share the queue of `batch`, including itself."""
        return self._batches[batch.shard, batch.slot, batch.namespace] if batch.holds_slot else [batch]

    def turn(self) -> None:
        """Advances the batches that are due, for as long as this event-loop iteration has time."""
        while self._granted:
            self._granted.pop(0)()
        self._budget = self._short_budget if self._has_paused else self._whole_budget
        self._turn_bytes, self._has_paused = 0, False
        self._budget.restart()
        for position in range(len(self._due)):
            if position and self._is_turn_over():
                self._schedule()
                break
            self._advance(self._due.pop())

    def submit(self) -> None:
        """Submits the batches' new commits and reads as one list, so that they share log entries and read rounds."""
        if self._requests:
            requests, self._requests = self._requests, []
            self._env.submitter.submit(requests, self)

    def deliver(self, replies: list[Reply]) -> None:
        """Receives the replies to commits and reads. Their batches continue in the next event-loop iteration."""
        for reply in replies:
            batch: CallBatch = reply.token
            batch.reply = reply
            self._make_due(batch)

    def _is_turn_over(self) -> bool:
        return self._turn_bytes > TURN_BYTES_MAX or self._budget.spent()

    def _make_due(self, batch: CallBatch) -> None:
        self._due.add(batch, batch.group)
        self._schedule()

    def _request(self, batch: CallBatch, operation: Operation) -> None:
        """Queues the batch's commit or read."""
        request = Request(batch, operation, batch.slot, self._next_deadline_ns(), batch.shard)
        request.stall_timeout_ns = self._timeout_ns
        if isinstance(operation, CommitPart):
            self._set_commit_id(batch, operation.commit_id)
            request.written_namespace = batch.namespace
        else:
            request.latch = batch.latch
            if batch.view is not None and batch.view.watched_absent:
                request.precondition = batch.view.watches_hold
        request.local_only = operation.writes() or batch.read_index is None
        request.namespaces_epoch = batch.namespaces_epoch()
        batch.is_committing = operation.writes()
        self._requests.append(request)

    def _set_commit_id(self, batch: CallBatch, commit_id: bytes) -> None:
        """Lists the batch's commit in `Env.open_commits`, in place of its earlier one. An empty id only removes that."""
        open_commits = self._node.env.open_commits
        if commit_id != batch.commit_id:
            open_commits.pop(batch.commit_id, None)
        batch.commit_id = commit_id
        if commit_id:
            open_commits.setdefault(commit_id, 0)

    # --- Running ------------------------------------------------------------------------------------------------------

    def _advance(self, batch: CallBatch) -> None:
        """Continues a batch until it must wait or has ended. An error here fails the whole batch."""
        try:
            reply, batch.reply = batch.reply, None
            if reply is None or self._on_reply(batch, reply):
                self._run_batch(batch)
        except RaftCacheError as refusal:
            self._fail(batch, refusal)
        except Exception as error:  # noqa: BLE001 - the supervisor of batches: a bug must not block the slot
            self._on_bug(error)
            self._fail(batch, RaftCacheError(BUG))

    def _run_batch(self, batch: CallBatch) -> None:
        """Runs the calls of a batch until one must wait. After the last call, it requests the batch's commit, or sends
        the responses if no commit is needed.

        Raises: `RaftCacheError` if this node does not lead the shard, or the commit exceeds a limit.
        """
        view = batch.view
        if view is None and not batch.unfinished:
            batch.earlier = self._batches_of_slot(batch)[:-1]
            if batch.earlier and batch.queue[0].forbids_overlap:
                self._end(batch)
                return
            batch.take_calls()
            if self._latched_reads and batch.holds_slot:
                place = batch.slot, batch.namespace
                batch.earlier += [each for each in self._latched_reads if (each.slot, each.namespace) == place]
        if view is None and not batch.unfinished[0].may_write and not batch.is_fresh:
            arguments = batch.unfinished[0].call.commands[0]
            keys = self._table.find(arguments).keys(arguments)
            self._request(batch, CheckUnchanged([], batch.namespace, keys[:1]))
            return
        if view is None:
            engine, now_ns = self._node.require_engine(), self._env.clock.monotonic_ns()
            epoch = batch.namespaces_epoch()
            reader = ReplicaReader(engine, batch.shard, now_ns + batch.ahead_ns, batch.read_index, epoch)
            view = batch.begin(reader, now_ns)
        while batch.unfinished or (batch.handoff.keys and batch.operations is None and self._take_woken(batch, view)):
            run = batch.unfinished[0]
            try:
                if not self._run_call(batch, view, run):
                    return
            except Mispredicted:
                run.reset()
            except KeysBusy:
                batch.hold_call(view)
            except MemoryShort:
                size = 2 * run.meter.held_bytes
                # A latch is given up, because a call that waits for it may hold the memory.
                if not batch.holds_slot and batch.latch is None:
                    batch.discard_run()
                    self._wait_for_memory(run, size, partial(self._make_due, batch))
                    return
                batch.unfinished.popleft().reset()
                self._wait_for_memory(run, size, partial(self._enqueue, run))
            except NotCached:
                if not self._on_missing_page(batch, view, run):
                    return
            except RaftCacheError as refusal:
                if isinstance(refusal, CollectionChanged) and run.view is not None:
                    self._on_conflict(batch, run.view.stored_keys())
                    return
                if isinstance(refusal, FieldsDue) and batch.read_index is None:
                    batch.discard_run()
                    run.allow_expiry()
                    batch.held.append(batch.unfinished.popleft())
                    self._end(batch)
                    return
                if run.alone:
                    raise
                batch.unfinished.popleft().respond(refusal)
            except Exception as error:  # noqa: BLE001 - the supervisor of commands: a bug must fail no other call
                self._on_bug(error)
                batch.unfinished.popleft().respond(RaftCacheError(BUG))
            if self._is_turn_over() and (batch.unfinished or (view.changed and self._turn_bytes > TURN_BYTES_MAX)):
                self._make_due(batch)
                return
        if batch.handoff.on_attempts is None and (batch.holds_slot or not self._maybe_rerun_for_handoff(batch, view)):
            self._commit(batch, view)

    def _maybe_rerun_for_handoff(self, batch: CallBatch, view: BatchView) -> bool:
        """Moves a suspended call that has filled a blocked client's key to its slot's queue, and returns whether it did.
        The call runs there without suspension, on the pages that it has just loaded. If they are gone, it has no handoff.
        """
        run = batch.finished[0] if batch.finished and batch.operations is None else None
        if run is None or run.alone or run.has_tried_handoff or not self._waiters.waited_keys(batch, view.filled_keys):
            return False
        run.has_tried_handoff, run.may_suspend = True, False
        batch.discard_run()
        self._move_to_slot(batch)
        return True

    def _move_to_slot(self, batch: CallBatch) -> None:
        """Ends a batch that has run beside its slot, and appends its call to the slot's queue."""
        self._end(batch)
        self._enqueue(batch.unfinished.popleft())

    def _take_woken(self, batch: CallBatch, view: BatchView) -> bool:
        """Adds the attempts of woken clients to a batch whose calls have all run, and returns whether there were any.
        If some have not come yet, it sets `batch.handoff.on_attempts` instead.
        """
        while not batch.unfinished:
            # As in Redis, a key serves all the clients that it can before the keys to which they have moved elements.
            for key in dict.fromkeys(chain(batch.handoff.keys, *batch.handoff.keys.values())):
                if not batch.handoff.woken:
                    self._hand_off(batch, view, key, view.changed.get(key))
            if not batch.handoff.woken:
                return False
            if any(batch.handoff.woken.values()):
                batch.handoff.on_attempts = partial(self._make_due, batch)
                self._limit_handoff(batch)
                return False
            batch.take_attempts()
        return True

    def _limit_handoff(self, batch: CallBatch) -> None:
        """Ends the handoffs of a batch `HANDOFF_SECONDS` after it has first waited for one."""
        if not batch.handoff.has_waited:
            batch.handoff.has_waited = True
            self._call_later(HANDOFF_SECONDS, partial(self._end_handoff, batch))

    def _end_handoff(self, batch: CallBatch) -> None:
        batch.handoff.is_late = True
        if batch.handoff.on_pages is not None:
            self._slow_disk_until_ns = self._env.clock.monotonic_ns() + SLOW_DISK_NS
        batch.handoff.stop_waiting_for_pages()
        self._waiters.on_late(batch)

    def _on_filled(self, batch: CallBatch, shared: BatchView, view: SlotView) -> None:
        """Wakes the clients that wait for the keys which a call has filled, and promises them those keys."""
        keys, view.filled_keys = view.filled_keys, []
        shared.filled_keys += keys
        for key in [] if view.call.waiter and batch.handoff.keys else self._waiters.waited_keys(batch, keys):
            self._hand_off(batch, shared, key, view.find(key))
            if key in batch.handoff.keys:
                view.promised_keys = view.promised_keys.union([key], batch.handoff.keys[key])

    def _hand_off(self, batch: CallBatch, view: BatchView, key: bytes, item: ViewEntry | None) -> None:
        if item is not None and item.collection is not None and batch.may_hand_off():
            # Only a command can be suspended.
            view.reader.call_without_waiting(partial(self._waiters.hand_off, batch, key, item.collection))

    def _commit(self, batch: CallBatch, view: BatchView) -> None:
        """Requests the next of the batch's `final_operations`, or sends the responses if there is none."""
        operations = batch.operations
        if operations is None:
            view.reader.report_hits()
            operations = batch.final_operations(view, self._env.limits) if batch.finished else iter(())
        for operation in operations:
            if operation is None and not self._budget.spent():
                continue
            batch.operations = operations if operation is None or isinstance(operation, CommitPart) else None
            if operation is None:
                self._has_paused = True
                self._make_due(batch)
                return
            if batch.operations is None and (early_ns := batch.time_left_ns(self._env.clock.monotonic_ns())) > 0:
                batch.operations = iter([operation])
                self._call_later(early_ns / NS_PER_SECOND, partial(self._make_due, batch))
                return
            view.reader.check_replica()
            self._request(batch, operation)
            batch.earlier = []
            is_alone = batch.latch is not None or bool(batch.commit_id)
            if not (is_alone or any(run.forbids_overlap for run in batch.finished)):
                batch.busy_keys = set(view.changed if batch.is_committing else view.stored)
                self._maybe_start_batch(self._batches_of_slot(batch), batch.queue)
            return
        self._succeed(batch)

    def _run_call(self, batch: CallBatch, shared: BatchView, run: RunningCall) -> bool:
        """Continues `run`, the first unfinished call of `batch`. Returns True when it has finished or was left for the
        next batch, and False if the batch will continue later.

        Raises: `RaftCacheError` if the call is refused or has reached its deadline; `Mispredicted` if it must begin
        again.
        """
        if run.failure is not None:
            raise run.failure
        call, now_ns = run.call, self._env.clock.monotonic_ns()
        if now_ns >= call.deadline_ns and not run.has_begun:
            raise DeadlineExpired(f"the deadline passed behind other commands on slot {call.slot}")
        run.has_begun, call.deadline_ns = True, now_ns + self._timeout_ns
        if run.view is None and shared.busy_keys:
            run.check_keys(self._table, shared)
            batch.check_scripts(shared, call)
        view = run.view or run.begin(shared)
        shared.reader.wait_for_pages = partial(self._suspend, batch, shared, run, view) if view.may_suspend else None
        if run.has_next_command() and batch.is_full(shared, 0 if call.waiter else now_ns):
            batch.postpone_unfinished()
            return True
        while run.has_next_command():
            if run.steps is None:
                if view.filled_keys and run.is_between_parts():
                    self._on_filled(batch, shared, view)
                view.position, view.protocol = len(run.replies), call.protocol
                reply = self._table.run(view, call.commands[view.position])
                if isinstance(reply, DeferredReply):
                    reply.start(partial(self._on_deferred_reply, batch, run))
                    return False
                if isinstance(reply, SteppedReply):
                    run.steps = reply
                else:
                    run.add_reply(reply)
            if run.steps is not None and not self._run_steps(run, view, run.steps):
                if not view.is_suspended:
                    self._make_due(batch)
                return False
            if run.has_next_command() and self._budget.spent():
                self._make_due(batch)
                return False
        if call.waiter:
            self._waiters.on_attempt(call)
        if view.filled_keys:
            self._on_filled(batch, shared, view)
        run.end(view)
        batch.finish_call()
        self._turn_bytes += len(run.response)
        return True

    def _run_steps(self, run: RunningCall, view: SlotView, steps: SteppedReply) -> bool:
        """Continues a long command until it ends, is suspended or has spent the turn. Returns whether it has ended."""
        while (reply := steps.step()) is steps:
            if view.is_suspended:
                return False
            if self._budget.spent():
                self._has_paused = True
                return False
        run.steps = None
        run.add_reply(reply)
        return True

    def _on_deferred_reply(self, batch: CallBatch, run: RunningCall, reply: object) -> None:
        """Records the reply of a command that finished asynchronously, such as a script, and continues the batch."""
        if isinstance(reply, RaftCacheError):
            run.failure = reply
        elif reply is not NOT_RUN:
            try:
                run.add_reply(reply)
            except RaftCacheError as failure:
                run.failure = failure
        if self._is_turn_over():
            self._make_due(batch)
        else:
            # Continue at once. Otherwise each script of a batch would cost an event-loop iteration.
            self._advance(batch)

    # --- Waiting for the disk -----------------------------------------------------------------------------------------

    def _on_missing_page(self, batch: CallBatch, shared: BatchView, run: RunningCall) -> bool:
        """Has the running call begin again when its pages are loaded. Returns whether the batch goes on meanwhile.

        A call keeps its place in a handoff: a pipeline that has woken a client ends before the part that needs the page,
        and the batch waits for the pages of a woken client's attempt.
        """
        has_promised = run.view is not None and run.view.promised_keys is not shared.promised_keys
        if has_promised and run.maybe_cut():
            return True
        self._request_ahead(shared, run)
        run.restarts += 1
        prefetcher, deadline_ns = self._node.env.prefetcher, self._next_deadline_ns()
        if not batch.holds_slot:
            run.may_suspend = run.restarts >= RESTARTS_MAX
            batch.discard_run()
            prefetcher.wait(partial(self._make_due, batch), deadline_ns)
            return False
        run.reset()
        is_handoff = bool(run.call.waiter and batch.handoff.keys) and batch.may_hand_off()
        if is_handoff and self._env.clock.monotonic_ns() >= self._slow_disk_until_ns:
            batch.handoff.on_pages = partial(self._make_due, batch)
            self._limit_handoff(batch)
            prefetcher.wait(batch.handoff.stop_waiting_for_pages, deadline_ns)
            return False
        prefetcher.wait(partial(self._restart, batch.unfinished.popleft()), deadline_ns)
        return True

    def _restart(self, run: RunningCall) -> None:
        if run.restarts >= RESTARTS_MAX and not run.may_suspend:
            run.may_suspend = True
            self._make_due(CallBatch(run.call, deque([run]), holds_slot=False))
        else:
            self._enqueue(run)

    def _request_ahead(self, shared: BatchView, run: RunningCall) -> None:
        """Requests the pages that the running call will need after the missing one. Raises: `Unavailable`; `DeadlineExpired`
        if the disk hangs.
        """
        if self._node.env.prefetcher.pending_ns() >= self._timeout_ns:
            raise DeadlineExpired("the disk does not respond")
        run.request_keys(self._table, shared.reader)
        if len(run.replies) + 1 < len(run.call.commands):
            engine, now_ns = self._node.require_engine(), self._env.clock.monotonic_ns()
            reader = ReplicaReader(engine, run.call.shard, now_ns, shared.reader.read_index)
            run.try_later_commands(self._table, reader, self._budget)

    def _suspend(self, batch: CallBatch, shared: BatchView, run: RunningCall, view: SlotView) -> None:
        """Pauses the running command until its pages are loaded. Raises: `NotCached` between commands; `Unavailable`."""
        self._request_ahead(shared, run)
        view.is_suspended = True
        self._node.env.prefetcher.wait(partial(self._resume, batch, run, view), self._next_deadline_ns())
        if not pause():
            raise NotCached("the command needs a page that is being read from the disk")

    def _resume(self, batch: CallBatch, run: RunningCall, view: SlotView) -> None:
        view.is_suspended = False
        if run.view is view and run.steps is not None:
            self._make_due(batch)
        else:
            self._schedule()  # The Lua interpreter runs the commands of a script.

    # --- Ending -------------------------------------------------------------------------------------------------------

    def _on_reply(self, batch: CallBatch, reply: Reply) -> bool:
        """Handles the result of the commit or read that `batch` submitted last. Returns True if the caller must now run
        the batch's calls, for the first time or again, or log the next part of its commit.

        Raises: `RaftCacheError` if the operation has failed, or the batch has had too many conflicts.
        """
        result, view = reply.result, batch.view
        if isinstance(result, InternalResult):
            return True
        if not isinstance(result, (CommitResult, CheckUnchangedResult, Contended)):
            raise failure_of(reply) or RaftCacheError(BUG)
        was_fresh, batch.is_fresh = batch.is_fresh, True
        if not batch.finished:
            # The batch has got its read index, or its latch.
            return True
        has_succeeded = not isinstance(result, Contended) and result.succeeded
        if has_succeeded and (batch.is_committing or view is None or view.watches_hold([])):
            if isinstance(result, CommitResult) and result.cached_reply is not None:
                if len(batch.finished) > 1:
                    raise Contended("the only call with a stamp has taken effect before, and the others have not")
                batch.finished[0].response = result.cached_reply
            if view is not None and not batch.is_committing:
                view.reader.check_replica()
            self._succeed(batch)
            return False
        assert view is not None, "a commit without conditions has had a conflict"
        if not (was_fresh or batch.is_committing):
            # The comparison has brought a read index, so the next run needs no further one.
            return self._prepare_rerun(batch)
        batch.plan_for_expiry(view, self._env.clock.monotonic_ns())
        self._on_conflict(batch, set(view.stored))
        return False

    def _prepare_rerun(self, batch: CallBatch) -> bool:
        """Discards the run of `batch`, and returns whether it may run again. If the slot has other batches, it ends
        instead, and its calls wait for those.
        """
        batch.discard_run()
        if len(self._batches_of_slot(batch)) == 1:
            batch.earlier = []
            if batch.holds_slot:  # Batches that still run know a latched read by its keys.
                batch.busy_keys = None
            return True
        for run in reversed(batch.unfinished):
            run.forbids_overlap = True
            batch.held.appendleft(run)
        self._end(batch)
        return False

    def _on_conflict(self, batch: CallBatch, keys: set[bytes]) -> None:
        """Makes `batch` run again after a conflict on one of `keys`. Raises: `Contended` after too many conflicts."""
        if not self._prepare_rerun(batch):
            return
        if not batch.holds_slot:
            if batch.latch is not None or batch.unfinished[0].may_write:
                self._move_to_slot(batch)
                return
            batch.busy_keys, batch.read_index = keys, None
            self._latched_reads.append(batch)
        batch.conflicts += 1
        if batch.conflicts == CONFLICTS_MAX:
            raise Contended("other clients keep changing the keys that the command reads")
        if batch.latch is not None:
            batch.latch.is_released = True
        batch.latch = Latch(keys, batch.holds_slot)
        self._request(batch, batch.empty_commit([]))

    def _succeed(self, batch: CallBatch) -> None:
        """Sends the responses of the finished calls of `batch`, which are now valid, and ends the batch."""
        for run in batch.finished:
            self._turn_bytes += len(run.response)
            run.is_logged = run.call.is_retry or (batch.view is not None and bool(batch.view.changed))
            is_large = len(run.response) > self._env.limits.step_bytes
            run.respond(run.response, keeps_memory=is_large)
            if is_large:
                self._release_when_sent(run)
        self._end(batch)
        if batch.view is not None and batch.view.filled_keys:
            self._waiters.on_written(batch.shard, batch.namespace, batch.view.filled_keys)

    def _release_when_sent(self, run: RunningCall) -> None:
        """Frees the memory of a call once its link has caught up. The link would drop the responses that pile up."""
        if self._node.env.network.response_bytes_waiting(NodeId(run.call.from_node)) > RESPONSE_BYTES_WAITING_MAX:
            self._call_later(LINK_POLL_SECONDS, partial(self._release_when_sent, run))
        else:
            run.meter.close()

    def _fail(self, batch: CallBatch, error: RaftCacheError) -> None:
        """Handles an error that concerns a whole batch. Its calls get the error, with two exceptions.

        If the batch has several calls and only some of them may have caused the error, they run again one by one.

        A retried call may already have committed in an earlier attempt. So if the cause is an invalid request, a
        flushed database or a split shard, the refusal goes through the Raft log. There the session replaces it with the
        earlier attempt's result, if there is one.
        """
        batch.discard_run()
        calls = batch.calls()
        if len(calls) > 1 and error.definite and not isinstance(error, (NotLeader, Unavailable, WrongShard)):
            for run in calls:
                run.alone = True
            batch.postpone_unfinished()
        elif (
            isinstance(error, (InvalidRequest, NamespaceNotFound, WrongShard))
            and calls[0].call.is_retry
            and not batch.is_refusing
        ):
            self._request(batch, batch.refusal_commit(error, self._env.limits))
            return
        else:
            for run in calls:
                run.respond(error)
        self._end(batch)

    def _end(self, batch: CallBatch) -> None:
        """Releases the batch's latch and the calls that it has held back, and starts the next batch of its slot."""
        if batch.latch is not None:
            batch.latch.is_released = True
        if batch.commit_id:
            self._set_commit_id(batch, b"")
        batch.has_ended = True
        if not batch.holds_slot:
            if batch.latch is not None:
                self._latched_reads.remove(batch)
            for run in batch.held:
                self._enqueue(run)
            return
        batches = self._batches_of_slot(batch)
        batches.remove(batch)
        batch.queue.extendleft(reversed(batch.held))
        self._maybe_start_batch(batches, batch.queue)
        if not batches:
            del self._batches[batch.shard, batch.slot, batch.namespace]
