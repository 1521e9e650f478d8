"""Queues the keys of Redis' snapshot and the commands of its stream for the cluster, and keeps the `DeadlineIndex` in step."""

from collections.abc import Callable, Iterable
from functools import partial

from raftcache.migration.follow.inbound.batches import BATCH_WEIGHT_MAX, rejection_error
from raftcache.migration.follow.inbound.deadlines import DeadlineIndex
from raftcache.migration.follow.inbound.destination import Destination
from raftcache.migration.follow.inbound.normalization import (
    deletes_by_references,
    is_idempotent_add,
    key_commands,
    may_be_renamed_flush,
    normalize,
    standard_form,
)
from raftcache.migration.keys.namespace_commands import Command
from raftcache.rdb.files import FileKey
from raftcache.toolkit.output import note_if_possible

_SKIPPED = frozenset({b"PING", b"REPLCONF", b"PUBLISH", b"SPUBLISH", b"PFCOUNT"})
"""Commands that change no data. PFCOUNT only caches its result."""
_DELETIONS = frozenset({b"DEL", b"UNLINK", b"HDEL"})
"""Redis also sends these by itself, for keys and fields that have expired."""


class Replayer:
    """Writes what Redis sends to `destination`. Its methods raise `CliError` and `RaftCacheError`.

    It calls `between_transactions` after each key, command or MULTI, and now and then within one that exceeds a batch. The
    index then describes exactly the commands that have been queued.
    """

    def __init__(
        self,
        destination: Destination,
        deadlines: DeadlineIndex,
        between_transactions: Callable[[], None],
        on_omitted: Callable[[bytes, str], None],
    ) -> None:
        """`on_omitted` gets a key that is copied without some feature, and a description of that."""
        self._on_omitted = on_omitted
        self.client_write: Command | None = None
        """The first words of the latest command that shows a running writer, unlike the deletion of an expired key. The
        caller resets it. It is complete after a flush of `destination`.
        """
        self.may_differ = False
        """Whether the stream has had a command that Redis replicates inexactly. If so, all keys must be compared at the end."""
        self._destination = destination
        self._includes = destination.mapping.includes
        self._deadlines = deadlines
        self._between_transactions = between_transactions
        self._database = 0
        """The database of the current key or command."""
        self._is_in_multi = False
        self._transaction_length = 0
        self._across_databases: dict[bytes, Callable[[Command], bool]] = {
            b"SELECT": self._select,
            b"FLUSHDB": lambda _: self._flush([self._database]),
            b"FLUSHALL": lambda _: self._flush(list(destination.writers)),
            b"SWAPDB": self._swap,
            b"FUNCTION": self._change_libraries,
            b"MOVE": self._copy,
            b"COPY": self._copy,
        }
        """The handlers of the commands that are more than a write to the current database. Each gets the standard form, and
        returns what `replay` does.
        """

    def load(self, saved: FileKey) -> None:
        """Queues a key of the snapshot, which must be in a followed database and have a type that raftcache has."""
        assert not isinstance(saved.content, str), "the key has an unknown type"
        self._database = saved.database
        self._write(key_commands(saved.key, saved.content, saved.expire_at_ms))
        self._end_transaction()

    def replay(self, command: Command) -> bool:
        """Queues a command of the stream, whose name is in upper case. Returns whether it may change followed data."""
        name, is_write = command[0], False
        if name in (b"MULTI", b"EXEC"):
            self._is_in_multi = name == b"MULTI"
        elif name in self._across_databases:
            is_write = self._across_databases[name](standard_form(command))
        elif is_write := name not in _SKIPPED and (self._includes(self._database) or may_be_renamed_flush(command)):
            self._write(normalize(command))
            if not self.may_differ and deletes_by_references(command):
                self.may_differ = True
                note_if_possible("warning: the switchover will compare all keys, because Redis uses DELREF or ACKED")
            if is_idempotent_add(command):
                self._on_omitted(command[1], "the ids with which the IDMP option of XADD recognizes repeated entries")
        if is_write and name not in _DELETIONS:
            self.client_write = command[:3]
        if not self._is_in_multi:
            self._end_transaction()
        return is_write

    def _select(self, command: Command) -> bool:
        self._database = int(command[1])
        return False

    def _end_transaction(self) -> None:
        self._transaction_length = 0
        self._between_transactions()

    def _write(self, commands: Iterable[Command]) -> None:
        """Queues normalized commands in the current database."""
        writer = self._destination.writer(self._database)
        for command in commands:
            on_reply = None
            if command[0] in _DELETIONS and not self._deadlines.has_expired(self._database, *command[1:3]):
                on_reply = partial(self._on_deletion, command[:2])
            if tracked := self._track_deadlines(command):
                writer.write(tracked, on_reply)
            self._transaction_length += 1
            if self._transaction_length == BATCH_WEIGHT_MAX:
                self._end_transaction()

    def _on_deletion(self, command: Command, reply: object) -> None:
        if isinstance(reply, Exception):
            raise rejection_error(command, reply)
        if reply:  # Otherwise the key has expired long ago, and its deadline was released.
            self.client_write = command

    def _track_deadlines(self, command: Command) -> Command | None:
        """Tells the index what `command` does to deadlines. Returns the command that the cluster is to get, in which a near
        deadline is held, or None if it has no effect.
        """
        deadlines, database, name, key = self._deadlines, self._database, command[0], command[1]
        if name == b"PEXPIREAT" or (name == b"SET" and len(command) == 5):
            return [*command[:-1], deadlines.record(database, key, int(command[-1]))]
        if name == b"HSETEX" and command[2] == b"PXAT":
            return [*command[:3], deadlines.record(database, key, int(command[3]), command[6::2]), *command[4:]]
        if name == b"HPEXPIREAT":
            at_ms, label = int(command[2]), command.index(b"FIELDS", 3)
            conditions, fields = command[3:label], command[label + 2 :]
            if conditions:
                fields = self._fields_meeting(conditions, key, fields, at_ms)
            deadline = deadlines.record(database, key, at_ms, fields)
            return [name, key, deadline, b"FIELDS", b"%d" % len(fields), *fields] if fields else None
        if name == b"DEL":
            deadlines.forget(database, key)
        elif name == b"HDEL":
            deadlines.forget(database, key, command[2:])
        elif name == b"RENAME" and key != command[2]:
            deadlines.copy((database, key), (database, command[2]))
            deadlines.forget(database, key)
        return command

    def _fields_meeting(self, conditions: list[bytes], key: bytes, fields: list[bytes], at_ms: int) -> list[bytes]:
        """Returns the `fields` that meet the `conditions` of an HPEXPIREAT. The cluster cannot decide that, because it
        does not know the real deadline of a field that is held.
        """
        (ttls,) = self._destination.read(self._database, [b"HPTTL", key, b"FIELDS", b"%d" % len(fields), *fields])

        def meets(field: bytes, ttl_ms: int) -> bool:
            if ttl_ms < 0:
                return all(each in (b"NX", b"LT") for each in conditions)
            old_ms = self._deadlines.find(self._database, key, field)
            holds = {b"NX": False, b"XX": True, b"GT": at_ms > old_ms, b"LT": at_ms < old_ms}
            return all(holds[each] for each in conditions)

        return [field for field, ttl_ms in zip(fields, ttls, strict=True) if meets(field, ttl_ms)]

    def _copy(self, command: Command) -> bool:
        """Handles COPY and MOVE. No commit spans two databases, so the key is read from one and written to the other."""
        is_move, key = command[0] == b"MOVE", command[1]
        new_key, numbers = (key, command[2:]) if is_move else (command[2], command[3:])
        database = int(numbers[0]) if numbers else self._database
        if self._includes(database):
            if not self._includes(self._database):
                raise rejection_error(command, f"the key comes from database {self._database}, which is not followed")
            copy = [b"COPY", key, new_key, b"REPLACE"]
            if database != self._database:
                payload, at_ms = self._destination.read(self._database, [b"DUMP", key], [b"PEXPIRETIME", key])
                copy = [b"RESTORE", new_key, b"%d" % max(0, at_ms), payload or b"", b"REPLACE", b"ABSTTL"]
            self._deadlines.copy((self._database, key), (database, new_key))
            self._destination.writer(database).write(copy)
        if deletes := is_move and self._includes(self._database):
            self._write([[b"DEL", key]])
        return deletes or self._includes(database)

    def _flush(self, databases: list[int]) -> bool:
        written = [database for database in databases if database in self._destination.writers]
        for database in written:
            self._deadlines.forget_database(database)
            self._destination.empty_database(database)
        return bool(written)

    def _swap(self, command: Command) -> bool:
        first, second = map(int, command[1:])
        if self._includes(first) != self._includes(second):
            raise rejection_error(command, f"only one of the databases {first} and {second} is followed")
        if self._includes(first) and first != second:
            self._destination.swap_databases(first, second)
            self._deadlines.swap_databases(first, second)
        return self._includes(first)

    def _change_libraries(self, command: Command) -> bool:
        if is_followed := self._destination.mapping.only is None:
            self._destination.change_libraries(command)
        return is_followed
