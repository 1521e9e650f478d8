"""Runs many Lua scripts in one round trip to the Lua process, by speculation.

A round trip costs more CPU time than all the rest of a short script, and an ordinary run needs one for each reply
that the script uses. So the scripts of all slots first go to the process in one message, with the values of their
declared keys. There `predict.lua` predicts the replies of the most common commands. Each script comes back as a
`Transcript`.

The node then runs the commands of a transcript itself. If each gets the predicted reply, the script has seen what an
ordinary run would have shown it, and its result stands. Otherwise it gets an ordinary run. So a wrong prediction only
costs time, and every limit and permission is checked as usual.

    node ── "", `speculate`, for each group: ─► process
              number of keys, number of scripts
              for each key: key, value, TTL in milliseconds (0: none; -1: the key is absent)
              for each script: number of parts, source (of a function, what an ordinary run sends in its place),
                protocol, number of keys, keys, arguments
         ◄── `reply`, a packed list with one part for each script ──

That part is empty if the run was given up. Otherwise it is a packed list: for each call its number of arguments, the
arguments and the predicted reply; then the script's reply.

Rules of this file:
- The scripts of a group use one slot, and each is predicted to see the writes of those before it.
- A run is given up if it needs anything but a predicted command on a known key, fails, or is long. The later scripts of
  its group are then not run.
- A message has the scripts of one user, and each user has one message in flight. The groups that are added meanwhile
  are the next.
- A message has the CPU limit of one script. If the process is killed, all its scripts get an ordinary run, which finds
  the one that is to blame.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.redis.lua.interpreter import LuaInterpreter, ScriptRun
from raftcache.redis.protocol.packing import unpack
from raftcache.redis.protocol.replies import EncodedReply
from raftcache.redis.runtime.lookahead import Transcript

SCRIPTS_MAX: Final = 64
"""The number of scripts at which a `ScriptGroup` or a message is full. Running them takes about 2 ms."""
MESSAGE_BYTES: Final = 256 << 10
"""The size at which a `ScriptGroup` is full. It is also the size at which a message to the Lua process is full."""
WAITING_BYTES_MAX: Final = 4 << 20
"""While the unsent groups hold this many bytes, scripts get ordinary runs. No other limit counts that memory."""
SCRIPT_BYTES_MAX: Final = 64 << 10
"""The most bytes of source, keys and arguments of a script that runs speculatively."""
SCRIPT_PARTS_MAX: Final = 32
"""The most keys and arguments of a script that runs speculatively."""
VALUE_BYTES_MAX: Final = 1024
"""The longest value that is sent to the Lua process. A script whose key holds a longer one runs without speculation."""
BACKOFF_RUNS: Final = 16
"""The length of a backoff. A script that always fails wastes few round trips, and any other is soon tried again."""
BACKOFFS_MAX: Final = 1024
"""The most scripts for which a failed speculative run is remembered. Beyond that, all are forgotten."""

_SENDER: Final = -1
"""The `ScriptRun.sender` of all speculative runs, which together get the share of one connection."""


class ScriptGroup:
    """Consecutive scripts of one slot and user, with the initial values of their keys."""

    def __init__(self, user: int, deadline_ns: int) -> None:
        self.user = user
        self.deadline_ns = deadline_ns
        """The monotonic time by which the first script must have ended."""
        self.keys: set[bytes] = set()
        self.sources: list[bytes] = []
        self.size = 0
        """The bytes of the values and scripts that have been added."""
        self._key_parts: list[bytes] = []
        self._script_parts: list[bytes] = []

    def add_key(self, key: bytes, value: bytes | None, ttl_ms: int) -> None:
        """Adds the `value` of `key`, which is None if it is absent. A `ttl_ms` of 0 means that it does not expire."""
        self.keys.add(key)
        self._key_parts += [key, value or b"", b"-1" if value is None else b"%d" % ttl_ms]
        self.size += len(key) + len(value or b"")

    def add_script(self, request: list[bytes], size: int) -> None:
        """Adds the next script. `request` has its parts, beginning with the source, and `size` their bytes."""
        self.sources.append(request[0])
        self._script_parts.append(b"%d" % len(request))
        self._script_parts += request
        self.size += size

    def parts(self) -> list[bytes]:
        """Returns the group as parts of a message to the Lua process."""
        return [b"%d" % len(self.keys), b"%d" % len(self.sources), *self._key_parts, *self._script_parts]


OnTranscripts = Callable[[list[Transcript]], None]
"""A callback that gets the transcripts of a group's scripts in order, up to the first run that was given up."""


class Speculator:
    """Sends groups of scripts to the Lua processes. A script whose run fails gets a *backoff* of ordinary runs."""

    def __init__(self, interpreter: LuaInterpreter, schedule: Callable[[], None]) -> None:
        """The speculator calls `schedule` when it has work, and the owner must then call `flush`."""
        self._interpreter = interpreter
        self._schedule = schedule
        self._waiting: dict[int, deque[tuple[ScriptGroup, OnTranscripts]]] = {}
        """The groups of scripts that have yet to be sent to a Lua process, by user. Invariant: no queue is empty."""
        self._waiting_bytes = 0
        self._in_flight: set[int] = set()
        """The users whose Lua process has been sent groups of scripts, and has not responded yet."""
        self._backoffs: dict[int, int] = {}
        """The number of ordinary runs left in each script's backoff. The key is `hash(source) + user`."""

    def accepts(self, user: int, source: bytes) -> bool:
        """Returns whether a script should run speculatively."""
        return self._waiting_bytes < WAITING_BYTES_MAX and not (
            self._backoffs and hash(source) + user in self._backoffs
        )

    def back_off(self, user: int, source: bytes) -> None:
        """Turns speculation off for the next `BACKOFF_RUNS` runs of the user's script, because it has just failed."""
        if len(self._backoffs) >= BACKOFFS_MAX:
            self._backoffs.clear()
        self._backoffs[hash(source) + user] = BACKOFF_RUNS

    def count_ordinary_run(self, user: int, source: bytes) -> None:
        """Counts one ordinary run of the user's script `source` towards the end of its backoff, if it has one."""
        left = self._backoffs.pop(hash(source) + user, 0) - 1
        if left > 0:
            self._backoffs[hash(source) + user] = left

    def add(self, group: ScriptGroup, done: OnTranscripts) -> None:
        """Queues a group of scripts for the next message. `done` is called exactly once, in a later step."""
        self._waiting.setdefault(group.user, deque()).append((group, done))
        self._waiting_bytes += group.size
        self._schedule()

    def flush(self) -> None:
        """Sends a message for each user that has waiting groups and no message in flight."""
        if self._waiting:
            for user in [each for each in self._waiting if each not in self._in_flight]:
                self._send(user, self._waiting[user])

    def _send(self, user: int, waiting: deque[tuple[ScriptGroup, OnTranscripts]]) -> None:
        """Removes the oldest groups from `waiting` until a message is full, and sends it to the user's process."""
        request = [b"", b"speculate"]
        sent: list[tuple[ScriptGroup, OnTranscripts]] = []
        scripts = size = 0
        deadline_ns = waiting[0][0].deadline_ns
        while waiting and scripts < SCRIPTS_MAX and size < MESSAGE_BYTES:
            sent.append(waiting.popleft())
            group = sent[-1][0]
            request += group.parts()
            scripts, size = scripts + len(group.sources), size + group.size
            deadline_ns = min(deadline_ns, group.deadline_ns)
        self._waiting_bytes -= size
        self._in_flight.add(user)
        if not waiting:
            del self._waiting[user]
        done = partial(self._on_response, sent)
        # A speculative run must not send requests to the node, so the empty response aborts it.
        self._interpreter.run(ScriptRun(request, _SENDER, deadline_ns, lambda _: [], done, user))

    def _on_response(
        self, sent: list[tuple[ScriptGroup, OnTranscripts]], outcome: EncodedReply | RaftCacheError
    ) -> None:
        """Gives each group its transcripts, which are none after an error."""
        self._in_flight.remove(sent[0][0].user)
        if self._waiting:
            self._schedule()
        transcripts = _decode_transcripts(outcome.data) if isinstance(outcome, EncodedReply) else []
        at = 0
        for group, done in sent:
            found: list[Transcript] = []
            for source in group.sources:
                position = at + len(found)
                transcript = transcripts[position] if position < len(transcripts) else None
                if transcript is None:
                    self.back_off(group.user, source)
                    break
                found.append(transcript)
            at += len(group.sources)
            done(found)


def _decode_transcripts(data: bytes) -> list[Transcript | None]:
    """Returns each script's transcript, or None if it was given up. A malformed response gives an empty list."""
    try:
        return [_decode_transcript(unpack(each)) if each else None for each in unpack(data)]
    except (ValueError, IndexError):
        return []


def _decode_transcript(parts: list[bytes]) -> Transcript:
    """Parses the transcript of one script. Raises: `ValueError` or `IndexError` if it is malformed."""
    transcript = Transcript([], [], parts[-1])
    at = 0
    while at < len(parts) - 1:
        end = at + 1 + int(parts[at])
        if end <= at + 1:
            raise ValueError("a call of a script has no arguments")
        transcript.calls.append(parts[at + 1 : end])
        transcript.predictions.append(parts[end])
        at = end + 1
    return transcript
