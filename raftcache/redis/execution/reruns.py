"""Every reason for which a leader call runs again, and what happens to it in each case.

A run changes nothing but its own view. So whenever a call cannot continue, the simplest thing is to drop that view and
to start again later. The reasons differ in how much is dropped, and in what the call waits for.

While a call runs (`RerunPolicy.on_stopped`):

    reason               what has happened                       who runs again, and when
    `KeyInFlight`        an earlier batch is committing the key  the call, after that batch
    `KeyClaimed`         a woken client must go first            the call, after this batch
    `MemoryShort`        other calls hold the memory             the call, when it has twice as much
    `NotCached`          a page must be read from the disk       the call, when the page is loaded
    `FieldsDue`          a read meets an expired field           the call, as a write that logs the expiry
    `CollectionChanged`  a collection changed between two pages  the batch, as after a conflict

A combined call holds the commands of different clients, and the first four reasons usually concern only one of them. So
the call is rejected with `Contended`, and its node sends the commands again singly. The same happens if one of them turns
out to be slow or to have a large reply. The call does wait if all its commands need the same key, or if it is a retry.

After the calls have run:

    `maybe_rerun_for_handoff`  a suspended call has filled a key      the call, in its slot's queue
    `on_check_failed`          a key that was read has changed        the batch, normally under a latch
    `maybe_rerun_alone`        a commit of several calls is rejected  each call, in a batch of its own

The executor handles two further reasons itself, because there is nothing to decide:

    `Mispredicted`       a speculative script guessed a wrong reply  the call, immediately and without speculation
    `CallBatch.is_full`  the batch has reached a limit               the unfinished calls, in the next batch

Other calls of the slot may overtake a call that waits. No client notices that, because a connection has only one call
per slot in flight.

A batch gives up at its `CONFLICTS_MAX`th conflict, with `Contended`. The client does not see that error: its node sends
the call again, until `redis.deadline_ms` has passed.
"""

from functools import partial
from typing import Final

from raftcache.errors import (
    CollectionChanged,
    Contended,
    FieldsDue,
    KeyClaimed,
    KeyInFlight,
    MemoryShort,
    NotCached,
    NotLeader,
    RaftCacheError,
    Unavailable,
    WrongShard,
)
from raftcache.redis.execution.batch import CallBatch
from raftcache.redis.execution.handoff_coordinator import HandoffCoordinator
from raftcache.redis.execution.memory_queue import MemoryQueue
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.execution.scheduler import BatchScheduler
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.command_table import CommandTable
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.shard.request import Latch

CONFLICTS_MAX: Final = 4
"""A batch of leader calls fails after this many conflicts, so that the slot's next calls can run."""
RESTARTS_MAX: Final = 6
"""How often a call begins again for a page. A command on one element of a large collection needs fewer pages in a row."""


class RerunPolicy:
    """Prepares calls and batches for another run, and arranges for that run to begin."""

    def __init__(
        self,
        env: ExecutionEnv,
        table: CommandTable,
        scheduler: BatchScheduler,
        memory: MemoryQueue,
        handoffs: HandoffCoordinator,
    ) -> None:
        self._env = env
        self._table = table
        self._scheduler = scheduler
        self._memory = memory
        self._handoffs = handoffs

    # --- While a call runs --------------------------------------------------------------------------------------------

    def on_stopped(self, batch: CallBatch, view: BatchView, reason: RaftCacheError) -> bool:
        """Handles the error that has stopped the first unfinished call of `batch`. Any error that is no reason for a
        rerun fails that call, and no other. Returns whether the batch continues now.

        Raises: `RaftCacheError` if the whole batch fails.
        """
        run = batch.unfinished[0]
        if self._would_hold_up_others(view, run, reason):
            batch.unfinished.popleft().respond(Contended("a command of the combined call has to wait"))
        elif isinstance(reason, KeyInFlight):
            self._wait_for_commit(batch, view, run)
        elif isinstance(reason, KeyClaimed):
            # A pipeline begins again immediately instead, and ends before the part that needs the key.
            if not run.maybe_cut():
                batch.overlap.waiting.append(batch.unfinished.popleft())
        elif isinstance(reason, MemoryShort):
            return self._wait_for_memory(batch, run)
        elif isinstance(reason, NotCached):
            return self._wait_for_pages(batch, view, run)
        elif isinstance(reason, FieldsDue) and batch.read_index is None:
            batch.discard_run()
            run.allow_expiry()
            batch.overlap.waiting.append(batch.unfinished.popleft())
            self._scheduler.end(batch)
            return False
        elif isinstance(reason, CollectionChanged) and run.view is not None:
            self._on_conflict(batch, run.view.stored_keys())
            return False
        elif run.alone:
            raise reason
        else:
            batch.unfinished.popleft().respond(reason)
        return True

    def _would_hold_up_others(self, view: BatchView, run: RunningCall, reason: RaftCacheError) -> bool:
        """Returns whether waiting for `reason` would delay clients of a combined call that need not wait. A call that has
        begun a handoff is treated as a pipeline, so that it keeps its place in the handoff.
        """
        if not run.is_divisible or run.has_woken_client(view):
            return False
        if isinstance(reason, (KeyInFlight, KeyClaimed)):
            return len(set(self._table.keys_of(run.call))) > 1
        return isinstance(reason, (MemoryShort, NotCached))

    def _wait_for_commit(self, batch: CallBatch, view: BatchView, run: RunningCall) -> None:
        """Sets the call aside until the batch whose key it needs has ended. If that happens twice, its next batch
        overlaps no other, so that a stream of commits on the key cannot starve it.
        """
        awaited = next(each for each in batch.overlap.earlier if each.keys is view.awaited_keys)
        if run.failure is not None:  # Only a script reports the key in this way.
            awaited.scripts.add(run.call.commands[len(run.replies)][1])
        batch.unfinished.popleft().reset()
        run.forbids_overlap, run.has_waited = run.has_waited, True
        (batch.queue.calls if awaited.has_ended else awaited.waiting).append(run)

    def _wait_for_memory(self, batch: CallBatch, run: RunningCall) -> bool:
        """Releases the call's memory, and restarts the call when it can have twice as much. Doubling keeps the number of
        runs small even for a very large call.
        """
        size = 2 * run.meter.held_bytes
        if not batch.holds_slot and batch.latch is None:
            batch.discard_run()
            self._memory.wait(run, size, partial(self._scheduler.make_due, batch))
            return False
        # A latched read ends, and so gives up its latch, because a call that waits for the latch may hold the memory.
        batch.unfinished.popleft().reset()
        self._memory.wait(run, size, partial(self._scheduler.enqueue, run))
        return True

    def _wait_for_pages(self, batch: CallBatch, view: BatchView, run: RunningCall) -> bool:
        """Has the call begin again when its pages are loaded, so that the slot's other calls continue meanwhile.

        That takes quadratic time if each run finds just one more page. So after `RESTARTS_MAX` runs the call gets a
        batch of its own beside the slot, where its commands are *suspended* at a missing page instead.
        """
        # A pipeline that has woken a client keeps its place in the handoff, and ends before the part that needs the page.
        if run.has_woken_client(view) and run.maybe_cut():
            return True
        run.read_ahead.request(self._table, view.reader, len(run.replies), self._scheduler.budget.time)
        run.read_ahead.restarts += 1
        prefetcher, deadline_ns = self._env.node.env.prefetcher, self._env.next_deadline_ns()
        if not batch.holds_slot:
            run.may_suspend = run.read_ahead.restarts >= RESTARTS_MAX
            batch.discard_run()
            prefetcher.wait(partial(self._scheduler.make_due, batch), deadline_ns)
            return False
        run.reset()
        if self._handoffs.maybe_wait_for_pages(batch, run, deadline_ns):
            return False
        prefetcher.wait(partial(self._on_pages_loaded, batch.unfinished.popleft()), deadline_ns)
        return True

    def _on_pages_loaded(self, run: RunningCall) -> None:
        if run.read_ahead.restarts >= RESTARTS_MAX and not run.may_suspend:
            run.may_suspend = True
            self._scheduler.run_beside(run)
        else:
            self._scheduler.enqueue(run)

    # --- After the calls have run -------------------------------------------------------------------------------------

    def maybe_rerun_for_handoff(self, batch: CallBatch, view: BatchView) -> bool:
        """Moves a suspended call that has filled a blocked client's key to its slot's queue, because only there can it
        hand the element off. Returns whether it did. This happens once: the call then runs on the pages that it has just
        loaded, and if they are gone, it does without a handoff.
        """
        if batch.holds_slot or not batch.finished or batch.operations is not None:
            return False
        run, waiters = batch.finished[0], self._handoffs.waiters
        if run.alone or run.has_tried_handoff or not waiters.waited_keys(batch.handoff, view.filled_keys):
            return False
        run.has_tried_handoff, run.may_suspend = True, False
        batch.discard_run()
        self._move_to_slot(batch)
        return True

    def on_check_failed(self, batch: CallBatch, view: BatchView, *, was_fresh: bool) -> bool:
        """Handles a commit or comparison which has found that a key has changed since the batch read it. `was_fresh` is
        `CallBatch.is_fresh` during the run. Returns whether the batch runs again now.

        Raises: `Contended` after too many conflicts.
        """
        if not (was_fresh or batch.is_committing):
            # The replica may just have been behind. The comparison has brought a read index, so it no longer is.
            return self._discard_or_end(batch)
        batch.clock.on_conflict(view.keys.ttl_ms, self._env.clock.monotonic_ns())
        self._on_conflict(batch, set(view.keys.stored))
        return False

    def _on_conflict(self, batch: CallBatch, keys: set[bytes]) -> None:
        """Makes the batch run again under a `Latch`, which delays the writes that could cause another conflict. An empty
        commit takes the latch, so that the writes which are in the log already are applied first.

        A read beside the slot latches only its `keys`. If that does not help, it joins the slot's queue.
        """
        if not self._discard_or_end(batch):
            return
        if not batch.holds_slot:
            if batch.latch is not None or batch.unfinished[0].may_write:
                self._move_to_slot(batch)
                return
            batch.overlap.keys, batch.read_index = keys, None
            self._scheduler.latched_reads.append(batch)
        batch.conflicts += 1
        if batch.conflicts == CONFLICTS_MAX:
            raise Contended("other clients keep changing the keys that the command reads")
        if batch.latch is not None:
            batch.latch.is_released = True
        batch.latch = Latch(keys, batch.holds_slot)
        self._scheduler.request(batch, batch.empty_commit([]))

    def maybe_rerun_alone(self, batch: CallBatch, error: RaftCacheError) -> bool:
        """Returns the calls of a failed batch to the queue, to run one by one, if only some of them may have caused
        `error`, such as an exceeded quota. Each then gets the outcome that it would have got alone. Returns whether it did.
        """
        calls = batch.calls()
        if len(calls) <= 1 or not error.definite or isinstance(error, (NotLeader, Unavailable, WrongShard)):
            return False
        for run in calls:
            run.alone = True
        batch.postpone_unfinished()
        return True

    def _discard_or_end(self, batch: CallBatch) -> bool:
        """Discards the run of `batch`, and returns whether it may run again. If the slot has other batches, it ends
        instead, and its calls wait until those have ended.
        """
        batch.discard_run()
        if len(batch.queue.batches) <= 1:
            batch.overlap.earlier = []
            if batch.holds_slot:  # A latched read keeps its keys, because running batches of the slot refer to them.
                batch.overlap.keys = None
            return True
        for run in reversed(batch.unfinished):
            run.forbids_overlap = True
            batch.overlap.waiting.appendleft(run)
        self._scheduler.end(batch)
        return False

    def _move_to_slot(self, batch: CallBatch) -> None:
        """Ends a batch that has run beside its slot, and appends its call to the slot's queue."""
        self._scheduler.end(batch)
        self._scheduler.enqueue(batch.unfinished.popleft())
