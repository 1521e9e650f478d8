"""Runs the Lua scripts of each user, one at a time, in a child process that starts with that user's first script.

No time limit could be enforced inside the node, because Lua's hooks do not interrupt a string pattern, a sort or the
compiler. Lua 5.1 also has known crashes, and gets no more fixes. A process can be killed, which costs only one script.
The price is a round trip for each command whose reply a script uses, which `speculation` saves where it can.

    node ── "", `named`, SHA-1, protocol, number of keys, keys, arguments ──► process
         ◄── a request: `source`, `call`, `check`, `sha1`, `name` or `missing`; its response ──►  (an empty one: abort)
         ◄── `one-way`, line, arguments: a call whose reply is unused and whose error would end the script
         ◄── `reply`

The process asks for the `source` unless it has compiled that script before. The node may instead send the source in
place of the first three parts. SCRIPT LOAD sends only the source, which is then compiled and not run.

For a function, its name follows the SHA-1 of its library in the same part, and `f` follows the protocol. FUNCTION LOAD
sends "", `register` and the code of each library. Its reply is an error, or `+` and a packed list with four parts for each
function: the position of its library, its name, its flags, and "" or `+` and its description.

Each message is a list of byte strings in the format of `pack`. The messages of the process have their length in front.

The event loop spends about `SLICE_NS` on scripts, and then does its other work. A user's connections are served in
turn, one script each, so a pipeline of slow scripts does not keep the process from other clients.

Users share no process, so not even a flaw in Lua lets a script see or change those of another user. The processes of
several users work at the same time, so a slow script of one does not hold up the others. Without access control, each
namespace counts as a user.
"""

import signal
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS, Clock
from raftcache.errors import BUG, DeadlineExpired, InvalidRequest, RaftCacheError, ScriptKilled, Unavailable
from raftcache.flow_control.time_budget import TimeBudget
from raftcache.redis.lua.child_process import LuaProcess
from raftcache.redis.lua.idle_processes import IdleProcesses
from raftcache.redis.protocol.replies import EncodedReply

SLICE_NS: Final[int] = 2 * NS_PER_MS
"""The longest time that one event-loop iteration spends on scripts, so that the loop's lag stays below 5 ms."""
STUCK_NS: Final[int] = 150_000 * NS_PER_MS
"""A script's process is killed if it is silent for this much longer than `redis.script_cpu_ms`. It may have earned 120 s."""
RUNNING_MAX: Final = 4
"""The most scripts that run at once. Each belongs to a different user, and may use `redis.script_memory_bytes`."""
PREEMPT_NS: Final[int] = 1_000 * NS_PER_MS
"""If other users wait, the script that has started last is aborted after this time, and is then retried. So a few users
with endless scripts do not stop everyone else's, and the earlier scripts still finish.
"""
EXIT_NO_MEMORY: Final = 3
"""The exit status of the Lua process when a script exceeds its memory limit."""


@dataclass(slots=True)
class ScriptRun:
    """One run of a Lua script, as it is passed to the `LuaInterpreter`."""

    request: list[bytes]
    """The first message to the Lua process."""
    sender: int
    """A number that identifies the client's connection. The scripts of different connections take turns."""
    deadline_ns: int
    """The monotonic time after which the script is not started or, if it runs, counts as stuck."""
    respond: Callable[[list[bytes]], list[bytes] | None]
    """A callback that answers a request of the running script, such as a `redis.call`. It returns None if it has not
    finished, and is then called again with the same request. If it raises a `RaftCacheError`, the script ends.
    """
    done: Callable[[EncodedReply | RaftCacheError], None]
    """Called once with the script's encoded reply, or with the error that ended it."""
    user: int = 0
    """The `LeaderCall.owner` in whose process the script runs."""
    is_suspended: Callable[[], bool] | None = None
    """Returns whether `respond` cannot go on for now. Its owner then calls `LuaInterpreter.turn` when it can."""
    command: list[bytes] | None = None
    """The arguments of the client's EVAL or FCALL, or None for a run that SCRIPT KILL does not see."""
    number: int = 0
    """Identifies the run among those that this node has started, or is 0 before its start."""
    started_ns: int = 0
    is_killed: bool = False


class _UserScripts:
    """The scripts of one user that wait or run."""

    def __init__(self) -> None:
        self.by_sender: OrderedDict[int, deque[ScriptRun]] = OrderedDict()
        """The scripts by connection, in the order of service. The limit on waiting requests bounds their number."""
        self.process: LuaProcess | None = None
        """The process to which the first script has been sent, or None if that script has not begun."""
        self.request: list[bytes] | None = None
        """The running script's request, such as a `redis.call`, whose response is not complete yet, or None."""


class LuaInterpreter:
    """Runs a node's Lua scripts in one child process per user, with limits on CPU time and memory."""

    def __init__(
        self,
        clock: Clock,
        schedule: Callable[[], None],
        on_bug: Callable[[Exception], None],
        *,
        cpu_ms: int,
        memory_bytes: int,
        message_bytes_max: int,
        turn_ns: int = SLICE_NS,
    ) -> None:
        """`cpu_ms` and `memory_bytes` limit each script, and `message_bytes_max` what it passes to a command or
        returns. The idle processes together may hold another `memory_bytes`.

        The interpreter calls `schedule` when it has work. The owner must then call `turn`, which works for about
        `turn_ns` at most.
        """
        self._clock = clock
        self._budget = TimeBudget(clock, min(turn_ns, SLICE_NS))
        self._schedule = schedule
        self._on_bug = on_bug
        self._cpu_ms = cpu_ms
        self._stuck_ns = STUCK_NS + cpu_ms * NS_PER_MS
        self._memory_bytes = memory_bytes
        self._message_bytes_max = message_bytes_max
        self._users: OrderedDict[int, _UserScripts] = OrderedDict()
        """The users that have scripts waiting or running, in the order in which they are served."""
        self._idle = IdleProcesses(memory_bytes)
        self._running_count = 0
        self._last_started: ScriptRun | None = None
        """The script that has started last, until it ends."""
        self._started_count = 0

    def run(self, script: ScriptRun) -> None:
        """Queues a script to run in a later event-loop iteration."""
        scripts = self._users.get(script.user)
        if scripts is None:
            scripts = _UserScripts()
            self._users[script.user] = scripts
        scripts.by_sender.setdefault(script.sender, deque()).append(script)
        self._schedule()

    def running(self) -> list[ScriptRun]:
        """Returns the scripts that have started and not ended."""
        return [next(iter(each.by_sender.values()))[0] for each in self._users.values() if each.process is not None]

    def kill(self, number: int) -> bool:
        """Makes the run with this `ScriptRun.number` end without effect, and returns whether it was still running."""
        for script in self.running():
            if script.number == number:
                script.is_killed = True
                self._schedule()
                return True
        return False

    def tick(self) -> None:
        """Ends one process that has been idle for too long, if there is any."""
        self._idle.end_unused(self._clock.monotonic_ns())

    def turn(self) -> None:
        """Runs the queued scripts until they are done or the time budget of this event-loop iteration is spent."""
        if not self._users:
            return
        self._budget.restart()
        skipped = 0
        while skipped < len(self._users):
            user, scripts = next(iter(self._users.items()))
            self._users.move_to_end(user)
            if not self._can_serve(scripts):
                skipped += 1
                continue
            self._serve(user, scripts)
            skipped = 0
            if self._users and self._budget.spent():
                self._schedule()
                break

    def _can_serve(self, scripts: _UserScripts) -> bool:
        """Returns whether a user's first script may start or go on."""
        if scripts.request is None:
            return scripts.process is not None or self._running_count < RUNNING_MAX
        is_suspended = next(iter(scripts.by_sender.values()))[0].is_suspended
        return is_suspended is None or not is_suspended()

    def _serve(self, user: int, scripts: _UserScripts) -> None:
        """Advances the first of the `scripts` of `user`, and passes on its outcome if it has ended."""
        sender, queue = next(iter(scripts.by_sender.items()))
        try:
            outcome = self._step(scripts, queue[0], self._clock.monotonic_ns())
            while outcome is None and scripts.request is None and len(self._users) == 1 and not self._budget.spent():
                outcome = self._step(scripts, queue[0], self._clock.monotonic_ns())
        except Exception as error:  # noqa: BLE001 - the supervisor of scripts: the next one gets a new process
            failed = self._take_process(scripts)
            outcome = self._translate_error(error, 0 if failed is None else failed.end())
        if outcome is None:
            return
        process = self._take_process(scripts)
        script = queue.popleft()
        if process is not None:
            now_ns = self._clock.monotonic_ns()
            self._idle.add(user, process, ran_ns=now_ns - script.started_ns, now_ns=now_ns)
        if script is self._last_started:
            self._last_started = None
        if queue:
            scripts.by_sender.move_to_end(sender)
        else:
            del scripts.by_sender[sender]
        if not scripts.by_sender:
            del self._users[user]
        script.done(outcome)

    def _take_process(self, scripts: _UserScripts) -> LuaProcess | None:
        """Detaches the process from a script that has ended. Returns it, or None if the script never started."""
        process, scripts.process, scripts.request = scripts.process, None, None
        if process is not None:
            self._running_count -= 1
        return process

    def _process_of(self, user: int) -> LuaProcess:
        """Returns the idle process of `user`, or starts a new one. Raises: `OSError`; `InvalidRequest` without Lua."""
        return self._idle.take(user) or LuaProcess(
            cpu_ms=self._cpu_ms, memory_bytes=self._memory_bytes, message_bytes_max=self._message_bytes_max
        )

    def _step(self, scripts: _UserScripts, script: ScriptRun, now_ns: int) -> EncodedReply | RaftCacheError | None:
        """Starts `script` if necessary, and handles at most one message. Returns its outcome, or None while it runs."""
        process = scripts.process
        if process is None:
            if now_ns >= script.deadline_ns:
                return DeadlineExpired("the deadline passed while other scripts ran")
            script.deadline_ns = now_ns + self._stuck_ns
            process = self._process_of(script.user)
            scripts.process = process
            self._running_count += 1
            self._started_count += 1
            self._last_started, script.number, script.started_ns = script, self._started_count, now_ns
            process.send(script.request)
        elif script.is_killed:
            raise ScriptKilled("ERR Script killed by user with SCRIPT KILL...")
        elif script is self._last_started and now_ns - script.started_ns > PREEMPT_NS:
            if len(self._users) > self._running_count == RUNNING_MAX:
                raise Unavailable("long scripts of several users are already running")
        message = scripts.request or process.receive()
        if message is not None:
            if message[0] == b"reply":
                return EncodedReply(message[1])
            response = script.respond(message)
            script.deadline_ns, scripts.request = now_ns + self._stuck_ns, message if response is None else None
            if response is not None and message[0] != b"one-way":
                process.send(response)
        elif now_ns >= script.deadline_ns:
            raise DeadlineExpired("the process that runs scripts did not respond")
        return None

    def _translate_error(self, error: Exception, status: int) -> RaftCacheError:
        """Returns the client's error for a failed script. The process's exit `status` tells if it exceeded a limit."""
        if isinstance(error, RaftCacheError):
            return error
        if not isinstance(error, OSError):
            self._on_bug(error)
            return RaftCacheError(BUG)
        if status in (0, -signal.SIGKILL, -signal.SIGTERM):
            return Unavailable(f"the process that runs scripts was killed, or cannot start: {error!r}")
        if status == -signal.SIGPROF:
            why = f"it used more than {self._cpu_ms} ms of CPU time beyond the allowance for its data (redis.script_cpu_ms)"
        elif status == EXIT_NO_MEMORY:
            why = f"it used more than {self._memory_bytes} bytes of memory (redis.script_memory_bytes)"
        else:
            why = f"Lua crashed with status {status}"
        return InvalidRequest(f"the script was stopped and had no effect: {why}")
