"""SUBSCRIBE, PUBLISH and their relatives."""

from collections.abc import Callable
from functools import partial
from io import BytesIO
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.dispatch.client import Client
from raftcache.gateway.redis.dispatch.multi_slot import Call
from raftcache.gateway.redis.execution.command_table import ALL_KEYS, NO_KEYS, ONE_KEY, Command, Later
from raftcache.gateway.redis.execution.leader_call import pack, unpack
from raftcache.gateway.redis.execution.pacing import Steps
from raftcache.gateway.redis.execution.slot_view import View
from raftcache.gateway.redis.protocol.replies import SYNTAX, CommandError, Encoded, keyword, refusal, text
from raftcache.gateway.redis.state.subscriptions import KEYSPACE_PREFIX, PATTERN, PLAIN, SHARDED, TOO_MANY, pushed
from raftcache.statemachine.model.limits import KvLimits, check_value
from raftcache.statemachine.operations import Access

NAME_BYTES_MAX: Final = 1024
"""Of a channel or pattern: room for the longest key behind a prefix. It bounds the time of a match."""


def _check_names(names: list[bytes]) -> None:
    if max(map(len, names), default=0) > NAME_BYTES_MAX:
        raise refusal(f"ERR a channel or pattern may have {NAME_BYTES_MAX} bytes")


# --- Subscribers ------------------------------------------------------------------------------------------------------


def _subscribe(kind: bytes, client: Client, arguments: list[bytes]) -> object:
    front, names = client.front, arguments[1:]
    _refuse_in_multi(client)
    _check_names(names)
    if not any(name.startswith(KEYSPACE_PREFIX) for name in names):
        return front.pacer.later(_enter(client, kind, names))
    # It learns what a scan would.
    front.gateway.authorizer.authorize(client.connection, "redis.subscribe", [Access(b"", None, True, False)])

    def entered(done: Callable[[object], None], reply: object) -> None:
        front.channels.keyspace_subscriptions -= 1
        done(reply)

    def watching(done: Callable[[object], None], error: RaftCacheError | None) -> None:
        if error is not None:
            done(error)
            return
        # The watcher must stay while other names are entered first.
        front.channels.keyspace_subscriptions += 1
        front.pacer.run(_enter(client, kind, names), partial(entered, done))

    return Later(lambda done: front.keyspace.watch(partial(watching, done)))


def _enter(client: Client, kind: bytes, names: list[bytes]) -> Steps:
    if _while_subscribed not in client.gates:
        client.gates.insert(0, _while_subscribed)
    replies = BytesIO()
    for name in names:
        if not client.connection.is_open():
            break
        client.front.channels.subscribe(client, kind, name)
        replies.write(_confirmation(client, kind, b"subscribe", name))
        yield
    return Encoded(replies.getvalue())


def _unsubscribe(kind: bytes, client: Client, arguments: list[bytes]) -> object:
    _refuse_in_multi(client)
    _check_names(arguments[1:])
    return client.front.pacer.later(_leave(client, kind, arguments[1:] or list(client.subscriptions.get(kind, {}))))


def _leave(client: Client, kind: bytes, names: list[bytes]) -> Steps:
    replies = BytesIO()
    for name in names:
        client.front.channels.unsubscribe(client, kind, name)
        replies.write(_confirmation(client, kind, b"unsubscribe", name))
        yield
    return Encoded(replies.getvalue() or _confirmation(client, kind, b"unsubscribe", None))


def _confirmation(client: Client, kind: bytes, verb: bytes, name: bytes | None) -> bytes:
    counted = [SHARDED] if kind == SHARDED else [PLAIN, PATTERN]
    count = sum([len(client.subscriptions.get(each, {})) for each in counted])
    return pushed([kind + verb, name, count], client.protocol)


def _refuse_in_multi(client: Client) -> None:
    """Several confirmations would not fit into one place of EXEC's reply."""
    if client.transaction.open:
        client.transaction.refused = True
        raise CommandError("ERR Command not allowed inside a transaction")


def _while_subscribed(client: Client, call: Call) -> None:
    name = call.command.name
    if client.only_listens() and not name.endswith("subscribe") and name not in ("ping", "quit", "reset"):
        raise CommandError(
            f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET "
            "are allowed in this context"
        )


# --- Publishers -------------------------------------------------------------------------------------------------------


def _check_message(arguments: list[bytes], limits: KvLimits) -> None:
    _check_names([arguments[1]])
    check_value(arguments[2], limits)


def _message(kind: bytes, arguments: list[bytes]) -> bytes:
    return pack([kind, arguments[1], arguments[2]])


def _publish(kind: bytes, client: Client, arguments: list[bytes]) -> object:
    message = _message(kind, arguments)
    return Later(partial(client.front.channels.publish, [message]))


def _publish_after_commit(kind: bytes, view: View, arguments: list[bytes]) -> object:
    """In a script. Nobody has received the message yet."""
    view.publish(_message(kind, arguments))
    return 0


# --- PUBSUB and CONFIG SET --------------------------------------------------------------------------------------------


def _check_survey(arguments: list[bytes], limits: KvLimits) -> None:
    _check_names(arguments)


def _survey(client: Client, question: list[bytes], reply: Callable[[dict[bytes, int]], object]) -> object:
    """Of all nodes. On the cluster port of this one alone: there clients add the nodes up."""
    front = client.front

    def add_up(done: Callable[[object], None], answers: list[bytes | RaftCacheError]) -> None:
        front.pacer.run(_totals(answers, reply), done)

    if client.mode == "cluster":
        return Later(lambda done: front.channels.survey(pack(question), lambda answer: add_up(done, [answer])))
    return Later(lambda done: front.channels.surveys.ask(pack(question), lambda found: add_up(done, [*found.values()])))


def _totals(answers: list[bytes | RaftCacheError], reply: Callable[[dict[bytes, int]], object]) -> Steps:
    totals: dict[bytes, int] = {}
    for answer in answers:
        if isinstance(answer, RaftCacheError):
            raise answer
        if answer == TOO_MANY:
            raise refusal("ERR the names take more than limits.batch_reply_bytes_max")
        for page in unpack(answer):
            parts = unpack(page)
            for name, count in zip(parts[::2], parts[1::2], strict=True):
                totals[name] = totals.get(name, 0) + int(count)
            yield
    return reply(totals)


def _channels(kind: bytes, client: Client, arguments: list[bytes]) -> object:
    if len(arguments) > 3:
        raise CommandError(
            f"ERR unknown subcommand or wrong number of arguments for '{text(arguments[1])}'. Try PUBSUB HELP."
        )
    return _survey(client, [kind, arguments[2] if len(arguments) == 3 else b"*"], list)


def _numbers(kind: bytes, client: Client, arguments: list[bytes]) -> object:
    names = arguments[2:]
    return _survey(
        client, [kind, b"", *names], lambda totals: [part for name in names for part in (name, totals[name])]
    )


def _check_config_set(arguments: list[bytes], limits: KvLimits) -> None:
    if len(arguments) % 2:
        raise CommandError(SYNTAX)
    if len(arguments) != 4 or keyword(arguments[2]).lower() != b"notify-keyspace-events":
        raise refusal(
            "ERR CONFIG SET changes only notify-keyspace-events; "
            "see `raftcache namespace set redis-N` for memory and eviction, `raftcache config` for the rest"
        )


def _config_set(client: Client, arguments: list[bytes]) -> object:
    return Later(lambda done: client.front.keyspace.choose(text(arguments[3]), partial(done, "OK")))


def _no_keys(arguments: list[bytes]) -> list[bytes]:
    """Clients route a shard channel by its position, as a key. For us it is none: every node serves it."""
    return []


def _subscription(kind: bytes) -> list[Command]:
    flags, positions = "pubsub noscript loading stale", ALL_KEYS if kind == SHARDED else NO_KEYS
    return [
        Command(
            text(kind) + verb,
            arity,
            flags,
            positions,
            find_keys=_no_keys,
            serve=partial(serve, kind),
            in_multi="now",
            paced=True,
        )
        for verb, arity, serve in [("subscribe", -2, _subscribe), ("unsubscribe", -1, _unsubscribe)]
    ]


def _publication(kind: bytes) -> Command:
    flags, positions = "pubsub loading stale fast may_replicate", ONE_KEY if kind == SHARDED else NO_KEYS
    run, serve = partial(_publish_after_commit, kind), partial(_publish, kind)
    return Command(
        text(kind) + "publish", 3, flags, positions, run, check=_check_message, find_keys=_no_keys, serve=serve
    )


_FLAGS: Final = "pubsub loading stale"

COMMANDS: Final[list[Command]] = [
    *_subscription(PLAIN),
    *_subscription(PATTERN),
    *_subscription(SHARDED),
    _publication(PLAIN),
    _publication(SHARDED),
    Command("pubsub|channels", -2, _FLAGS, check=_check_survey, serve=partial(_channels, PLAIN)),
    Command("pubsub|shardchannels", -2, _FLAGS, check=_check_survey, serve=partial(_channels, SHARDED)),
    Command("pubsub|numsub", -2, _FLAGS, check=_check_survey, serve=partial(_numbers, PLAIN)),
    Command("pubsub|shardnumsub", -2, _FLAGS, check=_check_survey, serve=partial(_numbers, SHARDED)),
    Command("pubsub|numpat", 2, _FLAGS, serve=lambda client, _: _survey(client, [PATTERN, b"*"], len)),
    Command("config|set", -4, "admin noscript loading stale", check=_check_config_set, serve=_config_set),
]
