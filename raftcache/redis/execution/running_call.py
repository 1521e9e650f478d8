"""The progress of one leader call through its commands."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from typing import Final

from raftcache.errors import Contended, OutcomeUnknown, RaftCacheError
from raftcache.redis.execution.read_ahead import ReadAhead
from raftcache.redis.protocol.replies import is_error, refusal
from raftcache.redis.runtime.batch_view import BatchView
from raftcache.redis.runtime.env import ExecutionEnv
from raftcache.redis.runtime.leader_call import SEVERAL_SENDERS, AbsenceTag, LeaderCall
from raftcache.redis.runtime.leader_codec import encode_leader_result
from raftcache.redis.runtime.limits import CostMeter
from raftcache.redis.runtime.pacing import SteppedReply
from raftcache.redis.runtime.slot_view import REMOVED_FIELDS_MAX, SlotView
from raftcache.shard.rpc.endpoint import OnResponse

CALL_OVERHEAD_BYTES: Final = 2048
"""The memory that is counted for a call at the leader in addition to its commands."""
COMBINED_REPLY_BYTES_MAX: Final = 16 << 10
"""The largest reply of a command in a combined call. A session must be able to keep all of them for a retry."""
END_OF_TRIAL: Final[list[bytes]] = [b"DISCARD"]
"""The last command of a *trial run*, which drops the call's writes. Such a call may use a suspended namespace. It needs
the feature level `REFILLS`.
"""

Fetch = Callable[[Callable[[RaftCacheError | None], None]], None]
"""Gets the commands of a call from its sender, and then calls back, with an error if that has failed."""


class RunningCall:
    """One leader call, from its arrival to `respond`. Its memory counts as in flight during that time.

    A *run* is one execution of its commands, and a call may need several runs (see `reruns`). The *parts* of a call are
    the commands and transactions of a pipeline that have travelled together.
    """

    def __init__(self, env: ExecutionEnv, call: LeaderCall, done: OnResponse[bytes]) -> None:
        self.call = call
        self.meter = CostMeter(env, call.user, call.size + len(call.rights) + CALL_OVERHEAD_BYTES)
        self.removed_fields_max = 0 if call.stamp is None else REMOVED_FIELDS_MAX
        """See `SlotView.removed_fields_max`."""
        self.alone = call.is_retry or call.stamp is None
        """Whether the call needs a batch of its own: it is a retry, cannot write, or was in a refused batch."""
        self.has_begun = False
        self.is_logged = False
        """Whether the call has ended, and its session holds `response`."""
        self.retry: tuple[LeaderCall, OnResponse[bytes], Fetch | None] | None = None
        """The latest further attempt of the call, which waits for this one."""
        self.has_waited = False
        """Whether the call has had to wait for a key that an earlier batch was committing."""
        self.forbids_overlap = False
        """Whether its batch must be the only one of the slot, so that other calls cannot starve it."""
        self.view: SlotView | None = None
        """The view on which the commands are running, or None before and after a run."""
        self.replies: list[bytes] = []
        """The encoded replies of the commands that have run on `view`."""
        self.steps: SteppedReply | None = None
        """The long command that has paused, or None."""
        self.failure: RaftCacheError | None = None
        """The error of a command that finished asynchronously, or None. It fails the whole call."""
        self.response = b""
        """The encoded result of the last run. It is valid only once the batch is committed or confirmed."""
        self.read_ahead = ReadAhead(env, call)
        self.may_suspend = False
        """See `SlotView.may_suspend`."""
        self.has_tried_handoff = False
        """Whether the call has returned to its slot's queue after a suspended run, to serve blocked clients."""
        self._done = done
        self._aborted = False
        """Whether this run has found that a key under WATCH has changed."""

    @property
    def may_write(self) -> bool:
        """Whether the call may change keys. Without a stamp it only expires fields, which is safe to repeat."""
        return self.removed_fields_max > 0

    @property
    def is_trial(self) -> bool:
        """Whether the call ends with `END_OF_TRIAL`. Its commands must have arrived."""
        commands = self.call.commands
        return bool(commands) and commands[-1] == END_OF_TRIAL

    @property
    def is_divisible(self) -> bool:
        """Whether the leader may reject the call to get its commands again singly. That is true of a combined call,
        unless it is a retry, because an earlier attempt may then have taken effect.
        """
        return self.call.sender == SEVERAL_SENDERS and not self.call.is_retry

    def check_last_command(self) -> None:
        """Raises `Contended` if the call is divisible, and its last command has paused or has a large reply."""
        if self.is_divisible and (self.steps is not None or len(self.replies[-1]) > COMBINED_REPLY_BYTES_MAX):
            raise Contended("a command of the combined call is not short")

    def has_woken_client(self, batch: BatchView) -> bool:
        """Returns whether a finished part of this run has begun a handoff."""
        return self.view is not None and self.view.claimed_keys is not batch.claimed_keys

    def allow_expiry(self, removed_fields_max: int = REMOVED_FIELDS_MAX) -> None:
        """Lets a call that only reads expire the fields of its hashes. It then runs and commits like a write."""
        self.removed_fields_max, self.alone = removed_fields_max, False

    def join(self, retry: LeaderCall, done: OnResponse[bytes], fetch: Fetch | None) -> None:
        """Makes another attempt with the same stamp wait for this one, in place of any that waits already."""
        replaced, self.retry = self.retry, (retry, done, fetch)
        if replaced is not None:
            replaced[1](OutcomeUnknown("the call has been sent again"))

    def begin(self, batch: BatchView) -> SlotView:
        """Starts a run of the commands on top of `batch`, and returns its view."""
        view = self.view = SlotView(batch, self.call, self.meter)
        view.may_suspend, view.removed_fields_max = self.may_suspend, self.removed_fields_max
        if self.read_ahead.restarts:
            view.random = self.read_ahead.repeatable_random(view.random)
        self._aborted = False
        return view

    def is_between_parts(self) -> bool:
        """Returns whether the run has reached the end of the call, or of one of its parts."""
        starts, done = self.call.part_starts or [], len(self.replies)
        return done == len(self.call.commands) or bisect_left(starts, done) < bisect_right(starts, done)

    def maybe_cut(self) -> bool:
        """Discards the run, and shortens the call to the parts before the running one. The client's node will send the
        other parts again. Returns False, and keeps all parts, if the first part is running.
        """
        call = self.call
        earlier = [start for start in call.part_starts or [] if start <= len(self.replies)]
        if earlier:
            call.commands, call.part_starts = call.commands[: earlier[-1]], earlier[:-1]
            self.read_ahead.on_commands_changed()
        self.reset()
        return bool(earlier)

    def has_next_command(self) -> bool:
        """Returns whether the run has another command to execute. It has none once a watched key has changed."""
        return not self._aborted and len(self.replies) < len(self.call.commands)

    def add_reply(self, reply: object) -> None:
        """Encodes the next command's reply, and appends it to `replies`. Raises: `InvalidRequest`, `Overloaded`."""
        data = self.meter.encode(reply, self.call.protocol, kept=True)
        if self.view is not None and self.view.rejects_errors and is_error(data):
            raise refusal(data[1:-2].decode("utf-8", "surrogateescape"))
        position, expected = len(self.replies), self.call.watch_versions
        if position < len(expected):
            if AbsenceTag.matches(data) and AbsenceTag.matches(expected[position]):
                data = expected[position]
            self._aborted = data != expected[position] or (position == len(expected) - 1 and self._has_key_appeared())
        if not self._aborted:
            self.replies.append(data)

    def _has_key_appeared(self) -> bool:
        """Returns whether a key that was absent at WATCH may have existed since."""
        call, view = self.call, self.view
        assert view is not None, "the call is not running"
        tags = {
            call.commands[at][1]: AbsenceTag.parse(tag)
            for at, tag in enumerate(call.watch_versions)
            if AbsenceTag.matches(tag)
        }
        return bool(tags) and not view.have_stayed_absent(tags)

    def end(self, view: SlotView) -> None:
        """Finishes a run: merges the changes of `view` into the batch, and encodes `response`."""
        view.merge()
        view.result.replies, view.result.ttl_ms = self.replies, min(view.keys.ttl_ms, 0xFFFF_FFFF)
        self.response = encode_leader_result(view.result)
        self.view, self.replies = None, []

    def reset(self) -> None:
        """Discards the last run, so that the commands can run again."""
        self.view, self.replies, self.steps, self.failure, self.response = None, [], None, None, b""
        self.meter.restart()

    def respond(self, outcome: bytes | RaftCacheError, *, keeps_memory: bool = False) -> None:
        """Sends the encoded result or the error to the node that sent the call, and stops counting its memory."""
        if not keeps_memory:
            self.meter.close()
        if isinstance(outcome, RaftCacheError):
            # An error outlives the call, and its traceback holds whatever the command had in memory.
            self.view, self.replies, self.steps, self.failure = None, [], None, None
            outcome = outcome.with_traceback(None)
        self._done(outcome)
