"""The command FUNCTION, which loads, lists and deletes libraries of Lua functions.

    FUNCTION LOAD ─► the user's Lua process lists the functions ─► the catalog ─► the leaders of all databases ─► reply

The libraries are a part of the cluster metadata (`catalog.libraries`). A change also raises the epoch of the list of
namespaces, and replies once the shards have adopted that list. FCALL runs only at a node whose list is as new as its
shard's (`SlotView.metadata`). So no call that begins after the reply runs older code, and none asks the catalog.

A command that changes nothing, or fails, waits for the shards too. Otherwise a client could be told of a library and
then not find its functions.

Clients of the cluster port send a change to every master. So there it is no error to load what is loaded already, or to
delete what is absent.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from raftcache.catalog.libraries import (
    FUNCTION_BYTES,
    LIBRARIES_BYTES_MAX,
    NAME_PATTERN,
    SHARED,
    Library,
    LibraryFunction,
    bytes_of_owner,
    check_sizes,
    library_key,
    too_large,
    visible_libraries,
    without_orphans,
)
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.errors import InvalidRequest, PermissionDenied, RaftCacheError
from raftcache.gateway.redis.commands.database_changes import DatabaseChange
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.script_kill import RunningScripts
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.rpcs import RunningScript
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.model.ids import NodeId
from raftcache.rdb.encoding import LIBRARY_OPCODE, RdbError, encode_string, seal_payload
from raftcache.redis.commands.collections.dump import parse_payload
from raftcache.redis.lua.interpreter import LuaInterpreter, ScriptRun
from raftcache.redis.protocol.packing import unpack
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import (
    CommandError,
    EncodedReply,
    array,
    encode,
    is_error,
    keyword,
    set_reply,
    text,
)
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply, Done, Steps
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, OPTIONS, STRING, STRINGS, ArgumentReader
from raftcache.redis.scripting.script_cache import sha1_hex
from raftcache.redis.scripting.sources import FLAGS, SHEBANG_BYTES_MAX, code_of

_RDB_VERSION: Final = 10
"""The version of a dump. It is that of Redis 7.0, so that every release with functions accepts it."""
_BAD_NAME: Final = (
    "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long"
)


class _UserLibraries:
    """A draft of the cluster's libraries, which one client changes. Its methods raise the client's error."""

    def __init__(self, client: RedisClient, stored: dict[str, Library]) -> None:
        permissions = client.access.permissions
        self.stored = stored
        self.owner: int = SHARED if permissions.is_admin else permissions.user_id
        """The owner of what the client adds."""
        self._client = client
        self._user = permissions.user_id
        self._earlier_bytes = bytes_of_owner(stored, self.owner)

    def visible(self) -> dict[str, Library]:
        return visible_libraries(self.stored, self._user)

    def add(self, libraries: list[Library], *, replaces: bool, quote: str = "") -> None:
        """`quote` surrounds the name in the error for a library that exists."""
        visible = self.visible()
        for library in libraries:
            old = visible.get(library.name)
            is_same = old is not None and old.source == library.source
            if old is not None and not (replaces or (is_same and self._client.mode == "cluster")):
                raise CommandError(f"ERR Library {quote}{library.name}{quote} already exists")
            # A copy of a shared library would hide its later versions.
            if not is_same or self.owner == SHARED:
                self.stored.pop(library_key(self._user, library.name), None)
                self.stored[library_key(self.owner, library.name)] = replace(library, owner=self.owner)
            visible.pop(library.name, None)
        taken = {function.name.lower() for each in visible.values() for function in each.functions}
        for name in [function.name for each in libraries for function in each.functions]:
            if name.lower() in taken:
                raise CommandError(f"ERR Function {name} already exists")
            taken.add(name.lower())
        check_sizes(self.stored, self.owner, earlier_bytes=self._earlier_bytes)

    def delete(self, name: str) -> None:
        library = self.visible().get(name)
        if library is None:
            if self._client.mode != "cluster":
                raise CommandError("ERR Library not found")
        elif library.owner in (self.owner, self._user):
            del self.stored[library.key]
        else:
            forbidden = "delete a shared library without the privilege admin"
            raise self._client.access.deny("redis.function|delete", "No permissions to change the library", forbidden)

    def flush(self) -> None:
        self.stored = {key: each for key, each in self.stored.items() if each.owner not in (self.owner, self._user)}


class _LibraryChange(DatabaseChange):
    """Applies `edit` to the current libraries, and waits until all databases use them. `done` gets what `edit` has
    returned or raised, or the error of the change.
    """

    awaits_leaders = True

    def __init__(self, client: RedisClient, name: str, edit: Callable[[_UserLibraries], object], done: Done) -> None:
        command = [b"function", name.encode(), b""]  # The right does not depend on the argument.
        super().__init__(client, command, DATABASE_NAMESPACES, lambda listed: listed, partial(self._finish, done))
        self._edit = edit
        self._result: object = None
        self._proposed: dict[str, Library | None] = {}
        """The libraries that the last attempt has written; None stands for a deleted one."""
        self._in_doubt: dict[str, Library | None] = {}
        """The same for the last attempt whose outcome is unknown."""

    def _finish(self, done: Done, outcome: object) -> None:
        reply = self._result if outcome == "OK" else outcome
        # The timer of the deadline keeps this object alive, and must not keep the libraries too.
        self._edit, self._result, self._proposed, self._in_doubt = lambda _: None, None, {}, {}
        done(reply)

    def on_doubt(self) -> None:
        self._in_doubt = self._proposed

    def changed(self, metadata: ClusterMetadata) -> ClusterMetadata:
        stored = metadata.libraries
        if self._in_doubt and all(stored.get(key) == library for key, library in self._in_doubt.items()):
            return metadata  # That attempt has taken effect, although its response was lost.
        before = without_orphans(stored, metadata.auth)
        draft = _UserLibraries(self._client, dict(before))
        try:
            self._result = self._edit(draft)
        except (CommandError, InvalidRequest, PermissionDenied) as error:
            self._result = error
            return metadata
        after = draft.stored
        self._proposed = {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}
        return metadata.with_libraries(after, self._client.writer) if self._proposed else metadata


def _change(client: RedisClient, name: str, detail: str, edit: Callable[[_UserLibraries], object], done: Done) -> None:
    """Runs the subcommand `name`, which changes libraries, and audits it. Its reply is OK unless `edit` returns one."""

    def on_changed(reply: object) -> None:
        if not isinstance(reply, CommandError):
            client.access.record_change(f"redis.function|{name}", detail, reply)
        done(reply or "OK")

    _LibraryChange(client, name, edit, on_changed).attempt()


def _read(client: RedisClient, build_reply: Callable[[list[Library]], Steps], done: Done) -> None:
    """Replies with what `build_reply` makes of the current libraries that the client sees."""

    def on_read(outcome: object) -> None:
        if isinstance(outcome, list):
            client.env.pacer.run(build_reply(outcome), done)
        else:
            done(outcome)

    _LibraryChange(client, "list", lambda draft: list(draft.visible().values()), on_read).attempt()


class FunctionCommands:
    """Implements FUNCTION for one node, except FUNCTION KILL."""

    def __init__(self, interpreter: LuaInterpreter, running: RunningScripts) -> None:
        self._interpreter = interpreter
        self._running = running

    def commands(self) -> list[RedisCommand]:
        """Returns the definitions of the subcommands for the command table."""
        needs, adds, removes = RequiredRight.SCRIPTS, "write denyoom noscript", "write noscript"
        return [
            gateway_command("function|load", adds, STRINGS, self._load, needs, in_multi="between"),
            gateway_command("function|restore", adds, STRING + OPTIONS, self._restore, needs, in_multi="between"),
            gateway_command("function|delete", removes, STRING, _delete, needs, in_multi="between"),
            gateway_command("function|flush", removes, OPTIONS, _flush, needs, in_multi="between"),
            gateway_command("function|list", "noscript", OPTIONS, _list, needs),
            gateway_command("function|dump", "noscript", NO_ARGUMENTS, _dump, needs),
            gateway_command("function|stats", "noscript allow_busy", NO_ARGUMENTS, self._stats, needs),
        ]

    def _load(self, client: RedisClient, arguments: list[bytes]) -> object:
        *options, source = arguments
        for option in options:
            if keyword(option) != b"REPLACE":
                raise CommandError(f"ERR Unknown option given: {text(option)}")

        def edit(libraries: list[Library], draft: _UserLibraries) -> object:
            draft.add(libraries, replaces=bool(options), quote="'")
            return libraries[0].name.encode()

        return self._add(client, "load", [source], edit)

    def _restore(self, client: RedisClient, payload: bytes, options: ArgumentReader) -> object:
        if options.left() > 1:
            raise options.usage_error()
        policy = options.accept_any((b"APPEND", b"REPLACE", b"FLUSH"))
        options.finish("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")

        def edit(libraries: list[Library], draft: _UserLibraries) -> None:
            if policy == b"FLUSH":
                draft.flush()
            draft.add(libraries, replaces=policy in (b"REPLACE", b"FLUSH"))

        return self._add(client, "restore", _sources_in(payload), edit)

    def _add(
        self,
        client: RedisClient,
        subcommand: str,
        sources: list[bytes],
        edit: Callable[[list[Library], _UserLibraries], object],
    ) -> DeferredReply:
        """Returns a reply that has the libraries in `sources` register their functions, and passes them to `edit`."""
        if sum(map(len, sources)) > LIBRARIES_BYTES_MAX:
            raise too_large("of one command")
        by_name: dict[str, bytes] = {}
        for source in sources:
            if (name := _name_of(source)) in by_name:
                raise CommandError(f"ERR Library '{name}' already exists")
            by_name[name] = source
        detail = f"library {next(iter(by_name))}" if len(by_name) == 1 else f"{len(by_name)} libraries"

        def on_registered(done: Done, outcome: EncodedReply | RaftCacheError) -> None:
            if isinstance(outcome, RaftCacheError) or is_error(outcome.data):
                done(outcome)
            else:
                client.env.pacer.run(_registered_libraries(by_name, outcome.data), partial(on_parsed, done))

        def on_parsed(done: Done, libraries: object) -> None:
            if isinstance(libraries, list):
                _change(client, subcommand, detail, partial(edit, libraries), done)
            else:
                done(libraries)

        def start(done: Done) -> None:
            request, user = [b"", b"register", *map(code_of, sources)], client.access.permissions.user_id
            deadline_ns = client.env.next_deadline_ns()
            self._interpreter.run(
                ScriptRun(request, client.id, deadline_ns, lambda _: [], partial(on_registered, done), user)
            )

        return DeferredReply(start)

    def _stats(self, client: RedisClient) -> object:
        def on_found(done: Done, found: list[tuple[NodeId, RunningScript]]) -> None:
            calls = [script for _, script in found if keyword(script.command[0]).startswith(b"FCALL")]
            _read(client, partial(_describe_stats, calls[0] if calls else None), done)

        return DeferredReply(lambda done: self._running.find(client, partial(on_found, done)))


def _delete(client: RedisClient, library: bytes) -> object:
    name = library[:SHEBANG_BYTES_MAX].decode("ascii", "replace")
    return DeferredReply(partial(_change, client, "delete", f"library {name}", lambda draft: draft.delete(name)))


def _flush(client: RedisClient, options: ArgumentReader) -> object:
    if options.left() > 1:
        raise options.usage_error()
    options.accept_any((b"SYNC", b"ASYNC"))
    options.finish("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    return DeferredReply(partial(_change, client, "flush", "all libraries", _UserLibraries.flush))


def _list(client: RedisClient, options: ArgumentReader) -> object:
    with_code, pattern = False, None
    while options.left():
        if not with_code and options.accept(b"WITHCODE"):
            with_code = True
        elif pattern is not None or not options.accept(b"LIBRARYNAME"):
            raise CommandError(f"ERR Unknown argument {text(options.take())}")
        elif not options.left():
            raise CommandError("ERR library name argument was not given")
        else:
            pattern = GlobPattern(options.take()[: 2 * SHEBANG_BYTES_MAX + 1].lower())

    def describe(libraries: list[Library]) -> Steps:
        rows = []
        for library in libraries:
            if pattern is None or pattern.matches(library.name.lower().encode()):
                functions = [_describe_function(each, client.protocol) for each in library.functions]
                row = {b"library_name": library.name.encode(), b"engine": b"LUA", b"functions": functions}
                rows.append(encode(row | {b"library_code": library.source} if with_code else row, client.protocol))
            yield
        return EncodedReply(array(rows))

    return DeferredReply(partial(_read, client, describe))


def _describe_function(function: LibraryFunction, protocol: int) -> object:
    flags = set_reply(list(function.flags), protocol)
    return {b"name": function.name.encode(), b"description": function.description, b"flags": flags}


def _describe_stats(script: RunningScript | None, libraries: list[Library]) -> Steps:
    yield
    counts = {b"libraries_count": len(libraries), b"functions_count": sum([len(each.functions) for each in libraries])}
    running = script and {b"name": script.command[1], b"command": script.command, b"duration_ms": script.duration_ms}
    return {b"running_script": running, b"engines": {b"LUA": counts}}


def _dump(client: RedisClient) -> object:
    def serialize(libraries: list[Library]) -> Steps:
        parts = [bytes([LIBRARY_OPCODE]) + encode_string(each.source) for each in libraries]
        yield
        return seal_payload(b"".join(parts), _RDB_VERSION)

    return DeferredReply(partial(_read, client, serialize))


def _sources_in(payload: bytes) -> list[bytes]:
    """Returns the libraries of a payload of FUNCTION DUMP. Raises: `CommandError`; `InvalidRequest` if it is too large."""
    sources: list[bytes] = []
    left = LIBRARIES_BYTES_MAX

    def charge(size: int) -> None:
        nonlocal left
        if (left := left - size) < 0 or len(sources) * FUNCTION_BYTES >= LIBRARIES_BYTES_MAX:
            raise too_large("of one command")

    if len(payload) > LIBRARIES_BYTES_MAX:
        raise too_large("of one command")
    reader = parse_payload(payload, charge)
    try:
        while not reader.is_at_end():
            if reader.byte() != LIBRARY_OPCODE:
                raise CommandError("ERR given type is not a function")
            charge(0)
            sources.append(reader.string())
    except RdbError:
        raise CommandError("ERR Failed loading library payload") from None
    return sources


def _name_of(source: bytes) -> str:
    """Returns the name that the first line of a library gives it. Raises: `CommandError` if that line is invalid."""
    if not source.startswith(b"#!"):
        raise CommandError("ERR Missing library metadata")
    if (end := source.find(b"\n", 0, SHEBANG_BYTES_MAX + 1)) < 0:
        raise CommandError("ERR Invalid library metadata")
    (engine, *options), name = source[:end].split(), None
    for option in options:
        if not option.lower().startswith(b"name="):
            raise CommandError(f"ERR Invalid metadata value given: {text(option)}")
        if name is not None:
            raise CommandError("ERR Invalid metadata value, name argument was given multiple times")
        name = re.sub(r"^([\"'])(.*)\1$", r"\2", option[len(b"name=") :].decode("ascii", "replace"))
    if name is None:
        raise CommandError("ERR Library name was not given")
    if not re.match(NAME_PATTERN, name):
        raise CommandError(_BAD_NAME)
    if engine.lower() != b"#!lua":
        raise CommandError(f"ERR Engine '{text(engine[2:])}' not found")
    return name


def _registered_libraries(sources: dict[str, bytes], reply: bytes) -> Steps:
    """Returns the libraries with these `sources` by name, given the `reply` of the Lua process to `register`.

    Raises: `InvalidRequest` if the reply is too large, or malformed because a script has taken the process over.
    """
    count = int.from_bytes(reply[1:5], "little") // 4
    if max(len(reply), count * FUNCTION_BYTES) > LIBRARIES_BYTES_MAX:
        raise too_large("of one command")
    functions: list[list[LibraryFunction]] = [[] for _ in sources]
    try:
        parts = unpack(reply[1:])
        for at in range(0, len(parts), 4):
            position, name, flags, description = parts[at : at + 4]
            if not re.match(NAME_PATTERN, name.decode()):
                raise InvalidRequest(f"the name of a function may have at most {SHEBANG_BYTES_MAX} characters")
            known_flags = tuple([flag.decode() for flag in FLAGS if flag in flags])
            function = LibraryFunction(name.decode(), description[1:] if description else None, known_flags)
            functions[int(position)].append(function)
            yield
    except (ValueError, IndexError):
        raise InvalidRequest("the process that runs scripts has sent a malformed reply") from None
    return [
        Library(SHARED, name, source, sha1_hex(source).decode(), tuple(own))
        for (name, source), own in zip(sources.items(), functions, strict=True)
    ]
