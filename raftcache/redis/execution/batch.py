"""Decides which leader calls commit together, and whether they must be committed or only confirmed.

Rules of this file:
- A batch takes the calls that wait when it begins. No timer holds it back, and no later call joins it: the time and the
  read index of a batch must be later than the arrival of each of its calls.
- Its calls run one after the other, and each sees the writes of those before it. So no response is valid before the
  whole batch is committed or confirmed.
- A batch is bounded by its calls, its memory and its time. The calls that do not fit return to the head of the queue.
- A batch may run while earlier ones of its slot commit. Their keys are *busy* for the whole run. A call that reads a
  busy key is held back until that commit has ended. After a second time, its batch overlaps no other.
- A call that fills a key wakes its blocked clients at once. Their attempts are the exception to the first rule, because
  their commands arrived earlier: the batch waits for them and runs them last, so that push and pop commit together.
  That is a *handoff*. Until then the key is *promised*, and a call that does more than push to it is held back.
- A retried call is alone in its batch and always commits, because only the log knows whether an earlier attempt did,
  and with which replies.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.config.settings import LimitsSection
from raftcache.errors import KeysBusy, RaftCacheError
from raftcache.node.replica_reader import ReadIndex, ReplicaReader
from raftcache.redis.execution.commit_builder import CommitBuilder
from raftcache.redis.execution.running_call import RunningCall
from raftcache.redis.protocol.replies import error_text
from raftcache.redis.runtime.leader_call import LeaderCall, LeaderResult
from raftcache.redis.runtime.leader_codec import LEADER_RESULT
from raftcache.redis.runtime.slot_view import BatchView
from raftcache.shard.request import Latch, Reply
from raftcache.statemachine.model.limits import COMMAND_VALUE_BYTES_CEILING
from raftcache.statemachine.operations import CheckUnchanged, DeleteOnlyCommit, Operation, SessionStamp
from raftcache.statemachine.operations.operation import LOOKUPS_AT_ONCE, REQUEST_OVERHEAD_BYTES
from raftcache.statemachine.operations.optimistic_commit import version_tag_of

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
_LACKS_REPLIES: Final = LEADER_RESULT.encode(LeaderResult([], [], lacks_replies=True))

WaiterId = tuple[int, int]
"""Identifies a blocked client by its node and its `KeyWaiter.id`."""


class Handoff:
    """The woken clients of one batch. The batch waits first for their attempts, and then for the pages that those need."""

    def __init__(self) -> None:
        self.woken: dict[WaiterId, bool] = {}
        """The clients that are not served yet, oldest first, each with whether its attempt is still awaited."""
        self.woken_count = 0
        """The number of clients that the batch has ever woken."""
        self.keys: dict[bytes, list[bytes]] = {}
        """The keys for which the batch has ever woken a client, each with the keys to which those clients move elements."""
        self.on_attempts: Callable[[], None] | None = None
        """Continues the batch while it waits for attempts, and is otherwise None."""
        self.on_pages: Callable[[], None] | None = None
        """Continues the batch while it waits for pages, and is otherwise None."""
        self.has_waited = False
        self.is_late = False
        """Whether the time for which the batch may wait is over."""

    def add(self, waiter: WaiterId, key: bytes, destinations: list[bytes], *, is_awaited: bool) -> None:
        """Notes that a client has been woken for `key`. Unless `is_awaited`, the batch does not wait for its attempt."""
        self.woken[waiter] = is_awaited
        self.woken_count += 1
        self.keys.setdefault(key, []).extend(destinations)

    def stop_waiting_for(self, waiter: WaiterId) -> None:
        """Notes that the attempt of a woken client is in the queue, or will not come. Continues the batch if it now
        awaits no other attempt.
        """
        if waiter in self.woken:
            self.woken[waiter] = False
            resume = self.on_attempts
            if resume is not None and not any(self.woken.values()):
                self.on_attempts = None
                resume()

    def stop_waiting_for_pages(self) -> None:
        """Continues the batch if it waits for pages."""
        resume, self.on_pages = self.on_pages, None
        if resume is not None:
            resume()


class CallBatch:
    """Leader calls on one slot and namespace that commit together. A call that cannot write is a batch by itself."""

    def __init__(self, first: LeaderCall, queue: deque[RunningCall], *, holds_slot: bool = True) -> None:
        """Creates an empty batch, which takes its calls from `queue` when it begins. `first` is one of them."""
        self.shard = first.shard
        self.slot = first.slot
        self.namespace = first.namespace
        self.group = f"{first.namespace} {first.user}"
        """The batches of different groups take turns."""
        self.holds_slot = holds_slot
        """Whether the other calls of the slot wait for this batch. It is False for a read-only or suspended call,
        unless a conflict or a handoff has sent it to the slot's queue.
        """
        self.queue = queue
        """The calls that wait for a later batch of the slot, oldest first."""
        self.earlier: list[CallBatch] = []
        """The batches of the slot that were committing when this one began, for as long as it runs."""
        self.busy_keys: set[bytes] | None = None
        """The keys that later batches must not read, or None while no later one may begin."""
        self.held: deque[RunningCall] = deque()
        """The calls that wait for this batch to end."""
        self.held_scripts: set[bytes] = set()
        """The sources of the scripts that have met one of `busy_keys` while they ran."""
        self.handoff = Handoff()
        self.has_ended = False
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
        self.reply: Reply | None = None
        """The reply to the operation that was last submitted for the batch, until the executor has handled it."""
        self.is_committing = False
        """Whether the operation last submitted for the batch writes to the log, as opposed to only reading."""
        self.is_refusing = False
        """Whether the operation last submitted for the batch is a `refusal_commit`, which only records an error."""
        self._held_bytes = 0
        self._changed_pages = 0
        self._begun_ns = 0
        self._run_ns = 0
        """How long the last run has taken until its last operation was ready, or 0."""
        self.ahead_ns = 0
        """How far the time of a run lies ahead of its beginning. Keys that expire by then count as absent."""
        self.operations: Iterator[Operation | None] | None = None
        """What is left of `CommitBuilder.operations`, or None unless the commit is being built."""
        self.commit_id = b""
        """The batch's item of `Env.open_commits`, or b""."""

    def take_calls(self) -> None:
        """Moves the oldest calls of the queue into the batch, as many as may commit together."""
        queue, calls = self.queue, self.unfinished
        calls.append(queue.popleft())
        if not calls[0].alone:
            while queue and not queue[0].alone and len(calls) < BATCH_CALLS_MAX:
                if self.earlier and queue[0].forbids_overlap:
                    break
                calls.append(queue.popleft())

    def begin(self, reader: ReplicaReader, now_ns: int) -> BatchView:
        """Starts a run of the batch's calls. Returns a new view for them, which reads keys through `reader`."""
        view = self.view = BatchView(reader, [run.call for run in self.unfinished])
        view.busy_keys = [each.busy_keys for each in self.earlier if each.busy_keys]
        self._held_bytes, self._changed_pages, self._begun_ns, self._run_ns = 0, 0, now_ns, 0
        return view

    def time_left_ns(self, now_ns: int) -> int:
        """Returns how long the last operation, which is ready now, must wait for the time of its run."""
        self._run_ns = self._run_ns or now_ns - self._begun_ns
        return self._begun_ns + self.ahead_ns - now_ns

    def plan_for_expiry(self, view: BatchView, now_ns: int) -> None:
        """Sets `ahead_ns` after a conflict. If keys keep expiring, it leaves the next run twice the time of the last."""
        has_expired = 0 < view.ttl_ms * NS_PER_MS <= now_ns - self._begun_ns
        self.ahead_ns = 2 * self._run_ns if has_expired else 0

    def check_scripts(self, view: BatchView, call: LeaderCall) -> None:
        """Raises `KeysBusy` if a script of `call` has met a busy key in another call, as it probably would again."""
        for batch in reversed(self.earlier):
            scripts = batch.held_scripts
            if scripts and any(len(each) > 2 and each[1] in scripts for each in call.commands[:LOOKUPS_AT_ONCE]):
                view.awaited_keys = batch.busy_keys
                raise KeysBusy("the script has read a key that an earlier commit is changing")

    def namespaces_epoch(self) -> int:
        """Returns the oldest namespace epoch of the batch's calls."""
        return min([run.call.namespaces_epoch for run in self.calls()])

    def may_hand_off(self) -> bool:
        """Returns whether the attempts of blocked clients may join this run of the batch."""
        first = self.finished[0] if self.finished else self.unfinished[0] if self.unfinished else None
        return (
            self.holds_slot
            and self.latch is None
            and not self.handoff.is_late
            and first is not None
            and not first.alone
        )

    def take_attempts(self) -> None:
        """Moves the attempts of the woken clients from the queue into the batch, the oldest client's first."""
        attempts: dict[WaiterId, RunningCall] = {}
        for _ in range(len(self.queue)):
            run = self.queue.popleft()
            waiter = run.call.from_node, run.call.waiter
            if waiter in self.handoff.woken and waiter not in attempts and not run.alone:
                attempts[waiter] = run
            else:
                self.queue.append(run)
        self.unfinished.extend([attempts[each] for each in self.handoff.woken if each in attempts])
        self.handoff.woken = {}

    def hold_call(self, view: BatchView) -> None:
        """Makes the running call begin again when the batch whose keys it needs has ended. At a promised key, a pipeline
        begins again at once instead, and ends before the part that needs the key.
        """
        if view.awaited_keys is None:
            if not self.unfinished[0].maybe_cut():
                self.held.append(self.unfinished.popleft())
            return
        run = self.unfinished.popleft()
        awaited = next(each for each in self.earlier if each.busy_keys is view.awaited_keys)
        if run.failure is not None:  # Only a script reports a busy key in this way.
            awaited.held_scripts.add(run.call.commands[len(run.replies)][1])
        run.reset()
        run.forbids_overlap, run.was_held = run.was_held, True
        (self.queue if awaited.has_ended else awaited.held).append(run)

    def is_full(self, view: BatchView, now_ns: int) -> bool:
        """Returns whether the batch has reached a limit. Its first call always runs, so that it makes progress."""
        return bool(self.finished) and (
            self._held_bytes >= BATCH_BYTES
            or len(view.stored) + len(view.changed) + self._changed_pages >= BATCH_KEYS
            or now_ns >= self._begun_ns + BATCH_NS
        )

    def finish_call(self) -> None:
        """Moves the running call, which has ended without an error, from `unfinished` to `finished`."""
        run = self.unfinished.popleft()
        self.finished.append(run)
        self._held_bytes += run.meter.held_bytes
        self._changed_pages += run.meter.changed_pages

    def postpone_unfinished(self) -> None:
        """Returns the unfinished calls to the head of the queue, in order. One that has begun will begin again."""
        while self.unfinished:
            run = self.unfinished.pop()
            run.reset()
            self.queue.appendleft(run)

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
        needs_stamps = bool(view.changed) or self.finished[0].call.is_retry
        if not needs_stamps and self.latch is None:
            if not (view.stored or view.key_set) or (self.is_fresh and view.reader.is_snapshot):
                return iter(())
            is_small = len(view.stored) <= COMPARED_STEPS_MAX * limits.step_records
            if is_small and view.stored_bytes <= COMMAND_VALUE_BYTES_CEILING and not any(view.keys_to_renew()):
                seen = [(key, version_tag_of(entry)) for key, entry in view.stored.items()]
                return iter([CheckUnchanged(seen, self.namespace, key_set=view.key_set)])
        return CommitBuilder(view, limits).operations(self._replies(limits) if needs_stamps else [])

    def _replies(self, limits: LimitsSection) -> list[tuple[SessionStamp, bytes]]:
        """Returns the stamp of each finished call, with the response that its session keeps for a retry."""
        replies: list[tuple[SessionStamp, bytes]] = []
        for run in self.finished:
            assert run.may_write, "a command writes, and its flags do not say so"
            if run.call.stamp is None:
                continue
            fits = len(run.response) + 2 * REQUEST_OVERHEAD_BYTES <= limits.transaction_bytes_max
            replies.append((run.call.stamp, run.response if fits else _LACKS_REPLIES))
        return replies

    def empty_commit(self, replies: list[tuple[SessionStamp, bytes]]) -> DeleteOnlyCommit:
        """Returns a commit that checks and changes no key."""
        return DeleteOnlyCommit(self.slot, [], [], replies, self.namespace)

    def refusal_commit(self, refusal: RaftCacheError, limits: LimitsSection) -> DeleteOnlyCommit:
        """Returns a commit that changes no key, and records `refusal` as the response of the batch's only call."""
        text = error_text(refusal).encode("utf-8", "surrogateescape")
        self.unfinished[0].response = LEADER_RESULT.encode(LeaderResult([], [], text))
        self.finish_call()
        self.is_refusing = True
        return self.empty_commit(self._replies(limits))

    def calls(self) -> list[RunningCall]:
        """Returns the batch's finished and unfinished calls, in order."""
        return self.finished + list(self.unfinished) if self.unfinished else self.finished
