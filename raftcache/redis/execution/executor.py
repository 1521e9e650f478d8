"""`CallExecutor`, which runs leader calls in batches, under optimistic concurrency control.

The problem
-----------
A Redis command such as HSET, a transaction or a script reads keys, and decides from them what to write. It must appear
to happen in one instant, although its writes take a round trip through the Raft log, and although plain SETs, gRPC
clients and expiry change the same keys meanwhile. One commit per call would also limit a hot key to one call per round
trip.

The design
----------
The leader of a slot runs the waiting calls one after the other in memory, and proposes their net effect as one commit.
The commit carries a condition: every key that the calls have read must be unchanged. Safety rests on that condition, so
a deposed leader with an outdated state can do no harm, and latches and queues only avoid wasted runs. Only a WATCH of
an absent key needs a further check at the leader (`BatchView.watches_hold`).

A batch passes through four stages, which are the sections of this file:

    take calls ─► run them ─► commit ─┬─ a change ──► `OptimisticCommit` ─┬─► respond
                     ▲                └─ no change ─► `CheckUnchanged` ───┤
                     └──────────────────── conflict ◄─────────────────────┘

The executor never blocks. When a batch must wait, for the log, the disk, a script or the next turn of the event loop, it
returns, and whatever it waits for makes it due again. `_advance` then finds the stage from the batch's fields. A call
that cannot continue loses its view and starts again; `reruns` lists all reasons for that.

A call that only reads is a batch by itself. It takes a read index before it runs, may run at a follower, and normally
needs no commit. An error goes back to the node that sent the call, which decides whether to retry.

Rejected alternatives
---------------------
- Locks on keys, with a task for each batch, make this code shorter. But a call that is long or waits for the disk then
  holds up its whole slot, and a prototype served blocking queues 15 % slower.
- A read index before each run would guarantee a fresh state, but cost every write a second round trip.
- Logging the commands instead of their effects would make every replica run Lua (see `runtime.slot_view`).

An example
----------
A script reads `stock`, finds 1, and sets it to 0. Meanwhile another client sends `SET stock 10`, which takes a fast
path around the executor, and reaches the log first.

1. The batch runs the script on its view, and proposes "set `stock` to 0, if it still has the version that was read".
2. The replicas apply the SET, and then find the commit's condition false. The commit changes nothing.
3. `_on_reply` passes the conflict to `RerunPolicy`, which discards the script's writes and its reply. The batch takes a
   `Latch`, so the leader now postpones other writes to the slot.
4. The script runs again, finds 10, and sets 9. This commit succeeds, and only now does the client get its reply.
"""

from functools import partial
from typing import Final

from raftcache.clock import NS_PER_SECOND
from raftcache.errors import (
    BUG,
    Contended,
    DeadlineExpired,
    InvalidRequest,
    MemoryShort,
    NamespaceNotFound,
    NotCached,
    PreconditionFailed,
    RaftCacheError,
    WrongShard,
)
from raftcache.model.ids import NodeId
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.handoff_coordinator import HandoffCoordinator
from raftcache.redis.execution.memory_queue import MemoryQueue
from raftcache.redis.execution.reruns import RerunPolicy
from raftcache.redis.execution.running_call import Fetch, RunningCall
from raftcache.redis.execution.scheduler import TURN_BYTES_MAX, BatchScheduler
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.command_table import CommandTable
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import LeaderCall, UsedKeys
from raftcache.redis.runtime.lookahead import NOT_RUN, Mispredicted
from raftcache.redis.runtime.pacing import DeferredReply, SteppedReply
from raftcache.redis.runtime.pausing import pause
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.waiters.registry import WaiterRegistry
from raftcache.shard.request import ReadIndex, Reply, failure_of
from raftcache.shard.routing.router import RESPONSE_BYTES_WAITING_MAX
from raftcache.shard.rpc.endpoint import OnResponse
from raftcache.statemachine.operations import (
    CheckUnchanged,
    CheckUnchangedResult,
    CommitPart,
    CommitResult,
    InternalResult,
    Operation,
)

LINK_POLL_SECONDS: Final = 0.02
"""The time between two checks of a congested link. At 1 Gbit/s it sends 2.5 MB meanwhile."""


class CallExecutor:
    """Runs the leader calls for the shards that this node leads, and the long reads of its own clients.

    It calls `ExecutionEnv.schedule` when it has work. Its owner must then call `turn`, and afterwards `submit`.
    """

    def __init__(self, env: ExecutionEnv, table: CommandTable, waiters: WaiterRegistry) -> None:
        self._env = env
        self._table = table
        self._scheduler = BatchScheduler(env)
        self._budget = self._scheduler.budget
        self._memory = MemoryQueue(env)
        self._handoffs = HandoffCoordinator(env, self._scheduler, waiters)
        self._reruns = RerunPolicy(env, table, self._scheduler, self._memory, self._handoffs)
        self._stamped: dict[tuple[int, int], RunningCall] = {}
        """The calls in progress that may write, by session and sequence number."""

    def turn(self) -> None:
        """Advances the batches that are due, for about `redis.turn_us` at most."""
        self._memory.resume_granted()
        self._budget.restart()
        for position in range(len(self._scheduler.due)):
            if position and self._budget.spent():
                self._env.schedule()
                break
            self._advance(self._scheduler.due.pop())

    def submit(self) -> None:
        """Submits the commits and reads that the batches have requested in this turn."""
        self._scheduler.submit()

    def _advance(self, batch: CallBatch) -> None:
        """Continues a batch until it must wait or has ended. An error that gets here fails the whole batch."""
        try:
            reply, batch.reply = batch.reply, None
            if reply is None or self._on_reply(batch, reply):
                view = batch.view or self._begin_run(batch)
                if view is not None and self._run_calls(batch, view):
                    self._commit(batch, view)
        except RaftCacheError as refusal:
            # The traceback would keep the memory of the commands in a reference cycle.
            self._fail(batch, refusal.with_traceback(None))
        except Exception as error:  # noqa: BLE001 - the supervisor of batches: a bug must not block the slot
            self._env.on_bug(error)
            self._fail(batch, RaftCacheError(BUG))

    # --- 1. Taking calls ----------------------------------------------------------------------------------------------

    def start(
        self,
        call: LeaderCall,
        done: OnResponse[bytes],
        read_index: ReadIndex | None = None,
        fetch: Fetch | None = None,
    ) -> None:
        """Starts a call. `done` later gets the encoded `LeaderResult`, or an error. With `read_index`, a read-only call
        runs at a follower too, unless it proves to need the leader. `fetch` gets its commands once they have memory.

        A retry of a call that is still in progress waits for that attempt (see `_on_stamped_outcome`).
        """
        number = None if call.stamp is None else (call.stamp.session, call.stamp.sequence)
        if number is not None and number in self._stamped:
            self._stamped[number].join(call, done, fetch)
            return
        run = RunningCall(self._env, call, done if number is None else partial(self._on_stamped_outcome, number, done))
        if number is not None:
            self._stamped[number] = run
        size = run.meter.request_bytes
        if fetch is not None:
            self._memory.wait(run, size, partial(fetch, partial(self._on_fetched, run)))
        elif run.meter.reservation.try_grow(size):
            self._admit(run, read_index)
        elif self._memory.has_space_for(run):
            self._memory.wait(run, size, partial(self._admit, run, read_index))
        else:
            run.respond(MemoryShort("too many calls are waiting for memory on the replica"))

    def expire_fields(self, call: LeaderCall, fields_max: int, done: OnResponse[bytes]) -> None:
        """Starts a small call without a stamp, which removes up to `fields_max` expired fields of each hash it reads."""
        run = RunningCall(self._env, call, done)
        run.allow_expiry(fields_max)
        self._scheduler.enqueue(run)

    def _on_fetched(self, run: RunningCall, error: RaftCacheError | None) -> None:
        if error is not None:
            run.respond(error)
            return
        run.call.deadline_ns = self._env.next_deadline_ns()  # The transfer was progress.
        self._admit(run, None)

    def _admit(self, run: RunningCall, read_index: ReadIndex | None) -> None:
        """Passes a call to the scheduler, once its commands have arrived and their memory is reserved."""
        if run.call.stamp is not None:
            self._scheduler.enqueue(run)
        elif run.call.waiter and self._handoffs.waiters.is_in_handoff(run.call):
            # An XREAD must see the batch that has woken it, so it runs like a write.
            run.allow_expiry()
            self._scheduler.enqueue(run)
        else:
            self._scheduler.run_beside(run, read_index)

    def _begin_run(self, batch: CallBatch) -> BatchView | None:
        """Returns the view for a new run of the batch, or None if the batch must wait or has ended.

        Raises: `RaftCacheError` if this node cannot serve the shard.
        """
        if not (batch.unfinished or self._scheduler.fill(batch)):
            return None
        first = batch.unfinished[0]
        if not (first.may_write or batch.is_fresh):
            # A comparison of no keys is a request for a read index.
            arguments = first.call.commands[0]
            keys = self._table.find(arguments).keys(arguments)
            self._scheduler.request(batch, CheckUnchanged([], batch.queue.namespace, keys[:1]))
            return None
        engine, now_ns = self._env.node.require_engine(), self._env.clock.monotonic_ns()
        time_ns = now_ns + batch.clock.ahead_ns
        reader = ReplicaReader(engine, batch.queue.shard, time_ns, batch.read_index, batch.namespaces_epoch())
        return batch.begin(reader, now_ns)

    # --- 2. Running them ----------------------------------------------------------------------------------------------

    def _run_calls(self, batch: CallBatch, view: BatchView) -> bool:
        """Runs the calls of a batch, and last the attempts of the clients that they wake. Returns whether the batch is
        ready to commit. Otherwise it continues later, or has ended.
        """
        while batch.unfinished or (
            batch.handoff.keys and batch.operations is None and self._handoffs.take_woken(batch, view)
        ):
            run, continues = batch.unfinished[0], True
            try:
                continues = self._run_call(batch, view, run)
            except Mispredicted:
                run.reset()
            except RaftCacheError as reason:
                continues = self._reruns.on_stopped(batch, view, reason)
            except Exception as error:  # noqa: BLE001 - the supervisor of commands: a bug must fail no other call
                self._env.on_bug(error)
                batch.unfinished.popleft().respond(Contended(BUG) if run.is_divisible else RaftCacheError(BUG))
            if not continues:
                return False
            if self._must_yield(batch, view):
                self._scheduler.make_due(batch)
                return False
        return batch.handoff.on_attempts is None and not self._reruns.maybe_rerun_for_handoff(batch, view)

    def _must_yield(self, batch: CallBatch, view: BatchView) -> bool:
        """Returns whether the batch must leave its next call, or the encoding of large responses, to a later turn."""
        if batch.unfinished:
            return self._budget.spent()
        return bool(view.keys.changed) and self._budget.response_bytes > TURN_BYTES_MAX

    def _run_call(self, batch: CallBatch, shared: BatchView, run: RunningCall) -> bool:
        """Continues `run`, the first unfinished call of `batch`. Returns True when it has finished or was left for the
        next batch, and False if the batch will continue later.

        A call's deadline bounds only its wait for its first run. Each time that it continues, it gets a new one.

        Raises: `RaftCacheError` or `Mispredicted` if the call cannot continue.
        """
        if run.failure is not None:
            raise run.failure
        call, now_ns = run.call, self._env.clock.monotonic_ns()
        if now_ns >= call.deadline_ns and not run.has_begun:
            raise DeadlineExpired(
                f"the deadline passed while the command was queued behind other commands on slot {call.slot}"
            )
        run.has_begun, call.deadline_ns = True, now_ns + self._env.settings.deadline_ns
        if run.view is None and shared.in_flight_keys:
            batch.overlap.check_call(self._table, shared, call)
        view = run.view or run.begin(shared)
        shared.reader.wait_for_pages = partial(self._suspend, batch, run, view) if view.may_suspend else None
        if run.has_next_command() and batch.is_full(shared, 0 if call.waiter else now_ns):
            batch.postpone_unfinished()
            return True
        if not self._run_commands(batch, run, view):
            return False
        if call.waiter:
            self._handoffs.waiters.on_attempt(call)
        if view.filled_keys:
            self._handoffs.on_filled(batch, view)
        if call.wants_keys:
            view.result.used_keys = UsedKeys.of(view.seen_keys(), view.keys.changed)
        run.end(view)
        batch.finish_call()
        self._budget.response_bytes += len(run.response)
        return True

    def _run_commands(self, batch: CallBatch, run: RunningCall, view: SlotView) -> bool:
        """Runs the remaining commands of a call. Returns False if one of them must wait, or the turn's time is spent."""
        while run.has_next_command():
            if run.steps is None:
                if view.filled_keys and run.is_between_parts():
                    self._handoffs.on_filled(batch, view)
                view.position, view.protocol, view.is_one_way = len(run.replies), run.call.protocol, False
                reply = self._table.run(view, run.call.commands[view.position])
                if isinstance(reply, DeferredReply):
                    reply.start(partial(self._on_deferred_reply, batch, run))
                    return False
                if isinstance(reply, SteppedReply):
                    run.steps = reply
                else:
                    run.add_reply(reply)
                run.check_last_command()
            if run.steps is not None and not self._run_steps(batch, run, view, run.steps):
                return False
            if run.has_next_command() and self._budget.time.spent():
                self._scheduler.make_due(batch)
                return False
        return True

    def _run_steps(self, batch: CallBatch, run: RunningCall, view: SlotView, steps: SteppedReply) -> bool:
        """Continues a long command until it ends, is suspended or has spent the turn. Returns whether it has ended."""
        reply = steps.run_until(lambda: view.is_suspended or self._budget.time.spent())
        if reply is not steps:
            run.steps = None
            run.add_reply(reply)
        elif view.is_suspended:
            view.on_resumed = partial(self._continue_steps, batch, run, view)
        else:
            self._pause(batch)
        return reply is not steps

    def _pause(self, batch: CallBatch) -> None:
        """Leaves the rest of a long command or commit to the next turn, which will be a short one."""
        self._budget.has_paused = True
        self._scheduler.make_due(batch)

    def _on_deferred_reply(self, batch: CallBatch, run: RunningCall, reply: object) -> None:
        """Records the reply of a command that finished asynchronously, such as a script, and continues the batch."""
        if isinstance(reply, RaftCacheError):
            run.failure = reply
        elif reply is not NOT_RUN:
            try:
                run.add_reply(reply)
            except RaftCacheError as failure:
                run.failure = failure
        if self._budget.spent():
            self._scheduler.make_due(batch)
        else:
            # Continue immediately. Otherwise each script of a batch would cost an event-loop iteration.
            self._advance(batch)

    def _suspend(self, batch: CallBatch, run: RunningCall, view: SlotView) -> None:
        """Pauses the running command until its pages are loaded. Raises: `NotCached` between commands; `Unavailable`."""
        run.read_ahead.request(self._table, view.batch.reader, len(run.replies), self._budget.time)
        view.is_suspended = True
        self._env.node.env.prefetcher.wait(partial(self._resume, view), self._env.next_deadline_ns())
        if not pause():
            raise NotCached("the command needs a page that is being read from the disk")

    def _resume(self, view: SlotView) -> None:
        view.resume()
        self._env.schedule()

    def _continue_steps(self, batch: CallBatch, run: RunningCall, view: SlotView) -> None:
        if run.view is view and run.steps is not None:
            self._scheduler.make_due(batch)

    # --- 3. Committing ------------------------------------------------------------------------------------------------

    def _commit(self, batch: CallBatch, view: BatchView) -> None:
        """Requests the next of the batch's `final_operations`, or sends the responses if there is none. The parts of a
        large commit are requested one at a time, so that the shard's other writes continue between them.

        Raises: `RaftCacheError` if this node no longer leads the shard, or the commit exceeds a limit.
        """
        operations = batch.operations
        if operations is None:
            view.reader.report_hits()
            operations = batch.final_operations(view, self._env.limits) if batch.finished else iter(())
        for operation in operations:
            if operation is not None:
                batch.operations = operations if isinstance(operation, CommitPart) else None
                self._request_final(batch, view, operation)
                return
            if self._budget.time.spent():
                batch.operations = operations
                self._pause(batch)
                return
        self._succeed(batch)

    def _request_final(self, batch: CallBatch, view: BatchView, operation: Operation) -> None:
        """Requests one of `final_operations`, and lets the slot's next batch begin if it may overlap this one."""
        if batch.operations is None and (early_ns := batch.clock.time_left_ns(self._env.clock.monotonic_ns())) > 0:
            batch.operations = iter([operation])
            self._env.loop.call_later(early_ns / NS_PER_SECOND, partial(self._scheduler.make_due, batch))
            return
        view.reader.check_replica()
        self._scheduler.request(batch, operation)
        batch.overlap.earlier = []
        if batch.latch is None and not batch.commit_id and not any(run.forbids_overlap for run in batch.finished):
            batch.overlap.keys = set(view.keys.changed if batch.is_committing else view.keys.stored)
            self._scheduler.maybe_start_batch(batch.queue)

    def _on_reply(self, batch: CallBatch, reply: Reply) -> bool:
        """Handles the result of the commit or read that `batch` requested last. Returns True if the batch must now run
        its calls, for the first time or again, or request the next part of its commit.

        Raises: `RaftCacheError` if the operation has failed, or the batch has had too many conflicts.
        """
        result, view = reply.result, batch.view
        if isinstance(result, InternalResult):
            return True  # A part of the commit is in the log.
        if not isinstance(result, (CommitResult, CheckUnchangedResult, Contended)):
            raise failure_of(reply) or RaftCacheError(BUG)
        was_fresh, batch.is_fresh = batch.is_fresh, True
        if not batch.finished:
            return True  # The batch has got its read index, or its latch.
        has_succeeded = not isinstance(result, Contended) and result.succeeded
        if not (has_succeeded and (batch.is_committing or view is None or view.watches_hold([]))):
            assert view is not None, "a commit without conditions has had a conflict"
            return self._reruns.on_check_failed(batch, view, was_fresh=was_fresh)
        if isinstance(result, CommitResult) and result.cached_reply is not None:
            if len(batch.finished) > 1:
                raise Contended("the only call with a stamp has taken effect before, and the others have not")
            batch.finished[0].response = result.cached_reply
        if view is not None and not batch.is_committing:
            view.reader.check_replica()
        self._succeed(batch)
        return False

    # --- 4. Responding ------------------------------------------------------------------------------------------------

    def _succeed(self, batch: CallBatch) -> None:
        """Sends the responses of the finished calls of `batch`, which are now valid, and ends the batch."""
        view = batch.view
        for run in batch.finished:
            self._budget.response_bytes += len(run.response)
            run.is_logged = run.call.is_retry or (view is not None and bool(view.keys.changed))
            is_large = len(run.response) > self._env.limits.step_bytes
            run.respond(run.response, keeps_memory=is_large)
            if is_large:
                self._release_when_sent(run)
        self._scheduler.end(batch)
        if view is not None and view.filled_keys:
            self._handoffs.waiters.on_written(batch.queue.shard, batch.queue.namespace, view.filled_keys)

    def _release_when_sent(self, run: RunningCall) -> None:
        """Frees the memory of a call once its link has caught up. The link would drop the responses that pile up."""
        if self._env.node.env.network.response_bytes_waiting(NodeId(run.call.from_node)) > RESPONSE_BYTES_WAITING_MAX:
            self._env.loop.call_later(LINK_POLL_SECONDS, partial(self._release_when_sent, run))
        else:
            run.meter.close()

    def _fail(self, batch: CallBatch, error: RaftCacheError) -> None:
        """Handles an error that concerns a whole batch. Its calls get the error, unless they run again one by one.

        A retried call may already have committed in an earlier attempt, and its sender would conclude from an invalid
        request, a false precondition, a flushed database or a split shard that none has. So such a refusal goes through
        the Raft log. There the session replaces it with the earlier attempt's result, if there is one.
        """
        batch.discard_run()
        if not self._reruns.maybe_rerun_alone(batch, error):
            is_final = isinstance(error, (InvalidRequest, PreconditionFailed, NamespaceNotFound, WrongShard))
            if is_final and batch.unfinished[0].call.is_retry and not batch.is_refusing:
                self._scheduler.request(batch, batch.refusal_commit(error, self._env.limits))
                return
            for run in batch.calls():
                run.respond(error)
        self._scheduler.end(batch)

    def _on_stamped_outcome(
        self, number: tuple[int, int], done: OnResponse[bytes], outcome: bytes | RaftCacheError
    ) -> None:
        """Passes on the outcome of a call that may write. A retry that has waited for it gets the same response if the
        log holds that. Otherwise the retry runs too, because a third attempt may have committed.
        """
        run = self._stamped.pop(number)
        done(outcome)
        if run.retry is not None:
            retry, on_retried, fetch = run.retry
            if run.is_logged:
                on_retried(outcome)
            else:
                retry.deadline_ns = self._env.next_deadline_ns()
                self.start(retry, on_retried, fetch=fetch)
