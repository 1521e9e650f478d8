"""`CallBatch`: the leader calls that commit together, and the operations that make their responses valid.

A batch takes the calls that wait when it begins. No timer holds it back, so a lone call is never delayed, and batches
grow by themselves under load. No later call joins it, because the time and the read index of a batch must be later than
the arrival of each of its calls. The exception is a woken client (see `handoff_coordinator`), whose command has arrived earlier.

The calls run one after the other, and each sees the writes of those before it. So no response is valid before the whole
batch has been committed, or its reads have been confirmed. To keep that wait short, a batch is bounded by its calls,
its memory and its time.

A retried call is alone in its batch, and commits even if it changes nothing. Only the log knows whether an earlier
attempt has taken effect, and with which replies.
"""

from collections import deque
from collections.abc import Iterator
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.config.settings import LimitsSection
from raftcache.errors import RaftCacheError
from raftcache.node.replica_reader import ReplicaReader
from raftcache.redis.execution.commit_builder import CommitBuilder
from raftcache.redis.execution.overlap import Overlap
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.protocol.replies import error_text
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.leader_call import LeaderCall, LeaderResult
from raftcache.redis.runtime.leader_codec import encode_leader_result
from raftcache.redis.waiters.handoff import Handoff, WaiterId
from raftcache.shard.request import Latch, ReadIndex, Reply
from raftcache.statemachine.model.limits import COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.operations import CheckUnchanged, DeleteOnlyCommit, Operation, SessionStamp
from raftcache.statemachine.operations.operation import REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.operations.optimistic_commit import version_tag_of
from raftcache.statemachine.tables.namespaces import DESPITE_SUSPENSION

BATCH_CALLS_MAX: Final = 256
"""The most leader calls that commit together. Each replica caches their replies in one step of about 1 ms."""
BATCH_BYTES: Final = 1 << 20
"""A batch starts no further call once its finished calls hold this much memory."""
BATCH_KEYS: Final = 1024
"""A batch starts no further call once its read keys, changed keys and changed pages add up to this number. So the commit
of small calls needs no parts.
"""
COMPARED_STEPS_MAX: Final = 4
"""One read compares at most this many times `limits.step_records` keys. More are compared by a commit, in steps."""
BATCH_NS: Final[int] = 50 * NS_PER_MS
"""How long a batch may keep starting commands, so that slow calls do not delay the responses of the quick ones before
them. The batch's first call is exempt.
"""
_LACKS_REPLIES: Final = encode_leader_result(LeaderResult([], [], lacks_replies=True))


class LeaderCallQueue:
    """The calls that wait for one slot of one namespace, and the batches of that slot that are in progress."""

    def __init__(self, call: LeaderCall) -> None:
        self.shard = call.shard
        self.slot = call.slot
        self.namespace = call.namespace
        self.calls: deque[RunningCall] = deque()
        """The calls that are in no batch yet, oldest first."""
        self.batches: list[CallBatch] = []
        """Oldest first. Only the last may be running; the others wait for their commits."""


class BatchClock:
    """The time as of which a batch runs. Normally that is the moment at which the run begins.

    If a run reads so many keys with a TTL that one of them expires before each commit, it would never succeed. After
    such a conflict the batch therefore runs as of a later time, and holds its commit back until that time has come.
    """

    def __init__(self) -> None:
        self.begun_ns = 0
        """The monotonic time at which the last run began."""
        self.ahead_ns = 0
        """How far the time of a run lies ahead of its beginning. Keys that expire by then count as absent."""
        self._run_ns = 0
        """The time from the start of the last run until its commit or check was ready to be sent, or 0."""

    def start_run(self, now_ns: int) -> None:
        self.begun_ns, self._run_ns = now_ns, 0

    def time_left_ns(self, now_ns: int) -> int:
        """Returns how long the commit or check, which is ready now, must wait until the time of its run has come."""
        self._run_ns = self._run_ns or now_ns - self.begun_ns
        return self.begun_ns + self.ahead_ns - now_ns

    def on_conflict(self, ttl_ms: int, now_ns: int) -> None:
        """Sets `ahead_ns` for the next run. `ttl_ms` is the shortest TTL that the failed run has seen. If it has passed,
        an expiry may have caused the conflict, so the next run looks ahead by twice the duration of the failed one.
        """
        has_expired = 0 < ttl_ms * NS_PER_MS <= now_ns - self.begun_ns
        self.ahead_ns = 2 * self._run_ns if has_expired else 0


class CallBatch:
    """Leader calls on one slot and namespace that commit together. A call that cannot write is a batch by itself."""

    def __init__(self, queue: LeaderCallQueue, *, holds_slot: bool = True) -> None:
        """Creates an empty batch, which takes its calls from `queue` when it begins. `queue` must not be empty."""
        self.queue = queue
        self.holds_slot = holds_slot
        """Whether the other calls of the slot wait for this batch. It is False for a read-only or suspended call, which
        runs *beside* the slot's batches and has a `queue` of its own.
        """
        self.group = f"{queue.namespace} {queue.calls[0].call.user}"
        """The batches of different groups take turns."""
        self.overlap = Overlap()
        self.handoff = Handoff(queue.shard, queue.namespace)
        self.clock = BatchClock()

        # The run:
        self.unfinished: deque[RunningCall] = deque()
        """The calls of this batch that have not run to their end. Only the first may be running."""
        self.finished: list[RunningCall] = []
        """The calls that have run to their end on `view`, in order."""
        self.view: BatchView | None = None
        """The slot's keys with the uncommitted writes of the finished calls applied, or None before the calls run."""
        self.is_fresh = False
        """Whether the replica's state is known to hold every write that was acknowledged before the calls arrived."""
        self.read_index: ReadIndex | None = None
        """The read index that a read-only call has brought along, with which it also runs at a follower."""
        self.conflicts = 0
        """The number of times that the calls had to run again, because another write changed keys that they had read. A
        read-only run without a read index does not count, since it may just have read stale data.
        """
        self.latch: Latch | None = None
        """Delays the writes that could cause another conflict. The batch takes it after its first conflict."""

        # The commit:
        self.operations: Iterator[Operation | None] | None = None
        """What is left of `final_operations`, or None unless the commit is being built."""
        self.commit_id = b""
        """The batch's item of `Env.open_commits` if it commits in parts, or b""."""
        self.is_committing = False
        """Whether the operation last submitted for the batch writes to the log, as opposed to only reading."""
        self.is_refusing = False
        """Whether the operation last submitted for the batch is a `refusal_commit`, which only records an error."""
        self.reply: Reply | None = None
        """The reply to the operation last submitted for the batch, until the executor has handled it."""

    def take_calls(self) -> None:
        """Moves the oldest calls of the queue into the batch, as many as may commit together."""
        queue, calls = self.queue.calls, self.unfinished
        calls.append(queue.popleft())
        if not (calls[0].alone or calls[0].is_trial):
            while queue and not (queue[0].alone or queue[0].is_trial) and len(calls) < BATCH_CALLS_MAX:
                if self.overlap.earlier and queue[0].forbids_overlap:
                    break
                calls.append(queue.popleft())

    def take_attempts(self) -> None:
        """Moves the attempts of the woken clients from the queue into the batch, the oldest client's first."""
        queue = self.queue.calls
        attempts: dict[WaiterId, RunningCall] = {}
        for _ in range(len(queue)):
            run = queue.popleft()
            waiter = run.call.from_node, run.call.waiter
            if waiter in self.handoff.woken and waiter not in attempts and not run.alone:
                attempts[waiter] = run
            else:
                queue.append(run)
        self.unfinished.extend([attempts[each] for each in self.handoff.woken if each in attempts])
        self.handoff.woken = {}

    def begin(self, reader: ReplicaReader, now_ns: int) -> BatchView:
        """Starts a run of the batch's calls. Returns a new view for them, which reads keys through `reader`."""
        view = self.view = BatchView(reader, [run.call for run in self.unfinished])
        view.in_flight_keys = [each.keys for each in self.overlap.earlier if each.keys]
        self.clock.start_run(now_ns)
        return view

    def namespaces_epoch(self) -> int:
        """Returns the oldest namespace epoch of the batch's calls."""
        calls = self.calls()
        return DESPITE_SUSPENSION if calls[0].is_trial else min([run.call.namespaces_epoch for run in calls])

    def is_full(self, view: BatchView, now_ns: int) -> bool:
        """Returns whether the batch has reached a limit. Its first call always runs, so that it makes progress."""
        return bool(self.finished) and (
            view.held_bytes >= BATCH_BYTES
            or len(view.keys.stored) + len(view.keys.changed) + view.changed_pages >= BATCH_KEYS
            or now_ns >= self.clock.begun_ns + BATCH_NS
        )

    def finish_call(self) -> None:
        """Moves the running call, which has ended without an error, from `unfinished` to `finished`."""
        self.finished.append(self.unfinished.popleft())

    def postpone_unfinished(self) -> None:
        """Returns the unfinished calls to the head of the queue, in order. One that has begun will begin again."""
        while self.unfinished:
            run = self.unfinished.pop()
            run.reset()
            self.queue.calls.appendleft(run)

    def discard_run(self) -> None:
        """Discards the batch's uncommitted writes and its responses, so that all its calls run again."""
        if self.unfinished:
            self.unfinished[0].reset()
        for run in reversed(self.finished):
            run.reset()
            self.unfinished.appendleft(run)
        self.finished, self.view, self.operations = [], None, None

    def final_operations(self, view: BatchView, limits: LimitsSection) -> Iterator[Operation | None]:
        """Returns the operations that must succeed, one after the other, before the responses of the finished calls are
        valid. None stands for a place to pause. No further call may run in this batch afterwards.

        They are a commit if the calls have changed something, are a retry, or delay other writes with a `Latch`.
        Otherwise a linearizable read checks that their keys are unchanged. No check is needed if the calls have read no
        key, or have read all keys from a single state that is known to be fresh.
        """
        needs_stamps = bool(view.keys.changed) or self.finished[0].call.is_retry
        if not needs_stamps and self.latch is None:
            if not (view.keys.stored or view.key_set) or (self.is_fresh and view.reader.is_snapshot):
                return iter(())
            is_small = len(view.keys.stored) <= COMPARED_STEPS_MAX * limits.step_records
            if is_small and view.stored_bytes <= COMMAND_VALUE_BYTES_CEILING and not any(view.keys.keys_to_renew()):
                seen = [(key, version_tag_of(entry)) for key, entry in view.keys.stored.items()]
                return iter([CheckUnchanged(seen, self.queue.namespace, key_set=view.key_set)])
        return CommitBuilder(view, limits).operations(self._replies(limits) if needs_stamps else [])

    def _replies(self, limits: LimitsSection) -> list[tuple[SessionStamp, bytes]]:
        """Returns the stamp of each finished call, with the response that its session keeps for a retry."""
        replies: list[tuple[SessionStamp, bytes]] = []
        for run in self.finished:
            assert run.may_write, "a command has changed a key, so it needs the flag `write`"
            if run.call.stamp is None:
                continue
            fits = len(run.response) + 2 * REQUEST_OVERHEAD_BYTES <= limits.transaction_bytes_max
            replies.append((run.call.stamp, run.response if fits else _LACKS_REPLIES))
        return replies

    def empty_commit(self, replies: list[tuple[SessionStamp, bytes]]) -> DeleteOnlyCommit:
        """Returns a commit that checks and changes no key."""
        return DeleteOnlyCommit(self.queue.slot, [], [], replies, self.queue.namespace)

    def refusal_commit(self, refusal: RaftCacheError, limits: LimitsSection) -> DeleteOnlyCommit:
        """Returns a commit that changes no key, and records `refusal` as the response of the batch's only call."""
        text = error_text(refusal).encode("utf-8", "surrogateescape")
        self.unfinished[0].response = encode_leader_result(LeaderResult([], [], text))
        self.finish_call()
        self.is_refusing = True
        return self.empty_commit(self._replies(limits))

    def calls(self) -> list[RunningCall]:
        """Returns the batch's finished and unfinished calls, in order."""
        return self.finished + list(self.unfinished) if self.unfinished else self.finished
