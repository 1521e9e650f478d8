"""Finds the TTLs that some servers keep for the members of a collection, and that raftcache cannot hold.

Each server has a command of its own for them. An import tries each command once, and stops using those that the server
lacks.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from raftcache.migration.keys.collection_reader import CollectionSource, is_gone, is_unknown_command, is_wrong_arity
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.report import MigrationReport
from raftcache.rdb.parts import CollectionPart
from raftcache.toolkit.output import printable


class _Dialect(NamedTuple):
    """How one server tells the TTLs of members. It replies with a negative number for a member that has none."""

    types: tuple[str, ...]
    commands: Callable[[bytes, list[bytes]], list[Command]]
    """Returns the commands that ask about these members of a key."""


_REDIS = _Dialect(("set",), lambda key, names: [[b"SPEXPIRETIME", key, b"MEMBERS", b"%d" % len(names), *names]])
_DRAGONFLY = _Dialect(("set", "hash"), lambda key, names: [[b"FIELDTTL", key, name] for name in names])
_KEYDB = _Dialect(("set", "hash", "zset"), lambda key, names: [[b"PTTL", key, name] for name in names])


class MemberTtlCheck:
    """Reports each collection of `source` that loses the TTLs of its members, or of which that cannot be found out."""

    def __init__(self, source: CollectionSource, report: MigrationReport) -> None:
        self._source = source
        self._report = report
        self._untried = [_REDIS, _DRAGONFLY, _KEYDB]
        self._supported: list[_Dialect] = []
        self._reported: bytes | None = None
        """The key that was reported last. Its further parts are not checked."""

    def check(self, parts: Iterable[CollectionPart]) -> None:
        """Checks some parts together."""
        asked: list[tuple[CollectionPart, Command]] = []
        for part in parts:
            for dialect in self._dialects(part) if part.key != self._reported else ():
                # A field with a third word has a TTL that is copied.
                if names := [element[0] for element in part.elements if len(element) < 3]:
                    asked += [(part, command) for command in dialect.commands(part.key, names)]
        replies = self._source.read([command for _, command in asked]) if asked else []
        for (part, _), reply in zip(asked, replies, strict=True):
            if isinstance(reply, Exception):
                if not is_gone(reply):
                    self._lose(part, f"may have members with a TTL, which cannot be read: {reply}")
            elif max(reply if isinstance(reply, list) else [reply], default=-1) >= 0:
                self._lose(part, "has members with a TTL, which never expire in raftcache")

    def _dialects(self, part: CollectionPart) -> list[_Dialect]:
        """Returns the server's dialects for the type of `part`, after trying those that no part has needed yet."""
        for dialect in [each for each in self._untried if part.type in each.types]:
            self._untried.remove(dialect)
            (reply,) = self._source.read(dialect.commands(part.key, [b""]))
            if not is_unknown_command(reply) and not is_wrong_arity(reply):
                self._supported.append(dialect)
        return [each for each in self._supported if part.type in each.types]

    def _lose(self, part: CollectionPart, text: str) -> None:
        if part.key != self._reported:
            self._reported = part.key
            hint = "instead of TTLs on members, use a hash with TTLs on its fields, or a sorted set scored by time"
            self._report.lose("member TTL", f"the {part.type} {printable(part.key[:80])} {text}", hint)
