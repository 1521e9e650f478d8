"""Runs leader calls at the leader of their slot. A leader call is a list of Redis commands on one slot that run
atomically, under optimistic concurrency control.

    run the commands on a view ─► `OptimisticCommit` ─► response
      ▲    └ a key is not loaded ─► read ┐  └ conflict: forget all reads ┐
      └──────────────────────────────────┴───────────────────────────────┘

Rules of this file:
- The calls of a slot that may write run one at a time, so they never conflict with each other. Safety rests on the
  commit alone.
- A call that changes nothing, and has read all its keys from one state of the shard, needs no log entry.
- A retried call always commits, because only the log knows whether an earlier attempt did, and with which replies.
- Native writes cause conflicts. After a conflict, the call takes a `Latch` that delays them while it runs again.
- A command may return a `DeferredReply`, as a script does.
- A `RaftCacheError` from a command, raised or deferred, fails the whole call. Only Redis' own errors become replies.
- A call pauses between two commands when the time budget of the event-loop iteration is spent. Its `CostMeter` limits
  its memory and its total work.
- Errors go back to the node that sent the call, which decides whether to retry.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, InvalidRequest, Overloaded, RaftCacheError
from raftcache.gateway.caller import BUG
from raftcache.gateway.gateway import Gateway, failure_of
from raftcache.gateway.redis.execution.command_table import CommandTable, DeferredReply
from raftcache.gateway.redis.execution.leader_call import (
    CONTENDED,
    LeaderCall,
    LeaderResult,
    decode_leader_call,
    encode_leader_result,
)
from raftcache.gateway.redis.execution.limits import CostMeter, check_call_size, commands_memory
from raftcache.gateway.redis.execution.slot_view import KeyNotLoaded, SlotView
from raftcache.gateway.redis.protocol.replies import error_text
from raftcache.ids import Slot
from raftcache.node.relay import Relay, RelayCallback
from raftcache.shard.request import Latch, Reply, Request
from raftcache.statemachine.operations import (
    DeleteOnlyCommit,
    Get,
    GetResult,
    KeyEntry,
    Operation,
    SessionStamp,
    WriteResult,
    result_bytes,
)
from raftcache.time_budget import TimeBudget

CONFLICTS_MAX: Final = 4
"""After this many conflicts a call is refused and goes back to its sender, so that the next call of the slot can
run.
"""
READS_AT_ONCE_MAX: Final = 128
"""The maximum number of keys that a call reads in one round. Values that arrive after the call has exceeded a limit are
dropped.
"""
TURN_BYTES_MAX: Final = 4 << 20
"""The maximum bytes of responses that one event-loop iteration produces. The limits on the memory of connections are
checked only between iterations.
"""
CALL_OVERHEAD_BYTES: Final = 2048
"""The memory that is counted for a running call in addition to its commands."""
LATCH_NS: Final[int] = 500 * NS_PER_MS
"""The longest time for which a call's latch delays other writes: enough for a log entry, a read and the default
`redis.script_cpu_ms`.
"""

_LATCH_TOKEN: Final = b"holding"
"""Marks the request token of the empty commit with which a call takes its latch."""


class _RunningCall:
    """The progress of one list of Redis commands that a slot's leader runs atomically (a `LeaderCall`): the keys read
    so far, the replies so far, and the commit in flight.
    """

    def __init__(self, call: LeaderCall, done: RelayCallback, meter: CostMeter) -> None:
        self.call = call
        self.done = done
        self.meter = meter
        self.loaded: dict[bytes, KeyEntry | None] = {}
        """The keys that have been read from the shard; None stands for an absent key."""
        self.read_points: set[tuple[int, int, int]] = set()
        """The distinct states of the shard that the reads saw, each as `(round, Reply.index, Reply.steps)`. If there is
        only one, the reads form a consistent snapshot.
        """
        self.round = 0
        self.revision = 0
        """The shard's revision at the first read."""
        self.missing_keys: dict[bytes, None] = {}
        """The keys to read before the commands run again."""
        self.commands_scanned = 0
        """The number of commands whose keys have been added to `missing_keys`."""
        self.awaited = 0
        """The number of this call's reads and commits that the node has not replied to yet."""
        self.failure: RaftCacheError | None = None
        self.conflicts = 0
        self.latch: Latch | None = None
        self.view: SlotView | None = None
        """The view on which the commands are running, or None between two runs."""
        self.replies: list[bytes] = []
        """The encoded replies of the commands that have run on `view`."""
        self.tentative_response = b""
        """The response to send if the commit in flight succeeds."""
        self.response: bytes | None = None
        """The final encoded response, once it is known."""
        self.refused = False
        """Whether `tentative_response` is a refusal of the whole call."""

    def add_reply(self, reply: object) -> None:
        """Encodes the reply of the next command and appends it to `replies`. Raises: `BatchTooLarge` or `Overloaded` if
        it exceeds a memory limit.
        """
        data = self.meter.encode(reply, self.call.protocol, kept=True)
        place, expected = len(self.replies), self.call.watch_versions
        if place < len(expected) and _is_absent_version(data) and _is_absent_version(expected[place]):
            data = expected[place]
        self.replies.append(data)

    def has_next_command(self) -> bool:
        """Returns whether the list of Redis commands has another one to run. It has not after the last one, or once a
        key under WATCH turns out to have changed.
        """
        count, expected = len(self.replies), self.call.watch_versions
        if 0 < count <= len(expected) and self.replies[-1] != expected[count - 1]:
            return False
        return count < len(self.call.commands)


class LeaderExecutor:
    """Runs the Redis transactions, scripts and other commands that are more than one operation of the state machine,
    for the shards that this node leads.

    For each list of commands on one slot (a `LeaderCall`) it reads the keys, runs the commands in memory, and proposes
    their changes as one commit that applies only if those keys are unchanged. After a conflict it runs them again.
    """

    def __init__(
        self,
        gateway: Gateway,
        relay: Relay,
        table: CommandTable,
        schedule: Callable[[], None],
        on_bug: Callable[[Exception], None],
        turn_ns: int,
    ) -> None:
        """Creates the idle executor of the Redis transactions and scripts that reach this node as a shard's leader. It
        can run the commands in `table`.

        It calls `schedule` when it has work. The owner must then call `turn`, which works for about `turn_ns`
        nanoseconds at most.
        """
        self._budget = TimeBudget(gateway.clock, turn_ns)
        self._gateway = gateway
        self._relay = relay
        self._table = table
        self._schedule = schedule
        self._on_bug = on_bug
        self._writers: dict[Slot, deque[_RunningCall]] = {}
        """The calls that may write, queued by slot. Only the first of each slot is running."""
        self._due: list[_RunningCall] = []
        self._requests: list[Request] = []

    def on_call(self, message: bytes, done: RelayCallback) -> None:
        """Accepts an encoded list of Redis commands on one slot (a `LeaderCall`), which some node has sent to this node
        as the slot's leader. `done` later gets the encoded replies (a `LeaderResult`), or an error.
        """
        gateway = self._gateway
        if gateway.in_flight.bytes > gateway.settings.in_flight_bytes_max:
            done(Overloaded("requests in flight have reached limits.in_flight_bytes_max at the leader"))
            return
        call = decode_leader_call(message, gateway.clock.monotonic_ns())
        run = _RunningCall(call, done, CostMeter(gateway, commands_memory(call.commands) + CALL_OVERHEAD_BYTES))
        if run.call.stamp is not None:
            writers = self._writers.setdefault(run.call.slot, deque())
            writers.append(run)
            if len(writers) > 1:
                return
        self._make_due(run)

    def turn(self) -> None:
        """Advances each transaction, script or command that is not waiting by one step, for as long as this event-loop
        iteration has time, and submits their reads and commits to the node.
        """
        due, self._due = self._due, []
        size = 0
        self._budget.restart()
        for place, run in enumerate(due):
            if place and (size > TURN_BYTES_MAX or self._budget.spent()):
                self._due = due[place:] + self._due
                self._schedule()
                break
            self._advance(run)
            size += len(run.response or run.tentative_response)
        if self._requests:
            requests, self._requests = self._requests, []
            self._gateway.node.submit(requests, self)

    def _advance(self, run: _RunningCall) -> None:
        """Runs the next step of a list of Redis commands at the leader, and responds to the node that sent them if they
        have then succeeded or failed.
        """
        try:
            if run.failure is None and run.response is None:
                self._step(run)
        except RaftCacheError as refusal:
            run.failure = refusal
        except Exception as error:  # noqa: BLE001 - the supervisor of commands: a bug must not block the slot
            self._on_bug(error)
            run.failure = RaftCacheError(BUG)
        if isinstance(run.failure, InvalidRequest) and run.call.is_retry and not run.refused:
            self._commit_refusal(run, run.failure)
        outcome = run.failure or run.response
        if outcome is not None:
            self._finish(run, outcome)

    def _commit_refusal(self, run: _RunningCall, refusal: InvalidRequest) -> None:
        """Refuses a retried call (the Redis commands of one slot) through the Raft log, instead of responding directly.

        An earlier attempt of the call may have committed. Applying the entry then finds the same sequence number in the
        sender's session, and returns that attempt's result instead of the refusal.
        """
        call = run.call
        run.failure, run.refused = None, True
        run.tentative_response = encode_leader_result(LeaderResult([], [], error_text(refusal)))
        self._submit(run, b"", DeleteOnlyCommit(call.slot, [], [], run.tentative_response, call.namespace), call.stamp)

    def _step(self, run: _RunningCall) -> None:
        """Does the next thing that a list of Redis commands at the leader needs. After a conflict it takes a latch,
        which briefly holds back other writes to the slot. Otherwise it reads the missing keys, or runs the commands and
        commits.

        Raises: `RaftCacheError` if the commands have reached their deadline or a limit, or have had too many conflicts.
        """
        call, gateway = run.call, self._gateway
        if gateway.clock.monotonic_ns() >= call.deadline_ns:
            raise DeadlineExpired(f"the deadline passed before the commands had run at the leader of slot {call.slot}")
        if run.conflicts == CONFLICTS_MAX:
            raise Overloaded("other clients keep changing the keys that the command reads", metadata=CONTENDED)
        if run.conflicts and run.latch is None:
            run.latch = Latch(set(run.missing_keys), gateway.clock.monotonic_ns() + LATCH_NS)
            self._submit(run, _LATCH_TOKEN, DeleteOnlyCommit(call.slot, [], [], b"", call.namespace), None)
            return
        if not run.missing_keys:
            view = run.view = run.view or self._new_view(run)
            if not self._run_commands(run, view):
                return
            replies = run.replies
            run.view, run.replies = None, []
            if not view.missing_keys:
                if call.watch_versions and not self._stayed_absent(call):
                    # Commit no change and return no version tag, so that EXEC aborts.
                    view, replies = self._new_view(run), []
                self._commit(
                    run, view, encode_leader_result(LeaderResult(replies, view.messages, "", view.hits, view.misses))
                )
                return
            run.meter.restart(keep_reads=True)
            run.missing_keys = dict.fromkeys(view.missing_keys)
        if not self._collect_keys(run):
            return
        run.round += 1
        for key in list(islice(run.missing_keys, READS_AT_ONCE_MAX)):
            del run.missing_keys[key]
            self._submit(run, key, Get(key, call.namespace), None)

    def _collect_keys(self, run: _RunningCall) -> bool:
        """Finds the keys that must be read from the shard before the Redis commands of `run` can run, and adds them to
        `run.missing_keys`.

        Returns True when that is done, and False if the time is spent and it will continue in a later event-loop
        iteration.

        Raises: `BatchTooLarge` if there are too many keys.
        """
        commands = run.call.commands
        while run.commands_scanned < len(commands):
            arguments = commands[run.commands_scanned]
            for key in self._table.find(arguments).keys(arguments):
                if key not in run.loaded:
                    run.missing_keys[key] = None
            run.commands_scanned += 1
            if run.commands_scanned < len(commands) and self._budget.spent():
                self._make_due(run)
                return False
        check_call_size(keys=len(run.loaded) + len(run.missing_keys))
        return True

    def _new_view(self, run: _RunningCall) -> SlotView:
        """Returns a fresh in-memory copy of the keys that have been fetched from the shard for `run`, a transaction or
        script in progress. The writes of earlier attempts are discarded, so its commands can run again from the
        beginning.
        """
        call, gateway = run.call, self._gateway
        now_ms = self._relay.time_of_day_ms(call.shard)
        view = SlotView(gateway.kv_limits, run.meter, call.slot, run.loaded, now_ms=now_ms, protocol=call.protocol)
        view.deadline_ns, view.revision, view.sender = call.deadline_ns, run.revision, call.sender
        return view

    def _run_commands(self, run: _RunningCall, view: SlotView) -> bool:
        """Runs the remaining commands of `run` on `view`. Returns True when all have run or one needs a key that is not
        loaded yet.

        Returns False if it will be called again later, because a command replies asynchronously or the time budget is
        spent.
        """
        while not view.missing_keys and run.has_next_command():
            try:
                reply = self._table.run(view, run.call.commands[len(run.replies)])
            except KeyNotLoaded:
                return True
            if isinstance(reply, DeferredReply):
                reply.start(partial(self._on_deferred_reply, run, view))
                return False
            run.add_reply(reply)
            if self._budget.spent():
                self._make_due(run)
                return False
        return True

    def _on_deferred_reply(self, run: _RunningCall, view: SlotView, reply: object) -> None:
        """Records the reply of a command that finished asynchronously, such as a script, and continues the call. The
        reply is ignored if the command needed a key that is not loaded.
        """
        if isinstance(reply, RaftCacheError) and not view.missing_keys:
            run.failure = reply
        elif not view.missing_keys:
            try:
                run.add_reply(reply)
            except RaftCacheError as failure:
                run.failure = failure
        if self._budget.spent():
            self._make_due(run)
        else:
            # Continue at once. Otherwise each script of a pipeline would cost an event-loop iteration.
            self._advance(run)
            self._schedule()

    def _stayed_absent(self, call: LeaderCall) -> bool:
        """Returns whether the shard's history proves that no key which WATCH found absent has been created since."""
        since = {
            call.commands[place][1]: int(version[1:])
            for place, version in enumerate(call.watch_versions)
            if _is_absent_version(version)
        }
        history = self._relay.require_engine().watches.histories.of(call.shard)
        return not since or (history is not None and not history.may_have_put(call.namespace, since))

    def _commit(self, run: _RunningCall, view: SlotView, response: bytes) -> None:
        """Proposes the writes that Redis commands made in `view` to the Raft log, on the condition that the keys they
        read are unchanged. `response` is their result if they commit.

        Commands that changed nothing and saw one consistent state get `response` at once, without a log entry, unless
        they are a retry or have had a conflict.
        """
        call = run.call
        commit = view.build_commit(call.namespace)
        if commit.changes or call.is_retry:
            assert call.stamp is not None, "a command writes, and its flags do not say so"
            commit.reply = response
        elif len(run.read_points) <= 1 and run.latch is None:
            run.response = response
            return
        commit.check(self._gateway.kv_limits)
        run.tentative_response = response
        self._submit(run, b"", commit, call.stamp if commit.reply else None)

    def _submit(self, run: _RunningCall, key: bytes, operation: Operation, stamp: SessionStamp | None) -> None:
        """Queues a read or commit that the Redis commands of `run` need, for this node's replica of the shard. `key`
        comes back with the reply, and tells what was requested. `stamp` deduplicates the retries of a commit.
        """
        call = run.call
        run.awaited += 1
        self._requests.append(
            Request(
                (run, key), operation, call.slot, call.deadline_ns, call.shard, stamp, local_only=True, latch=run.latch
            )
        )

    def deliver(self, replies: list[Reply]) -> None:
        """Receives the replies to the reads and commits of running Redis transactions and scripts. If a commit finds
        that a key has changed since it was read, the reads are discarded, and the commands run again. It implements
        `ReplySink`.
        """
        for reply in replies:
            run: _RunningCall = reply.token[0]
            result = reply.result
            if isinstance(result, GetResult):
                self._store_read(run, reply.token[1], result, (run.round, reply.index, reply.steps))
            elif not isinstance(result, WriteResult):
                run.failure = failure_of(reply)
            elif reply.token[1] == _LATCH_TOKEN:
                pass
            elif result.previous is not None:
                run.response = result.previous.value or run.tentative_response
            else:
                run.conflicts += 1
                run.latch = None
                run.missing_keys, run.loaded, run.read_points = dict.fromkeys(run.loaded), {}, set()
                run.meter.restart(keep_reads=False)
            run.awaited -= 1
            if not run.awaited:
                self._make_due(run)

    def _store_read(self, run: _RunningCall, key: bytes, result: GetResult, read_point: tuple[int, int, int]) -> None:
        """Stores a key that was read for the Redis commands of `run`, or fails them if the value exceeds their memory
        limits. `read_point` identifies the state of the shard that the read saw, to tell later whether all reads form
        one snapshot.
        """
        if run.failure is not None:
            return
        try:
            run.meter.count_read(result_bytes(result))
        except RaftCacheError as failure:
            run.failure = failure
            return
        if not run.loaded:
            run.revision = result.revision
        run.loaded[key] = result.entry
        run.read_points.add(read_point)

    def _make_due(self, run: _RunningCall) -> None:
        """Queues a running list of Redis commands for its next step, and asks the event loop to run the executor."""
        self._due.append(run)
        self._schedule()

    def _finish(self, run: _RunningCall, outcome: bytes | RaftCacheError) -> None:
        """Sends the response or error of a list of Redis commands to the node that sent them. It frees their memory,
        lets through the writes that they held back after a conflict, and starts the slot's next list that may write.
        """
        run.meter.close()
        run.loaded, run.view, run.replies = {}, None, []
        if run.latch is not None:
            run.latch.deadline_ns = 0
        if run.call.stamp is not None:
            writers = self._writers[run.call.slot]
            writers.popleft()
            if writers:
                self._make_due(writers[0])
            else:
                del self._writers[run.call.slot]
        run.done(outcome)


def _is_absent_version(version: bytes) -> bool:
    """Returns whether the version that WATCH has noted for a key says that the key was absent. Such a version is the
    shard's revision, encoded as a RESP integer.
    """
    return version.startswith(b":")
