"""Lets a script see the commands that follow it in its batch, and keeps the speculative runs of the scripts among them.

A batch is a series of leader calls that commit together, and a leader call is a list of Redis commands. The module
`lua.speculation` explains speculative runs.
"""

from collections import deque
from dataclasses import dataclass
from typing import Final

from raftcache.redis.runtime.leader_call import LeaderCall

NOT_RUN: Final = object()
"""Stands in for a script's reply after its speculative run. The executor then runs the same command again."""


class Mispredicted(Exception):
    """A script's command has got another reply than the predicted one, so its leader call must run again."""


@dataclass(slots=True)
class Transcript:
    """What a script did in a speculative run. The run is valid if its commands really get the predicted replies."""

    calls: list[list[bytes]]
    """The arguments of each command that the script has called, in order."""
    predictions: list[bytes]
    """The reply in RESP2 that the script was given for each command in `calls`."""
    result: bytes
    """The encoded reply of the script."""


class Lookahead:
    """The commands of one batch that have not run yet, and the transcripts of the scripts among them."""

    def __init__(self, calls: list[LeaderCall]) -> None:
        self.speculates = True
        """Whether scripts of the batch may run speculatively. They may not once a prediction was wrong."""
        self.given_up = 0
        """How many speculative runs were abandoned. Each wastes the rest of its group, and so halves the group size."""
        self.transcripts: deque[tuple[list[bytes], Transcript | None]] = deque()
        """The arguments of the next scripts in order, each with its transcript, or None if its run was abandoned."""
        self._calls = deque(calls)

    def commands_from(self, call: LeaderCall, position: int, most: int) -> list[tuple[list[bytes], int]]:
        """Returns up to `most` commands of the batch as `(arguments, RESP version)`, starting at
        `call.commands[position]`. It stops at the first call of another user. The calls before `call` are forgotten,
        and must not be passed later.
        """
        while self._calls[0] is not call:
            self._calls.popleft()
        found: list[tuple[list[bytes], int]] = []
        for each in self._calls:
            if each.user != call.user:
                break
            for at in range(position, min(len(each.commands), position + most - len(found))):
                found.append((each.commands[at], each.protocol))  # noqa: PERF401 - most calls have one command
            if len(found) == most:
                break
            position = 0
        return found
