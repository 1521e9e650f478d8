"""Decides when a batch of leader calls begins, and in which order the batches get the event loop.

Each slot of each namespace has one queue of calls, and one running batch at a time. A call that only reads, or that keeps
waiting for the disk, runs beside those batches, so that it holds up no write. Users and namespaces take turns.
"""

from typing import Final

from raftcache.flow_control.fair_queue import FairQueue
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.redis.execution.batch import CallBatch, LeaderCallQueue
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.shard.request import ReadIndex, Reply, Request
from raftcache.statemachine.operations import CommitPart, Operation

BATCHES_PER_SLOT_MAX: Final = 16
"""The most batches of one slot in progress. Under load, a new one can then start after about a sixteenth of the time
that a commit takes.
"""
TURN_BYTES_MAX: Final = 4 << 20
"""The maximum bytes of responses that one event-loop iteration produces. The limits on the memory of connections are
checked only between iterations.
"""
SHORT_TURN_DIVISOR: Final = 5
"""A long command or commit continues with this fraction of the time budget, because a short call that comes meanwhile
needs about ten iterations of the event loop.
"""


class ExecutorBudget:
    """The time and the bytes of responses that the batches may use in one iteration of the event loop."""

    def __init__(self, env: ExecutionEnv) -> None:
        self.whole = TimeBudget(env.clock, env.settings.turn_ns)
        self.short = TimeBudget(env.clock, env.settings.turn_ns // SHORT_TURN_DIVISOR)
        self.time = self.whole
        """The budget of this iteration: `short` if a long command or commit has paused in the last, else `whole`."""
        self.has_paused = False
        """Whether a long command or commit has spent the time of this iteration."""
        self.response_bytes = 0
        """The bytes of the responses that this iteration has produced or sent."""

    def restart(self) -> None:
        self.time = self.short if self.has_paused else self.whole
        self.response_bytes, self.has_paused = 0, False
        self.time.restart()

    def spent(self) -> bool:
        return self.response_bytes > TURN_BYTES_MAX or self.time.spent()


class BatchScheduler:
    """The batches in progress on one node. A batch is either *due*, which means that it can continue, or it waits for
    something that will make it due.
    """

    def __init__(self, env: ExecutionEnv) -> None:
        self.due: FairQueue[CallBatch] = FairQueue()
        self.budget = ExecutorBudget(env)
        self.queues: dict[tuple[int, int, int], LeaderCallQueue] = {}
        """The queues that have a batch in progress, by shard, slot and namespace."""
        self.latched_reads: list[CallBatch] = []
        """The batches that run beside their slot under a latch. The slot's calls wait for their keys as for a commit."""
        self._env = env
        self._requests: list[Request] = []

    def make_due(self, batch: CallBatch) -> None:
        self.due.add(batch, batch.group)
        self._env.schedule()

    # --- The beginning and the end of a batch -------------------------------------------------------------------------

    def enqueue(self, run: RunningCall) -> None:
        """Appends a call to the queue of its slot."""
        call = run.call
        place = call.shard, call.slot, call.namespace
        queue = self.queues[place] = self.queues.get(place) or LeaderCallQueue(call)
        queue.calls.append(run)
        if call.waiter and queue.batches:
            queue.batches[-1].handoff.stop_waiting_for((call.from_node, call.waiter))
        self.maybe_start_batch(queue)

    def run_beside(self, run: RunningCall, read_index: ReadIndex | None = None) -> None:
        """Starts a batch for this call alone, for which the other calls of its slot do not wait."""
        queue = LeaderCallQueue(run.call)
        queue.calls.append(run)
        batch = CallBatch(queue, holds_slot=False)
        batch.read_index, batch.is_fresh = read_index, read_index is not None
        self.make_due(batch)

    def maybe_start_batch(self, queue: LeaderCallQueue) -> None:
        """Starts the next batch of a slot, if calls wait and the batches in progress allow it."""
        batches = queue.batches
        if not queue.calls or len(batches) >= BATCHES_PER_SLOT_MAX:
            return
        if batches and (batches[-1].overlap.keys is None or queue.calls[0].forbids_overlap):
            return
        batches.append(CallBatch(queue))
        self.make_due(batches[-1])

    def fill(self, batch: CallBatch) -> bool:
        """Gives a new batch its calls. Returns False and ends the batch if the first call must wait for earlier batches."""
        queue, overlap = batch.queue, batch.overlap
        overlap.earlier = [each.overlap for each in queue.batches[:-1]]
        if overlap.earlier and queue.calls[0].forbids_overlap:
            self.end(batch)
            return False
        batch.take_calls()
        for read in self.latched_reads:
            if batch.holds_slot and read.queue.slot == queue.slot and read.queue.namespace == queue.namespace:
                overlap.earlier.append(read.overlap)
        return True

    def end(self, batch: CallBatch) -> None:
        """Releases the batch's latch and the calls that wait for it, and starts the next batch of its slot."""
        if batch.latch is not None:
            batch.latch.is_released = True
        if batch.commit_id:
            self._set_commit_id(batch, b"")
        batch.overlap.has_ended = True
        if not batch.holds_slot:
            if batch.latch is not None:
                self.latched_reads.remove(batch)
            for run in batch.overlap.waiting:
                self.enqueue(run)
            return
        queue = batch.queue
        queue.batches.remove(batch)
        queue.calls.extendleft(reversed(batch.overlap.waiting))
        self.maybe_start_batch(queue)
        if not queue.batches:
            del self.queues[queue.shard, queue.slot, queue.namespace]

    # --- Waiting for the shard ----------------------------------------------------------------------------------------

    def request(self, batch: CallBatch, operation: Operation) -> None:
        """Queues a commit or a read for `submit`. The batch becomes due when `CallBatch.reply` has arrived."""
        request = Request(batch, operation, batch.queue.slot, self._env.next_deadline_ns(), batch.queue.shard)
        request.stall_timeout_ns = self._env.settings.deadline_ns
        if isinstance(operation, CommitPart):
            self._set_commit_id(batch, operation.commit_id)
            request.written_namespace = batch.queue.namespace
        else:
            request.latch = batch.latch
            if batch.view is not None and batch.view.watched_absent:
                request.precondition = batch.view.watches_hold
        request.local_only = operation.writes() or batch.read_index is None
        request.namespaces_epoch = batch.namespaces_epoch()
        batch.is_committing = operation.writes()
        self._requests.append(request)

    def submit(self) -> None:
        """Submits the queued commits and reads as one list, so that they share log entries and read rounds."""
        if self._requests:
            requests, self._requests = self._requests, []
            self._env.submitter.submit(requests, self)

    def deliver(self, replies: list[Reply]) -> None:
        """Receives the replies to commits and reads. Their batches continue in the next event-loop iteration."""
        for reply in replies:
            batch: CallBatch = reply.token
            batch.reply = reply
            self.make_due(batch)

    def _set_commit_id(self, batch: CallBatch, commit_id: bytes) -> None:
        """Lists the batch's commit in `Env.open_commits`, in place of its earlier one. An empty id only removes that."""
        open_commits = self._env.node.env.open_commits
        if commit_id != batch.commit_id:
            open_commits.pop(batch.commit_id, None)
        batch.commit_id = commit_id
        if commit_id:
            open_commits.setdefault(commit_id, 0)
