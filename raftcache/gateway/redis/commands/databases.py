"""The commands on whole databases: SELECT, FLUSHDB, FLUSHALL, SWAPDB and DBSIZE. Also COPY, which may name one."""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.errors import Unavailable
from raftcache.gateway.fanout import ShardOperations, result_as
from raftcache.gateway.redis.commands.database_changes import DatabaseFlush, DatabaseSwap, on_changed
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.listing.keys import count_readable_keys
from raftcache.gateway.redis.commands.listing.pages import readable_keys
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.dispatch.multi_shard import (
    FanoutRounds,
    fan_out_with_known_slots,
    shards_served,
)
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES
from raftcache.redis.commands.arguments import checked_database, namespace_of_database, parse_int32
from raftcache.redis.commands.keys import read_copy_options, run_copy
from raftcache.redis.commands.listing import delete_all_keys, run_dbsize
from raftcache.redis.protocol.replies import CommandError, refusal
from raftcache.redis.runtime.command_table import RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, NO_ARGUMENTS, OPTIONS, STRING, ArgumentReader, fixed
from raftcache.shard.request import Reply
from raftcache.statemachine.operations import CountKeys, KeyCountResult


def _select(client: RedisClient, index: bytes) -> object:
    """Runs SELECT, which switches the client to another numbered database. It creates nothing, and needs no right."""
    client.namespace = namespace_of_database(_database_to_select(client.mode, index))
    return "OK"


def _select_in_script(view: SlotView, index: bytes) -> object:
    """Runs SELECT in a script, which may name only the database that it runs in."""
    listed = view.metadata().namespaces
    selected = listed.by_name.get(namespace_of_database(_database_to_select("standalone", index)))
    if selected is not None and selected.number == view.call.namespace:
        return "OK"
    if listed.epoch != view.call.namespaces_epoch:
        raise Unavailable("the database may have been flushed or swapped in the meantime")
    raise refusal("ERR a script cannot select another database, because databases may lie in different shards")


def _note_queued_select(client: RedisClient, index: bytes) -> None:
    """Records the database that a valid SELECT inside MULTI names. Later commands are checked against the user's rights
    in that database.
    """
    transaction = client.transaction
    if transaction.open:
        with suppress(CommandError):
            name = namespace_of_database(_database_to_select(client.mode, index))
            if name != (transaction.selected or client.namespace):
                transaction.select(name)


def _database_to_select(mode: str, index: bytes) -> int:
    """Returns the number of the database that a SELECT names. Raises: `CommandError` if there is none. As in Redis
    Cluster, a client in cluster mode has only database 0.
    """
    database = parse_int32(index)
    if database and mode == "cluster":
        raise CommandError("ERR SELECT is not allowed in cluster mode")
    return checked_database(database)


def _flush(client: RedisClient, options: ArgumentReader, all_databases: bool) -> object:
    """Runs FLUSHDB or FLUSHALL. Even with ASYNC, the reply waits until no shard serves the flushed keys."""
    options.accept_any((b"SYNC", b"ASYNC"))
    options.finish()
    names = DATABASE_NAMESPACES if all_databases else [client.namespace]
    return DeferredReply(lambda done: DatabaseFlush(client, options.name.upper().encode(), names, done).attempt())


def _flush_in_script(view: SlotView, options: ArgumentReader, all_databases: bool) -> object:
    """Runs FLUSHDB in a script or transaction. It deletes the keys one by one, so that they are part of its commit."""
    options.accept_any((b"SYNC", b"ASYNC"))
    options.finish()
    delete_all_keys(view)
    view.result.flushed_ms = view.now_ms
    return "OK"


def _swapdb(client: RedisClient, first: bytes, second: bytes) -> object:
    """Runs SWAPDB, which exchanges the keys of two databases. Each number keeps its settings."""
    if client.mode == "cluster":
        raise CommandError("ERR SWAPDB is not allowed in cluster mode")
    numbers = parse_int32(first, "ERR invalid first DB index"), parse_int32(second, "ERR invalid second DB index")
    names = [namespace_of_database(checked_database(number)) for number in numbers]
    if first == second:
        return "OK"
    on_swapped = partial(on_changed, client, "redis.swapdb", f"namespaces {' and '.join(names)}")
    command = [b"swapdb", first, second]
    return DeferredReply(lambda done: DatabaseSwap(client, command, names, partial(on_swapped, done)).attempt())


def _dbsize(client: RedisClient) -> object:
    """Runs DBSIZE, which counts only the keys that the user may read."""
    return fan_out_with_known_slots(
        client, partial(_dbsize_rounds if readable_keys(client).everything else count_readable_keys, client)
    )


def _dbsize_rounds(client: RedisClient) -> FanoutRounds:
    """Counts the keys of the client's database in one round of requests to the shards, and returns the total."""
    counts = KeyCounts(client.env.gateway.routes.namespace(client.namespace))
    replies = yield count_keys(client, counts.namespace)
    counts.add(replies)
    return counts.keys


def count_keys(client: RedisClient, namespace: int) -> ShardOperations:
    """Returns a `CountKeys` for each shard of `namespace`. In cluster mode, only this node's own shards count."""
    return [(shard, CountKeys(namespace)) for shard in shards_served(client, namespace)]


@dataclass(slots=True)
class KeyCounts:
    """One namespace's counts of keys, bytes, expirations and evictions, summed over several shards."""

    namespace: int
    keys: int = 0
    expiring: int = 0
    used_bytes: int = 0
    expired: int = 0
    evicted: int = 0

    def add(self, replies: list[Reply]) -> None:
        """Adds the shards' replies to `CountKeys` to these totals."""
        for reply in replies:
            counts = result_as(KeyCountResult, reply)
            self.keys += counts.keys
            self.expiring += counts.expiring
            self.used_bytes += counts.record_bytes
            self.expired += counts.expirations
            self.evicted += counts.evictions


def _check_copy(client: RedisClient, key: bytes, destination: bytes, options: ArgumentReader) -> None:
    """Refuses a COPY to another database before it is queued."""
    try:
        read_copy_options(options, client.transaction.selected or client.namespace)
    except CommandError:
        pass  # It is reported when the command runs.


COMMANDS: Final[list[RedisCommand]] = [
    gateway_command("copy", "write denyoom", KEY + KEY + OPTIONS, run=run_copy, access="r rw", on_accepted=_check_copy),
    gateway_command(
        "select",
        "loading stale fast",
        STRING,
        _select,
        RequiredRight.USER,
        run=_select_in_script,
        on_accepted=_note_queued_select,
        pipelined=True,
    ),
    gateway_command(
        "flushdb",
        "write",
        OPTIONS + fixed(all_databases=False),
        _flush,
        RequiredRight.FLUSH_DATABASE,
        run=_flush_in_script,
        in_multi="between",
    ),
    gateway_command(
        "flushall",
        "write",
        OPTIONS + fixed(all_databases=True),
        _flush,
        RequiredRight.FLUSH_ALL_DATABASES,
        in_multi="between",
    ),
    gateway_command("swapdb", "write", STRING + STRING, _swapdb, RequiredRight.NAMED_DATABASES, in_multi="between"),
    gateway_command(
        "dbsize", "readonly fast", NO_ARGUMENTS, _dbsize, RequiredRight.SOME_READ, run=run_dbsize, in_multi="between"
    ),
]
