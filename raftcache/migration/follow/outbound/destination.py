"""The server into which an export follows the cluster: a Redis, or the Redis port of another cluster.

Another cluster is sealed. A Redis is only observed: for other writers, for evictions, and for a restart or failover,
after which it may lack keys that it has acknowledged.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, TypeVar

from redis.exceptions import NoPermissionError, ReadOnlyError

from raftcache.clock import NS_PER_SECOND, SystemClock
from raftcache.errors import InvalidRequest
from raftcache.migration.follow.outbound.source import KeyCopy
from raftcache.migration.follow.outbound.write_counts import WriteCounts
from raftcache.migration.follow.seal import SealHolder
from raftcache.migration.keys.collection_commands import creation_commands, stream_commands
from raftcache.migration.keys.collection_writer import CollectionWriter, KeyTtl
from raftcache.migration.keys.namespace_commands import Command
from raftcache.migration.libraries import LIST_LIBRARIES, code_by_name
from raftcache.migration.remote import REMEDIES, RemoteRedis, error_text, without_arguments
from raftcache.rdb.encoding import open_payload
from raftcache.rdb.packed import DISPUTED_STRING_BYTES
from raftcache.rdb.parts import CollectionPart
from raftcache.rdb.values import read_value
from raftcache.toolkit.exits import CliError, ExitCode
from raftcache.toolkit.options import confirm
from raftcache.toolkit.output import note_if_possible, plural

Value = TypeVar("Value")

PING_EVERY_NS = NS_PER_SECOND // 4
"""A large key is written only after it has been read. Meanwhile, Redis' `timeout` must not close the connection."""
_PASSING = ("TRYAGAIN", "UNCERTAIN", "BUSY", "LOADING")
"""The codes of the errors after which a command is worth repeating."""
_DISPUTED_HEADS = [b"\xf0" + length.to_bytes(4, "little") for length in DISPUTED_STRING_BYTES]
"""How those strings begin in the payload of a stream that some servers encode differently."""
_ACL_HINT = "the user needs the ACL rules ~* +@read +@write +@transaction +@connection +info +function"

_now_ns = SystemClock().monotonic_ns


class DestinationLost(CliError):
    """The destination has not responded, or has asked for a retry. The last write may or may not have happened."""

    def __init__(self, reason: object) -> None:
        super().__init__(str(reason), code=ExitCode.UNAVAILABLE)


class _NoSuchDatabase(CliError):
    def __init__(self, database: int, reply: Exception) -> None:
        hint = "raise its setting `databases`, and start again"
        super().__init__(f"the destination has no database {database}: {reply}", hint=hint)


class RemoteDestination:
    """Writes to `remote`. `only` is the one database that the export takes, or None for all and the libraries.

    The methods raise `DestinationLost`, after which the caller must `reconnect`, and any other `CliError`.
    """

    def __init__(self, remote: RemoteRedis, only: int | None) -> None:
        self.info = remote.info()
        self.writes = 0
        """The number of keys that have been written or deleted."""
        self.is_empty = True
        """Whether the server is certain to have got no key since `prepare`."""
        self._remote = remote
        self._only = only
        self._is_cluster = "raftcache_version" in self.info
        self.name = "the other cluster" if self._is_cluster else "Redis"
        self._counts: WriteCounts | None = None
        self._seal: SealHolder | None = None
        self._seal_remote: RemoteRedis | None = None
        self._seal_lock = threading.Lock()
        self._evictions = 0
        self._unreadable_types: set[int] = set()
        """The RDB types of the payloads that RESTORE has rejected. Such keys are written by ordinary commands."""

    def close(self) -> None:
        if self._seal is not None:
            self._seal.close()
        if self._seal_remote is not None:
            self._seal_remote.close()

    # --- Before and after the copy ------------------------------------------------------------------------------------

    def confirm_emptying(self, databases: Iterable[int], *, yes: bool) -> None:
        """Checks that the server can hold a copy of `databases`, and asks before anything in it is deleted."""
        remote = self._remote
        if remote.is_cluster_node(self.info):
            hint = "export to a single Redis, or to the port listen.redis of a raftcache cluster"
            raise CliError("cannot follow: this is a node of a Redis Cluster", code=ExitCode.PRECONDITION, hint=hint)
        if self._only is None:
            remote.check_has_databases()
        if not self.info:
            raise CliError(
                "cannot follow: this Redis does not let you call INFO", code=ExitCode.PERMISSION, hint=_ACL_HINT
            )
        if "run_id" not in self.info:
            message = "cannot follow: this server reports no run_id, so its restart would go unnoticed"
            raise CliError(message, code=ExitCode.PRECONDITION, hint="stop the writers, and export without --follow")
        _reject_replica(self.info)
        for database in databases:
            remote.select(database)
        if self._is_cluster:
            names = [] if self._only is None else [f"redis-{self._only}"]
            self._seal = SealHolder(names, self._call_seal, self._call_seal_in_background)
            self._seal.check_allowed()
        else:
            self._check_allowed()
        sizes = remote.database_sizes(self.info) or {}
        warnings = [
            f"this deletes all keys of database {number} in {self.name}, which holds {plural(size, 'key')}"
            for number, size in sizes.items()
            if self._only in (None, number)
        ]
        if self._only is None and (libraries := len(self._libraries())):
            warnings.append(f"this deletes the function libraries in {self.name} ({libraries:,})")
        confirm("\n".join(warnings), yes=yes)

    def _check_allowed(self) -> None:
        """Raises `CliError` if Redis denies a command that every copy needs. It only queues them."""
        key = b"any key"
        needed = [[b"SET", key, b""], [b"DEL", key], [b"RESTORE", key, b"0", b""], [b"SCAN", b"0"], [b"FLUSHDB"]]
        _raise_if_general([opened := self._remote.try_call(b"MULTI")])
        if isinstance(opened, Exception):
            raise CliError(f"cannot follow: Redis has rejected MULTI: {opened}", code=ExitCode.PRECONDITION)
        replies = self._remote.read([*needed, [b"DISCARD"]])
        _raise_if_general([each for each in replies if isinstance(each, NoPermissionError)])

    def prepare(self) -> None:
        """Begins to keep other writers out, or to count their writes, and deletes the keys."""
        if self._seal is not None:
            self._seal.take()
        else:
            self._counts = WriteCounts(self._remote)
            self._note_doubt()
        self._run_checked(self._only or 0, [b"FLUSHALL" if self._only is None else b"FLUSHDB", b"ASYNC"])
        self._evictions = int(self._info().get("evicted_keys", 0))

    def check(self, *, after_lost_reply: bool = False) -> None:
        """Raises `CliError` if the server has evicted keys, and notices other writers. Call it every few seconds."""
        evictions = int(self._info().get("evicted_keys", 0))
        if evictions > self._evictions:
            raise CliError(f"{self.name} is full, and has evicted keys", hint="raise its maxmemory, and start again")
        self._evictions = evictions
        if self._counts is not None and not self._counts.doubt:
            self._guarded(partial(self._counts.check, after_lost_reply=after_lost_reply))
            self._note_doubt()

    def has_had_no_other_writer(self) -> bool:
        """Returns whether the seal or Redis' counters prove that."""
        self.check()
        if self._seal is not None:
            self._seal.confirm()
        return self._counts is None or not self._counts.doubt

    def release(self) -> None:
        if self._seal is not None:
            self._seal.release()

    def reconnect(self) -> bool:
        """Continues after `DestinationLost`. Returns whether the server still has all that it has acknowledged."""
        self._remote.reconnect()
        if self._seal is not None:
            self._seal.confirm(disowns_earlier_writes=True)
            return True
        info = self._info()
        if info["run_id"] == self.info["run_id"]:
            self.check(after_lost_reply=True)
            return True
        # All keys are copied again, so only later writes matter.
        self._counts = self._guarded(lambda: WriteCounts(self._remote))
        self.info, self._evictions, self.is_empty = info, int(info.get("evicted_keys", 0)), False
        self._note_doubt()
        return False

    def _note_doubt(self) -> None:
        if self._counts is not None and self._counts.doubt:
            note_if_possible(f"warning: the switchover will compare all keys with Redis, because {self._counts.doubt}")

    # --- Keys and libraries -------------------------------------------------------------------------------------------

    def keys(self, database: int) -> Iterator[bytes]:
        """Yields the names of all keys in `database`. Other methods may be called meanwhile."""
        cursor = None
        while cursor != b"0":
            cursor, keys = self._run_checked(database, [b"SCAN", cursor or b"0", b"COUNT", b"1000"])
            yield from keys

    def flush(self, database: int) -> None:
        """Deletes the keys of `database`, if the server has so many databases."""
        with suppress(_NoSuchDatabase):
            self._run_checked(database, [b"FLUSHDB", b"ASYNC"])

    def write(self, database: int, copies: list[KeyCopy]) -> dict[bytes, str]:
        """Writes keys that are not large, in one transaction if the server accepts that. Returns those that it has
        rejected, with the reasons.
        """
        commands = [self._commands_for(each) for each in copies]
        try:
            replies = iter(self._transaction(database, [command for each in commands for command in each]))
        except InvalidRequest as error:
            if len(copies) > 1:
                half = len(copies) // 2
                return self.write(database, copies[:half]) | self.write(database, copies[half:])
            replies = iter([error] * len(commands[0]))
        rejected, again = dict[bytes, str](), list[KeyCopy]()
        for copy, own in zip(copies, commands, strict=True):
            errors = [reply for _, reply in zip(own, replies, strict=False) if isinstance(reply, Exception)]
            if errors and own[0][0] == b"RESTORE":
                self._unreadable_types.add(own[0][3][0])
                again.append(copy)
            elif errors:
                rejected[copy.key] = without_arguments(str(errors[0]))
        self.writes += len(copies) - len(again)
        return rejected | (self.write(database, again) if again else {})

    def write_large(
        self, database: int, copy: KeyCopy, parts: Iterable[CollectionPart], on_temporary: Callable[[bytes], None]
    ) -> dict[bytes, str]:
        """Is `write` for one large collection. `on_temporary` gets the key under which it is built."""
        rejected: dict[bytes, str] = {}

        def run(commands: list[Command]) -> list[Any]:
            on_temporary(commands[0][1])
            return self._transaction(database, commands)

        writer = CollectionWriter(run, lambda key, error: rejected.__setitem__(key, error.message))
        pinged_ns = _now_ns()
        for part in parts:
            if _now_ns() - pinged_ns > PING_EVERY_NS:
                self._run(database, [[b"PING"]])
                pinged_ns = _now_ns()
            writer.write(part, KeyTtl(at_ms=copy.expire_at_ms or None))
        writer.flush()
        self.writes += 1
        return rejected

    def _commands_for(self, copy: KeyCopy) -> list[Command]:
        key, content, at_ms = copy.key, copy.content, b"%d" % copy.expire_at_ms
        if content is None:
            return [[b"DEL", key]]
        # A database of another cluster may have a default TTL.
        persist = [[b"PERSIST", key]] if self._is_cluster and not copy.expire_at_ms else []
        if copy.type == "string":
            return [[b"SET", key, content, *([b"PXAT", at_ms] if copy.expire_at_ms else [])], *persist]
        # A server accepts such a payload without looking into it, and crashes when the entry is read.
        is_disputed = copy.type == "stream" and not self._is_cluster and any(map(content.__contains__, _DISPUTED_HEADS))
        if not is_disputed and content[0] not in self._unreadable_types:
            return [[b"RESTORE", key, at_ms, content, b"REPLACE", b"ABSTTL"], *persist]
        expire = [[b"PEXPIREAT", key, at_ms]] if copy.expire_at_ms else persist
        return [[b"DEL", key], *_ordinary_commands(key, content), *expire]

    def set_libraries(self, wanted: dict[bytes, bytes]) -> dict[bytes, str]:
        """Gives the server exactly the `wanted` code for each library. Returns the rejected ones, with the reasons."""
        present = self._libraries()
        for name in present.keys() - wanted.keys():
            self._run_checked(0, [b"FUNCTION", b"DELETE", name])
        rejected = {name: "" for name, code in wanted.items() if present.get(name) != code}
        for _ in range(2):  # A function may have moved to a library that is loaded before its old one.
            for name in list(rejected):
                (reply,) = self._run(0, [[b"FUNCTION", b"LOAD", b"REPLACE", wanted[name]]])
                rejected[name] = without_arguments(str(reply))
                if not isinstance(reply, Exception):
                    del rejected[name]
        return rejected

    def _libraries(self) -> dict[bytes, bytes]:
        return code_by_name(*self._run(0, [LIST_LIBRARIES]))

    # --- Calls --------------------------------------------------------------------------------------------------------

    def _transaction(self, database: int, commands: list[Command]) -> list[Any]:
        """Runs `commands` atomically, and returns their replies. Raises: `InvalidRequest` if they are rejected together."""
        self.is_empty = False
        *queued, replies = self._run(database, [[b"MULTI"], *commands, [b"EXEC"]])
        if isinstance(replies, Exception):
            raise InvalidRequest(str(next((each for each in queued if isinstance(each, Exception)), replies)))
        _raise_if_general(replies)
        return list(replies)

    def _run_checked(self, database: int, command: Command) -> Any:
        (reply,) = self._run(database, [command])
        if isinstance(reply, Exception):
            raise CliError(f"{self.name} has rejected {command[0].decode()}: {without_arguments(str(reply))}")
        return reply

    def _run(self, database: int, commands: list[Command]) -> list[Any]:
        """Returns the replies to `commands`, which are a single command or a transaction."""
        self._select(database)
        replies = self._guarded(lambda: self._remote.read(commands))
        if self._counts is not None and not isinstance(replies[-1], Exception):
            self._counts.add_own(commands)
        if self._seal is not None and any(isinstance(each, ReadOnlyError) for each in replies):
            raise DestinationLost("it has not recognized the seal")  # `reconnect` tells whether that has lapsed.
        _raise_if_general(replies)
        return replies

    def _select(self, database: int) -> None:
        try:
            self._guarded(lambda: self._remote.select(database))
        except DestinationLost:
            raise
        except CliError as error:
            # Only the reply itself tells whether the server lacks the database, or is busy with a script.
            reply = self._guarded(lambda: self._remote.try_call(b"SELECT", b"%d" % database))
            _raise_if_general([reply])
            if isinstance(reply, Exception):
                raise _NoSuchDatabase(database, reply) from error
            raise DestinationLost("it was busy") from error

    def _info(self) -> dict[str, str]:
        if not (info := self._guarded(self._remote.info)):
            raise DestinationLost("it does not respond to INFO")
        _reject_replica(info)
        return info

    def _call_seal(self, command: Command) -> Any:
        (reply,) = self._guarded(lambda: self._remote.read([command]))
        if not isinstance(reply, NoPermissionError):
            _raise_if_general([reply])
        return reply

    def _call_seal_in_background(self, command: Command) -> Any:
        with self._seal_lock:
            self._seal_remote = self._seal_remote or self._remote.another()
            return self._seal_remote.try_call(*command)

    def _guarded(self, call: Callable[[], Value]) -> Value:
        try:
            return call()
        except CliError as error:
            if error.code is ExitCode.UNAVAILABLE:
                raise DestinationLost(error.message) from error
            raise


def _ordinary_commands(key: bytes, payload: bytes) -> Iterator[Command]:
    """Yields the commands that create a collection without passing its elements to RESTORE."""
    reader = open_payload(payload)
    value = read_value(reader, reader.byte(), key)
    assert not isinstance(value, bytes), "the payload of a collection holds a string"
    parts = list(value)
    if parts[0].type == "stream":
        return stream_commands(key, chain.from_iterable(each.elements for each in parts), parts[-1].stream)
    return creation_commands(parts)


def _reject_replica(info: dict[str, str]) -> None:
    if info.get("role") != "master":
        hint = f"start again with the address of its primary, {info.get('master_host')}:{info.get('master_port')}"
        raise CliError("cannot follow: this Redis is a replica", code=ExitCode.PRECONDITION, hint=hint)


def _raise_if_general(replies: list[Any]) -> None:
    """Raises `CliError` for the first error among `replies` that is not about one key."""
    for reply in (each for each in replies if isinstance(each, Exception)):
        text = error_text(reply).removeprefix("EXECABORT Transaction discarded because of: ")
        code, message = text.partition(" ")[0], f"the destination says: {text}"
        if code in _PASSING:
            raise DestinationLost(text)
        if code == "NOPERM":
            raise CliError(message, code=ExitCode.PERMISSION, hint=_ACL_HINT)
        if code in REMEDIES:
            raise CliError(message, hint=f"{REMEDIES[code]}; then start again")
