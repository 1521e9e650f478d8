"""Decides whether a transaction that uses a pinned database can be atomic, and when each of its commands runs.

Such a transaction takes effect in one step. That is either one commit in one database, which holds all its commands on
keys, or a single command that changes the cluster metadata. The other commands run on the client's node:

- Most run after that step, so that a rejected transaction has no effect. This includes every SELECT, because the commit
  is sent to its database directly.
- *Early* commands run before it. These are AUTH and the like if a command on keys depends on them, and SUBSCRIBE, which
  must miss no message that follows the commit. The commands before them are early too. So is an INFO that counts keys
  before the first write.
"""

from enum import Enum
from typing import Final

from raftcache.redis.protocol.replies import keyword
from raftcache.redis.runtime.command_table import CommandCall, RequiredRight

_COUNTING_SECTIONS: Final = (b"KEYSPACE", b"DEFAULT", b"ALL", b"EVERYTHING")
_NONE: Final = 1 << 60
"""The first position of a kind of command of which none is queued."""


class Effect(Enum):
    """What a queued command reads or changes, as far as that matters for atomicity."""

    KEYS = "keys"
    """The command names keys, or is a script."""
    LISTING = "listing"
    FLUSH = "flush"
    CLUSTER = "cluster"
    """The command changes the cluster metadata, like SWAPDB, or cannot be part of a commit for another reason."""
    CONNECTION = "connection"
    """The command changes how the client's later commands run, like AUTH."""
    SUBSCRIPTION = "subscription"
    MESSAGE = "message"
    KEY_COUNTS = "key counts"
    OTHER = "other"


def effect_of(call: CommandCall) -> Effect:
    command, needs = call.command, call.command.needs
    if command.handler.serve is None:
        return Effect.KEYS
    if command.lists_keys:
        return Effect.LISTING
    if needs is RequiredRight.FLUSH_DATABASE or needs is RequiredRight.FLUSH_ALL_DATABASES:
        is_valid = [keyword(each) for each in call.arguments[1:3]] in ([], [b"SYNC"], [b"ASYNC"])
        return Effect.FLUSH if is_valid else Effect.OTHER
    if command.handler.in_multi == "between":
        return Effect.CONNECTION if needs is RequiredRight.NOTHING or needs is RequiredRight.USER else Effect.CLUSTER
    if needs is RequiredRight.SETTINGS:
        return Effect.CLUSTER
    if needs is RequiredRight.SUBSCRIBE or needs is RequiredRight.PSUBSCRIBE:
        return Effect.SUBSCRIPTION
    if command.name == "info":
        sections = [keyword(each) for each in call.arguments[1:]]
        return (
            Effect.KEY_COUNTS if not sections or any(each in _COUNTING_SECTIONS for each in sections) else Effect.OTHER
        )
    return Effect.MESSAGE if needs is RequiredRight.PUBLISH else Effect.OTHER


class MultiOutline:
    """What EXEC needs to know about the queued commands. It grows with each, so that EXEC need not search them."""

    def __init__(self) -> None:
        self.databases: dict[tuple[str, bool], None] = {}
        """The namespace of each database whose keys the commands use, and whether it was pinned. FLUSHALL adds none."""
        self.flushes_all = False
        self.counts_keys = False
        self.early_end = 0
        """The position after the last early command that changes the connection, provided that there is a commit."""
        self.first_write = _NONE
        self.last_script = -1
        self._key_commands = 0
        """The number of commands that name, list or flush keys."""
        self._names_keys = False
        self._reads = False
        """Whether CLIENT TRACKING could apply to one of those commands."""
        self._uses_rights_at_leader = False
        self._cluster_commands: list[str] = []
        """The names of the first two commands with `Effect.CLUSTER`."""
        self._first_message = _NONE
        self._connection_end = 0
        """The position after the last command with `Effect.CONNECTION`."""
        self._affecting: dict[str, None] = {}
        """The names of the commands with `Effect.CONNECTION` that would change earlier commands if they ran first."""
        self._misplaced: dict[str, None] = {}
        """Those of them that have to run first."""
        self._counts_after_write = False
        self._obstacle = ""

    def add(self, call: CommandCall, position: int, namespace: str) -> None:
        """Notes the next queued command, which will run in the database `namespace`."""
        effect = effect_of(call)
        if effect is Effect.KEYS or effect is Effect.LISTING or effect is Effect.FLUSH:
            self._add_on_keys(call, effect, position, namespace)
        elif effect is Effect.CLUSTER:
            self._cluster_commands = [*self._cluster_commands[:1], _name_of(call)]
        elif effect is Effect.CONNECTION:
            self._connection_end = position + 1
            if self._affects_earlier(call):
                self._affecting[_name_of(call)] = None
        elif effect is Effect.SUBSCRIPTION:
            self._run_early(position + 1)
        elif effect is Effect.MESSAGE:
            self._first_message = min(self._first_message, position)
        elif effect is Effect.KEY_COUNTS:
            self.counts_keys = True
            self._counts_after_write = self.first_write < position

    def _add_on_keys(self, call: CommandCall, effect: Effect, position: int, namespace: str) -> None:
        command = call.command
        self._key_commands += 1
        self._names_keys = self._names_keys or effect is Effect.KEYS
        if command.needs is RequiredRight.FLUSH_ALL_DATABASES:
            self.flushes_all = True
        else:
            self.databases[namespace, call.pinned] = None
        if command.needs is RequiredRight.EVAL:
            self.last_script = position
        if command.needs is RequiredRight.EVAL or effect is Effect.LISTING:
            self._uses_rights_at_leader = True
        self._reads = self._reads or self._uses_rights_at_leader or not command.writes
        if self._connection_end:
            self._run_early(self._connection_end)
        if command.writes:
            self.first_write = min(self.first_write, position)
            if self._counts_after_write:
                self._obstacle = "INFO cannot count keys between two writes. Use DBSIZE, or move INFO to the end"

    def _affects_earlier(self, call: CommandCall) -> bool:
        """Returns whether a command that changes the connection would change the earlier commands on keys, if it ran
        first. Their rights are checked before it in any case.
        """
        if call.command.name == "auth":
            return self._uses_rights_at_leader
        if call.command.name == "hello":
            return self._key_commands > 0 and call.arguments[1:2] in ([b"2"], [b"3"])
        return self._reads

    def _run_early(self, end: int) -> None:
        self.early_end = max(self.early_end, end)
        self._misplaced.update(self._affecting)

    def needs_commit(self, *, has_watch: bool) -> bool:
        """Returns whether commands must run together at the leader. A lone KEYS or FLUSHDB runs as it does outside MULTI."""
        return has_watch or self._names_keys or self._key_commands > 1

    def why_not_atomic(self, *, has_watch: bool, checks_rights: bool) -> str:
        """Returns why the transaction cannot be atomic and what to do, or "" if it can be. `checks_rights` says that
        access control is on.
        """
        if len(self.databases) > 1:
            return (
                "it uses the keys of several databases. Use one transaction for each, or keep the keys in one database"
            )
        if self._cluster_commands and (has_watch or self._key_commands or len(self._cluster_commands) > 1):
            name = self._cluster_commands[0]
            return f"{name} cannot take effect together with WATCH or with other reads and writes. Send {name} outside MULTI"
        if not (self._key_commands and self.needs_commit(has_watch=has_watch)):
            return ""
        if self.early_end and (has_watch or self._first_message < self.early_end):
            return (
                "AUTH, HELLO, CLIENT TRACKING, CLIENT CACHING and SUBSCRIBE have to run before its commands on keys, so "
                "they cannot follow WATCH or PUBLISH. Send them before WATCH and MULTI"
            )
        for misplaced in self._misplaced:
            if checks_rights or misplaced != "AUTH":
                return f"{misplaced} would apply to only some of its commands. Send {misplaced} before MULTI"
        return self._obstacle

    def changes_connection_early(self) -> bool:
        return self.early_end > 0 and self._key_commands > 0


def _name_of(call: CommandCall) -> str:
    return call.command.name.upper().replace("|", " ")
