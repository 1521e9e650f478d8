"""Tells whether another client has written to a Redis, which cannot be sealed.

Redis counts the calls of each command, also inside scripts and transactions. If the calls of all write commands add up
to what the follower has sent, nobody else has written. Any doubt counts as another writer, which only costs a full
comparison at the end.
"""

import re
from collections.abc import Iterable
from typing import Any

from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.remote import RemoteRedis

_ALSO_WRITES = ("debug", "replicaof", "slaveof", "failover", "module|load", "module|loadex", "config|resetstat")
"""Commands without the flag `write` that can change the data, or hide a change."""


class WriteCounts:
    """The write commands that `remote` has run since this object was created. Its methods raise `CliError`."""

    def __init__(self, remote: RemoteRedis) -> None:
        self._remote = remote
        self._reads = _names_without_write_flag(remote.try_call(b"COMMAND")).difference(_ALSO_WRITES)
        self._expected = self._count()
        self._in_doubt = 0
        """The number of own writes whose outcome is unknown."""
        self.doubt = "" if self._reads and self._expected is not None else "it does not allow COMMAND and INFO"
        """Why the counts cannot prove that nobody else has written, or ""."""

    def before_sending(self, commands: Iterable[Command]) -> None:
        """Notes that the follower sends `commands`, which Redis will run either all or not at all."""
        self._in_doubt = sum(_name_of(command) not in self._reads for command in commands)

    def on_replied(self, *, have_run: bool) -> None:
        if have_run and self._expected is not None:
            self._expected += self._in_doubt
        self._in_doubt = 0

    def check(self) -> None:
        """Sets `doubt` unless all writes so far were the follower's. It must have no command in flight."""
        if self.doubt or self._expected is None:
            return
        if (count := self._count()) not in (self._expected, self._expected + self._in_doubt):
            self.doubt = "another client has written to it"
        self._expected, self._in_doubt = count, 0

    def has_seen_writes(self) -> bool:
        """Returns whether the server had run any write command before this object was created."""
        return bool(self._expected)

    def _count(self) -> int | None:
        calls = {
            name.removeprefix("cmdstat_"): int(found[1])
            for name, line in self._remote.info(b"commandstats").items()
            if (found := re.match(r"calls=(\d+)", line))
        }
        return sum(count for name, count in calls.items() if name not in self._reads) if calls else None


def _names_without_write_flag(described: Any) -> set[str]:
    """Returns the commands and subcommands that change nothing by themselves, given the reply to COMMAND."""
    names = set()
    for name, _, flags, *details in described if isinstance(described, list) else ():
        if b"write" not in flags:
            names.add(name.decode(errors="replace").lower())
        names |= _names_without_write_flag(details[6] if len(details) > 6 else [])
    return names


def _name_of(command: Command) -> str:
    return b"|".join(command[:2] if command[0] in (b"FUNCTION", b"XGROUP") else command[:1]).decode().lower()
