"""Runs jobs at the leader of their slot. A job is a list of Redis commands on one slot that run atomically.

    run the commands on a view ─► `Commit` ─► answer
      ▲    └ a key is unread ─► read ┐  └ conflict: forget all reads ┐
      └──────────────────────────────┴───────────────────────────────┘

Rules of this file:
- the jobs of a slot that may write run one at a time, so they never conflict with each other. Safety rests on the commit alone;
- a job that changes nothing, and has read everything at one moment, needs no log entry;
- a repeated job always commits: only the log knows whether an earlier attempt did, and with which replies;
- native writes cause conflicts. After one, the job makes them wait while it tries again (`shard.replica.latches`);
- a command may answer `Later`, as a script does;
- a command that raises a `RaftCacheError`, or answers one later, fails the whole job. Only Redis' own errors are replies;
- a job pauses between two commands when the turn's time budget is spent. Its `Meter` limits its memory and its total work;
- errors go back to the job's sender, who decides about another attempt.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import DeadlineExpired, InvalidRequest, Overloaded, RaftCacheError
from raftcache.gateway.gateway import Gateway
from raftcache.gateway.grpc.kv.convert import failure_of
from raftcache.gateway.grpc.server.handlers import BUG
from raftcache.gateway.redis.dispatch.slot_request import bytes_of_all
from raftcache.gateway.redis.execution.command_table import Later, Table
from raftcache.gateway.redis.execution.leader_call import CONTENDED, Job, Outcome, decode_job, encode_outcome
from raftcache.gateway.redis.execution.limits import Meter, check_job
from raftcache.gateway.redis.execution.slot_view import Unread, View
from raftcache.gateway.redis.protocol.replies import error_text
from raftcache.ids import Slot
from raftcache.node.relay import Done, Relay
from raftcache.shard.request import Hold, Reply, Request
from raftcache.statemachine.operations import (
    Get,
    GetResult,
    KeyEntry,
    Operation,
    Removal,
    SessionStamp,
    WriteResult,
    result_bytes,
)
from raftcache.time_budget import TimeBudget

CONFLICTS_MAX: Final = 4
"""Then the job goes back to its sender, and the next one has its turn."""
READS_AT_ONCE_MAX: Final = 128
"""The keys that a job reads in one round. Values that arrive after the job has met a limit are dropped."""
TURN_BYTES_MAX: Final = 4 << 20
"""The maximum bytes of answers that one event loop iteration produces. The limits on the memory of connections are
checked only between iterations."""
JOB_OVERHEAD_BYTES: Final = 2048
HOLD_NS: Final[int] = 500 * NS_PER_MS
"""The longest that other writes wait for a job: enough for a log entry, a read and the default `redis.script_cpu_ms`."""

_HOLDING: Final = b"holding"
"""In the token of the empty commit that begins a hold."""


class _Run:
    """A job in progress."""

    def __init__(self, job: Job, done: Done, meter: Meter) -> None:
        self.job = job
        self.done = done
        self.meter = meter
        self.read: dict[bytes, KeyEntry | None] = {}
        self.moments: set[tuple[int, int, int]] = set()
        """The round, `Reply.index` and `Reply.steps` of the reads."""
        self.round = 0
        self.revision = 0
        self.unread: dict[bytes, None] = {}
        """The keys to read before the commands run again."""
        self.named = 0
        """The number of commands whose keys have been added to `unread`."""
        self.awaited = 0
        """Requests at the node."""
        self.failure: RaftCacheError | None = None
        self.conflicts = 0
        self.hold: Hold | None = None
        self.view: View | None = None
        """While its commands run."""
        self.replies: list[bytes] = []
        """Of those that have run on `view`."""
        self.computed = b""
        """The answer, if the commit in flight succeeds."""
        self.answer: bytes | None = None
        self.refused = False
        """Whether `computed` is a refusal."""

    def note(self, reply: object) -> None:
        """Encodes the reply of the next command and appends it to `replies`. Raises: `BatchTooLarge` or `Overloaded` if
        it exceeds a memory limit.
        """
        data = self.meter.encode(reply, self.job.protocol, kept=True)
        place, expected = len(self.replies), self.job.expected
        if place < len(expected) and _is_absence(data) and _is_absence(expected[place]):
            data = expected[place]
        self.replies.append(data)

    def has_next_command(self) -> bool:
        count, expected = len(self.replies), self.job.expected
        if 0 < count <= len(expected) and self.replies[-1] != expected[count - 1]:
            return False
        return count < len(self.job.commands)


class Executor:
    """See the module. One per node."""

    def __init__(
        self,
        gateway: Gateway,
        relay: Relay,
        table: Table,
        schedule: Callable[[], None],
        on_bug: Callable[[Exception], None],
        turn_ns: int,
    ) -> None:
        """Creates an idle executor. It calls `schedule` when it needs a call of `turn`, which works for about `turn_ns`
        nanoseconds at most.
        """
        self._budget = TimeBudget(gateway.clock, turn_ns)
        self._gateway = gateway
        self._relay = relay
        self._table = table
        self._schedule = schedule
        self._on_bug = on_bug
        self._writers: dict[Slot, deque[_Run]] = {}
        """The first of each slot is running."""
        self._due: list[_Run] = []
        self._requests: list[Request] = []

    def on_job(self, message: bytes, done: Done) -> None:
        """Takes a job from the relay."""
        gateway = self._gateway
        if gateway.unfinished.bytes > gateway.settings.unfinished_bytes_max:
            done(Overloaded("unfinished requests hold limits.in_flight_bytes_max at the leader"))
            return
        job = decode_job(message, gateway.clock.monotonic_ns())
        run = _Run(job, done, Meter(gateway, bytes_of_all(job.commands) + JOB_OVERHEAD_BYTES))
        if run.job.stamp is not None:
            writers = self._writers.setdefault(run.job.slot, deque())
            writers.append(run)
            if len(writers) > 1:
                return
        self._wake(run)

    def turn(self) -> None:
        """Takes each job that can go on one step further."""
        due, self._due = self._due, []
        size = 0
        self._budget.restart()
        for place, run in enumerate(due):
            if place and (size > TURN_BYTES_MAX or self._budget.spent()):
                self._due = due[place:] + self._due
                self._schedule()
                break
            self._attend(run)
            size += len(run.answer or run.computed)
        if self._requests:
            requests, self._requests = self._requests, []
            self._gateway.node.submit(requests, self)

    def _attend(self, run: _Run) -> None:
        try:
            if run.failure is None and run.answer is None:
                self._step(run)
        except RaftCacheError as refusal:
            run.failure = refusal
        except Exception as error:  # noqa: BLE001 - the supervisor of commands: a bug must not block the slot
            self._on_bug(error)
            run.failure = RaftCacheError(BUG)
        if isinstance(run.failure, InvalidRequest) and run.job.repeated and not run.refused:
            self._commit_refusal(run, run.failure)
        outcome = run.failure or run.answer
        if outcome is not None:
            self._finish(run, outcome)

    def _commit_refusal(self, run: _Run, refusal: InvalidRequest) -> None:
        """Refuses a retried job (the Redis commands of one slot) through the Raft log, instead of answering directly.

        An earlier attempt of the job may have committed. Applying the entry then finds the same sequence number in the
        client's session, and returns that attempt's result instead of the refusal.
        """
        job = run.job
        run.failure, run.refused = None, True
        run.computed = encode_outcome(Outcome([], [], error_text(refusal)))
        self._ask(run, b"", Removal(job.slot, [], [], run.computed, job.namespace), job.stamp)

    def _step(self, run: _Run) -> None:
        job, gateway = run.job, self._gateway
        if gateway.clock.monotonic_ns() >= job.deadline_ns:
            raise DeadlineExpired(f"the deadline passed among the transactions of slot {job.slot}")
        if run.conflicts == CONFLICTS_MAX:
            raise Overloaded("other clients keep changing the keys that it reads", metadata=CONTENDED)
        if run.conflicts and run.hold is None:
            run.hold = Hold(set(run.unread), gateway.clock.monotonic_ns() + HOLD_NS)
            self._ask(run, _HOLDING, Removal(job.slot, [], [], b"", job.namespace), None)
            return
        if not run.unread:
            view = run.view = run.view or self._new_view(run)
            if not self._run_commands(run, view):
                return
            replies = run.replies
            run.view, run.replies = None, []
            if not view.unread:
                if job.expected and not self._stayed_absent(job):
                    # No change, and no mark: EXEC aborts.
                    view, replies = self._new_view(run), []
                self._commit(run, view, encode_outcome(Outcome(replies, view.messages, "", view.hits, view.misses)))
                return
            run.meter.restart(keep_reads=True)
            run.unread = dict.fromkeys(view.unread)
        if not self._name_keys(run):
            return
        run.round += 1
        for key in list(islice(run.unread, READS_AT_ONCE_MAX)):
            del run.unread[key]
            self._ask(run, key, Get(key, job.namespace), None)

    def _name_keys(self, run: _Run) -> bool:
        """Adds the keys in the commands' arguments to `run.unread`, unless they were read already.

        Returns True when that is done, and False if the time budget is spent and it will continue in a later event loop
        iteration.

        Raises: `BatchTooLarge` if there are too many keys.
        """
        commands = run.job.commands
        while run.named < len(commands):
            arguments = commands[run.named]
            for key in self._table.find(arguments).keys(arguments):
                if key not in run.read:
                    run.unread[key] = None
            run.named += 1
            if run.named < len(commands) and self._budget.spent():
                self._wake(run)
                return False
        check_job(keys=len(run.read) + len(run.unread))
        return True

    def _new_view(self, run: _Run) -> View:
        job, gateway = run.job, self._gateway
        now_ms = self._relay.time_of_day_ms(job.shard)
        view = View(self._table, gateway.kv_limits, run.meter, job.slot, run.read, now_ms=now_ms, protocol=job.protocol)
        view.deadline_ns, view.revision, view.sender = job.deadline_ns, run.revision, job.sender
        return view

    def _run_commands(self, run: _Run, view: View) -> bool:
        """Runs the remaining commands of `run` on `view`. Returns True when all have run or one needs a key that is not
        read yet.

        Returns False if it will be called again later, because a command answers asynchronously or the time budget is
        spent.
        """
        while not view.unread and run.has_next_command():
            try:
                reply = view.call(run.job.commands[len(run.replies)])
            except Unread:
                return True
            if isinstance(reply, Later):
                reply.start(partial(self._on_later, run, view))
                return False
            run.note(reply)
            if self._budget.spent():
                self._wake(run)
                return False
        return True

    def _on_later(self, run: _Run, view: View, reply: object) -> None:
        if isinstance(reply, RaftCacheError) and not view.unread:
            run.failure = reply
        elif not view.unread:
            try:
                run.note(reply)
            except RaftCacheError as failure:
                run.failure = failure
        if self._budget.spent():
            self._wake(run)
        else:
            # At once: else each script of a pipeline would cost a turn of the event loop.
            self._attend(run)
            self._schedule()

    def _stayed_absent(self, job: Job) -> bool:
        """Whether nobody has created a key since WATCH found it absent."""
        since = {job.commands[place][1]: int(mark[1:]) for place, mark in enumerate(job.expected) if _is_absence(mark)}
        history = self._relay.running().watches.histories.of(job.shard)
        return not since or (history is not None and not history.may_have_put(job.namespace, since))

    def _commit(self, run: _Run, view: View, answer: bytes) -> None:
        job = run.job
        commit = view.commit(job.namespace)
        if commit.changes or job.repeated:
            assert job.stamp is not None, "a command writes, and its flags do not say so"
            commit.reply = answer
        elif len(run.moments) <= 1 and run.hold is None:
            run.answer = answer
            return
        commit.check(self._gateway.kv_limits)
        run.computed = answer
        self._ask(run, b"", commit, job.stamp if commit.reply else None)

    def _ask(self, run: _Run, key: bytes, operation: Operation, stamp: SessionStamp | None) -> None:
        job = run.job
        run.awaited += 1
        self._requests.append(
            Request((run, key), operation, job.slot, job.deadline_ns, job.shard, stamp, here_only=True, hold=run.hold)
        )

    def deliver(self, replies: list[Reply]) -> None:
        """See `ReplySink`."""
        for reply in replies:
            run: _Run = reply.token[0]
            result = reply.result
            if isinstance(result, GetResult):
                self._keep(run, reply.token[1], result, (run.round, reply.index, reply.steps))
            elif not isinstance(result, WriteResult):
                run.failure = failure_of(reply)
            elif reply.token[1] == _HOLDING:
                pass
            elif result.previous is not None:
                run.answer = result.previous.value or run.computed
            else:
                run.conflicts += 1
                run.hold = None
                run.unread, run.read, run.moments = dict.fromkeys(run.read), {}, set()
                run.meter.restart(keep_reads=False)
            run.awaited -= 1
            if not run.awaited:
                self._wake(run)

    def _keep(self, run: _Run, key: bytes, result: GetResult, moment: tuple[int, int, int]) -> None:
        if run.failure is not None:
            return
        try:
            run.meter.read(result_bytes(result))
        except RaftCacheError as failure:
            run.failure = failure
            return
        if not run.read:
            run.revision = result.revision
        run.read[key] = result.entry
        run.moments.add(moment)

    def _wake(self, run: _Run) -> None:
        self._due.append(run)
        self._schedule()

    def _finish(self, run: _Run, outcome: bytes | RaftCacheError) -> None:
        run.meter.close()
        run.read, run.view, run.replies = {}, None, []
        if run.hold is not None:
            run.hold.deadline_ns = 0
        if run.job.stamp is not None:
            writers = self._writers[run.job.slot]
            writers.popleft()
            if writers:
                self._wake(writers[0])
            else:
                del self._writers[run.job.slot]
        run.done(outcome)


def _is_absence(mark: bytes) -> bool:
    """Such a mark is a revision; see `transactions`."""
    return mark.startswith(b":")
