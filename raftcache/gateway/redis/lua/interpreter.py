"""Runs Lua scripts, one at a time, in a child process that starts with the first script.

No time limit could be enforced inside the node, because Lua's hooks do not interrupt a string pattern, a sort or the
compiler. Lua 5.1 also has known crashes, and gets no more fixes. A process can be killed, which costs only one script.
The price is a round trip over a socket for each command that a script calls, which `speculation` saves where it can.

    node ── source, protocol, number of keys, keys, arguments ──► process     (source alone: only compile it)
         ◄── a request: `call`, `sha1`, `name` or `missing`; its response ──►  (an empty response: abort)
         ◄── `reply`

Each message is a list of byte strings in the format of `pack`. The messages of the process have their length in front.

The event loop spends about `SLICE_NS` on scripts, and then does its other work. Connections are served in turn, one
script each, so a pipeline of slow scripts does not keep the process from other clients.
"""

import signal
from collections import OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_MS, Clock
from raftcache.errors import DeadlineExpired, InvalidRequest, RaftCacheError, Unavailable
from raftcache.gateway.caller import BUG
from raftcache.gateway.redis.lua.child_process import LuaProcess
from raftcache.gateway.redis.protocol.replies import EncodedReply
from raftcache.time_budget import TimeBudget

SLICE_NS: Final[int] = 2 * NS_PER_MS
"""The longest time that one event-loop iteration spends on scripts, so that the loop's lag stays below 5 ms."""
STUCK_NS: Final[int] = 1_000 * NS_PER_MS
"""How long after its deadline a script's process is killed, however little CPU time it has used."""
EXIT_NO_MEMORY: Final = 3
"""The exit status of the Lua process when a script exceeds its memory limit."""


@dataclass(slots=True)
class ScriptRun:
    """One run of a Lua script, as it is passed to the `LuaInterpreter`."""

    request: list[bytes]
    """The first message to the Lua process: the source, the RESP version, the number of keys, the keys and the
    arguments. The source alone is only compiled.
    """
    sender: int
    """A number that identifies the client's connection. The scripts of different connections take turns."""
    deadline_ns: int
    """The monotonic time after which the script is not started or, if it runs, is told to abort."""
    respond: Callable[[list[bytes]], list[bytes]]
    """Returns the response to a request of the running script, such as a `redis.call`. If it raises a `RaftCacheError`,
    the script ends.
    """
    done: Callable[[EncodedReply | RaftCacheError], None]
    """Called once with the script's encoded reply, or with the error that ended it."""


class LuaInterpreter:
    """Runs a node's Lua scripts one at a time in a child process, with limits on CPU time and memory. It blocks the
    event loop only for short slices.
    """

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
        """Creates the runner of a node's Lua scripts; its child process starts with the first script. Each script may
        use `cpu_ms` and `memory_bytes`, and `message_bytes_max` limits what it passes to a command or returns.

        It calls `schedule` when it has work. The owner must then call `turn`, which works for about `turn_ns`
        nanoseconds at most.
        """
        self._clock = clock
        self._budget = TimeBudget(clock, min(turn_ns, SLICE_NS))
        self._schedule = schedule
        self._on_bug = on_bug
        self._cpu_ms = cpu_ms
        self._memory_bytes = memory_bytes
        self._message_bytes_max = message_bytes_max
        self._child: LuaProcess | None = None
        self._scripts: OrderedDict[int, deque[ScriptRun]] = OrderedDict()
        """The waiting scripts by client connection, in the order in which the connections are served. The limit on
        waiting requests bounds their number."""
        self._begun = False
        """Whether the first waiting script has been sent to the process."""

    def run(self, script: ScriptRun) -> None:
        """Queues a Lua script to run in a later event-loop iteration. `script.done` is called exactly once, with its
        reply or error.
        """
        self._scripts.setdefault(script.sender, deque()).append(script)
        self._schedule()

    def turn(self) -> None:
        """Runs the queued scripts until they are done or the time budget of this event-loop iteration is spent."""
        if not self._scripts:
            return
        self._budget.restart()
        while self._scripts:
            sender, scripts = next(iter(self._scripts.items()))
            try:
                outcome = self._step(scripts[0], self._clock.monotonic_ns())
            except Exception as error:  # noqa: BLE001 - the supervisor of scripts: the next one gets a new process
                process, self._child = self._child, None
                outcome = self._translate_error(error, 0 if process is None else process.end())
            if outcome is not None:
                self._begun = False
                script = scripts.popleft()
                if scripts:
                    self._scripts.move_to_end(sender)
                else:
                    del self._scripts[sender]
                script.done(outcome)
            if self._budget.spent():
                break
        if self._scripts:
            self._schedule()

    def _step(self, script: ScriptRun, now_ns: int) -> EncodedReply | RaftCacheError | None:
        """Starts `script` if necessary, and handles at most one message from the Lua process. Returns the script's
        reply or error, or None if it is still running.
        """
        late = now_ns >= script.deadline_ns
        if late and not self._begun:
            return DeadlineExpired("the deadline passed while other scripts ran")
        if now_ns >= script.deadline_ns + STUCK_NS:
            raise DeadlineExpired("the process that runs scripts did not respond")
        if self._child is None:
            self._child = LuaProcess(
                cpu_ms=self._cpu_ms, memory_bytes=self._memory_bytes, message_bytes_max=self._message_bytes_max
            )
        if not self._begun:
            self._begun = True
            self._child.send(script.request)
        message = self._child.receive()
        if message is not None:
            if message[0] == b"reply":
                return DeadlineExpired("the deadline passed while the script ran") if late else EncodedReply(message[1])
            self._child.send([] if late and message[0] == b"call" else script.respond(message))
        return None

    def _translate_error(self, error: Exception, status: int) -> RaftCacheError:
        """Returns the error for the client of a script that ended with the exception `error`. `status` is the exit
        status of the Lua process, which tells whether a limit was exceeded.
        """
        if isinstance(error, RaftCacheError):
            return error
        if not isinstance(error, OSError):
            self._on_bug(error)
            return RaftCacheError(BUG)
        if status in (0, -signal.SIGKILL, -signal.SIGTERM):
            return Unavailable(f"the process that runs scripts was killed, or cannot start: {error!r}")
        if status == -signal.SIGPROF:
            why = f"it used more than {self._cpu_ms} ms of CPU time (redis.script_cpu_ms)"
        elif status == EXIT_NO_MEMORY:
            why = f"it used more than {self._memory_bytes} bytes of memory (redis.script_memory_bytes)"
        else:
            why = f"Lua crashed with status {status}"
        return InvalidRequest(f"the script was stopped and had no effect: {why}")
