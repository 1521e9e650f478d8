"""Tells whether another client has written to a Redis, which cannot be sealed.

Redis counts the calls of each command, also inside scripts and transactions. If the count of each write command is
what the follower has sent, nobody else has written. Any doubt counts as another writer, which only costs a full
comparison at the end.
"""

import re
from collections import Counter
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
        counted = self._count()
        self._expected = counted or Counter[str]()
        self.doubt = "" if self._reads and counted is not None else "it does not allow COMMAND and INFO"
        """Why the counts cannot prove that nobody else has written, or ""."""

    def add_own(self, commands: Iterable[Command]) -> None:
        """Notes that Redis has run these commands for the follower."""
        self._expected.update(name for name in map(_name_of, commands) if name not in self._reads)

    def check(self, *, after_lost_reply: bool = False) -> None:
        """Sets `doubt` unless all writes so far were the follower's. It must have no command in flight.

        A write whose reply was lost cannot be told from that of another client, so it causes doubt if it has run.
        """
        if not self.doubt and self._count() != self._expected:
            lost = "the reply to a write was lost, or " if after_lost_reply else ""
            self.doubt = f"{lost}another client has written to it"

    def _count(self) -> Counter[str] | None:
        calls = {
            name.removeprefix("cmdstat_"): int(found[1])
            for name, line in self._remote.info(b"commandstats").items()
            if (found := re.match(r"calls=(\d+)", line))
        }
        return Counter({name: count for name, count in calls.items() if name not in self._reads}) if calls else None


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
