"""The commands of the Sentinel port: those of Redis Sentinel with which clients find the master and follow it.

The port has no keys, and its channels are apart from those of the Redis port. Every user may run all its commands.
"""

from collections.abc import Callable
from typing import Final

from raftcache.gateway.redis.commands import auth, clients, general
from raftcache.gateway.redis.commands.definition import gateway_command
from raftcache.gateway.redis.commands.info import REDIS_VERSION
from raftcache.gateway.redis.dispatch.client import RedisClient
from raftcache.gateway.redis.sentinel.cut_off import CutOffMonitor
from raftcache.gateway.redis.sentinel.master import MasterChooser
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.subscriptions import PATTERN, PLAIN, encode_push
from raftcache.net.addresses import host_of, parse_address
from raftcache.redis.protocol.patterns import GlobPattern
from raftcache.redis.protocol.replies import NULL_ARRAY, CommandError, EncodedReply, verbatim
from raftcache.redis.runtime.command_table import CommandTable, RedisCommand, RequiredRight
from raftcache.redis.runtime.pacing import DeferredReply
from raftcache.redis.runtime.syntax import NO_ARGUMENTS, STRING, STRINGS, Syntax, Ts, fixed, optional

SWITCH_MASTER: Final = b"+switch-master"
SUBSCRIPTIONS_MAX: Final = 32
NAME_BYTES_MAX: Final = 64
"""Libraries subscribe to about a dozen of Sentinel's events at most, whose names have less than 40 bytes."""

_SHARED: Final = {"quit", "client|id", "client|getname", "client|setname", "client|setinfo", "client|no-evict"}
"""The commands of the Redis port that libraries also send here, besides those for signing in."""


class SentinelPort:
    """Serves the commands of this node's Sentinel port, and publishes its events."""

    def __init__(self, env: RedisEnv, cut_off: CutOffMonitor) -> None:
        self.chooser = MasterChooser(env, cut_off, self._publish_switch)
        self._names = [name.encode() for name in env.settings.sentinel_masters.replace(",", " ").split()]
        self._subscriptions: dict[RedisClient, dict[tuple[bytes, bytes], bool]] = {}
        """For each subscription of a client, by kind and name, whether it covers `SWITCH_MASTER`."""
        self._prune_at = 0
        """The number of subscribers at which those that have disconnected are forgotten."""
        self.table = CommandTable({})
        self.table.add(
            [*auth.COMMANDS, *(each for each in clients.COMMANDS + general.COMMANDS if each.name in _SHARED)]
        )
        self.table.add(
            [
                _command("sentinel|masters", NO_ARGUMENTS, self._masters),
                _command("sentinel|master", STRING, self._master),
                _command("sentinel|get-master-addr-by-name", STRING, self._master_address),
                _command("sentinel|primaries", NO_ARGUMENTS, self._masters),
                _command("sentinel|primary", STRING, self._master),
                _command("sentinel|get-primary-addr-by-name", STRING, self._master_address),
                _command("sentinel|ckquorum", STRING, self._check_quorum),
                _command("sentinel|sentinels", STRING, self._sentinels),
                _command("sentinel|replicas", STRING, self._replicas),
                _command("sentinel|slaves", STRING, self._replicas),
                # rueidis and valkey-go ask for tracking on every connection, and give up if it is refused.
                _command("client|tracking", STRINGS, lambda client, options: "OK"),
                _command("role", NO_ARGUMENTS, lambda client: [b"sentinel", self._names]),
                _command("info", STRINGS.at_least(0), self._info),
                _command("ping", optional(bytes, arity_error=True), self._ping),
                _command("subscribe", STRINGS + fixed(kind=PLAIN), self._subscribe),
                _command("psubscribe", STRINGS + fixed(kind=PATTERN), self._subscribe),
                _command("unsubscribe", STRINGS.at_least(0) + fixed(kind=PLAIN), self._unsubscribe),
                _command("punsubscribe", STRINGS.at_least(0) + fixed(kind=PATTERN), self._unsubscribe),
            ]
        )

    # --- Discovery ----------------------------------------------------------------------------------------------------

    def _masters(self, client: RedisClient) -> object:
        return self._with_master(client, lambda: [self._describe_master(name) for name in self._names], [])

    def _master(self, client: RedisClient, name: bytes) -> object:
        self._check_name(name)
        error = CommandError("MASTERDOWN this node knows no master: ask another sentinel")
        return self._with_master(client, lambda: self._describe_master(name), error)

    def _master_address(self, client: RedisClient, name: bytes) -> object:
        if name not in self._names:
            return NULL_ARRAY
        return self._with_master(client, lambda: _host_and_port(self.chooser.master), NULL_ARRAY)

    def _check_quorum(self, client: RedisClient, name: bytes) -> object:
        self._check_name(name)
        return self._with_master(client, lambda: "OK", CommandError("NOQUORUM this node knows no master"))

    def _with_master(self, client: RedisClient, reply: Callable[[], object], without: object) -> DeferredReply:
        """Replies with `reply()` once the master is confirmed, or with `without` if this node names none."""
        chooser, host = self.chooser, host_of(client.connection.address)
        return DeferredReply(lambda done: chooser.confirm(host, lambda: done(reply() if chooser.master else without)))

    def _describe_master(self, name: bytes) -> dict[bytes, bytes]:
        others = b"%d" % len(self.chooser.other_sentinels())
        return _describe(name, self.chooser.master, b"master") | {b"num-slaves": b"0", b"num-other-sentinels": others}

    def _sentinels(self, client: RedisClient, name: bytes) -> object:
        self._check_name(name)
        return [_describe(each.encode(), each, b"sentinel") for each in self.chooser.other_sentinels()]

    def _replicas(self, client: RedisClient, name: bytes) -> object:
        """Lists no replicas, because clients check that one has the role `slave`. They then read at the master."""
        self._check_name(name)
        return []

    def _check_name(self, name: bytes) -> None:
        if name not in self._names:
            raise CommandError("ERR No such master with that name in redis.sentinel_masters")

    def _info(self, client: RedisClient, sections: list[bytes]) -> object:
        master, count = self.chooser.master, len(self.chooser.other_sentinels()) + 1
        state = f"status={'ok' if master else 'odown'},address={master},slaves=0,sentinels={count}"
        lines = ["# Server", f"redis_version:{REDIS_VERSION}", "redis_mode:sentinel", "", "# Sentinel"]
        lines.append(f"sentinel_masters:{len(self._names)}")
        lines += [f"master{number}:name={name.decode()},{state}" for number, name in enumerate(self._names)]
        return verbatim("\r\n".join([*lines, ""]), client.protocol)

    # --- Events -------------------------------------------------------------------------------------------------------

    def _ping(self, client: RedisClient, message: bytes | None) -> object:
        if client.protocol == 2 and self._subscriptions.get(client):
            return [b"pong", message or b""]
        return "PONG" if message is None else message

    def _subscribe(self, client: RedisClient, names: list[bytes], kind: bytes) -> object:
        if len(self._subscriptions) >= self._prune_at:
            self._subscriptions = {each: own for each, own in self._subscriptions.items() if each.connection.is_open()}
            self._prune_at = 2 * len(self._subscriptions)
        own, replies = self._subscriptions.setdefault(client, {}), b""
        if len(own) + len(names) > SUBSCRIPTIONS_MAX or max(map(len, names)) > NAME_BYTES_MAX:
            raise CommandError(
                f"ERR this port allows at most {SUBSCRIPTIONS_MAX} subscriptions of up to {NAME_BYTES_MAX} bytes each"
            )
        for name in names:
            own[kind, name] = GlobPattern(name).matches(SWITCH_MASTER) if kind == PATTERN else name == SWITCH_MASTER
            replies += encode_push([kind + b"subscribe", name, len(own)], client.protocol)
        return EncodedReply(replies)

    def _unsubscribe(self, client: RedisClient, names: list[bytes], kind: bytes) -> object:
        own, replies = self._subscriptions.get(client, {}), []
        for name in names or [name for each, name in own if each == kind]:
            own.pop((kind, name), None)
            replies.append(encode_push([kind + b"unsubscribe", name, len(own)], client.protocol))
        return EncodedReply(b"".join(replies) or encode_push([kind + b"unsubscribe", None, len(own)], client.protocol))

    def _publish_switch(self, old: str, new: str) -> None:
        texts = [b" ".join([name, *_host_and_port(old), *_host_and_port(new)]) for name in self._names]
        for client, own in self._subscriptions.items():
            for kind, name in [subscription for subscription, covers in own.items() if covers]:
                head = [b"pmessage", name] if kind == PATTERN else [b"message"]
                client.push(b"".join([encode_push([*head, SWITCH_MASTER, each], client.protocol) for each in texts]))


def _command(name: str, syntax: Syntax[*Ts], serve: Callable[[RedisClient, *Ts], object]) -> RedisCommand:
    return gateway_command(name, "", syntax, serve, RequiredRight.USER)


def _host_and_port(address: str) -> list[bytes]:
    return [str(part).encode() for part in parse_address(address)]


def _describe(name: bytes, address: str, flags: bytes) -> dict[bytes, bytes]:
    host, port = _host_and_port(address)
    return {b"name": name, b"ip": host, b"port": port, b"flags": flags}
