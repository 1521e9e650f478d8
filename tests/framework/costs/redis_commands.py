"""Every Redis command with the largest and most repetitive arguments that the limits allow.

`TEMPLATES` has one line for each command and subcommand. `loads_of` turns a line into loads: the command alone,
pipelined, in MULTI and in a script. `combined_loads` adds those whose cost comes from several commands or clients
together. `tests/costs/test_redis_commands.py` runs them at reduced sizes and counts their work.
`benchmarks/cpu/request_costs.py` runs them at full size on a real node.

In a template, a word in lower case is a placeholder (see `argument_of`), and `...` repeats the words in brackets before
it.
"""

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field

import hiredis
import lzf

from raftcache.rdb.encoding import encode_length, seal_payload
from raftcache.rdb.parts import ConsumerState, GroupState, PendingState, StreamMetadata, into_parts
from raftcache.rdb.values import dump_collection, dump_string

Command = list[bytes]

TEMPLATES = {
    "get": "key",
    "set": "key value [GET]...",
    "setex": "key 1000 value",
    "psetex": "key 1000000 value",
    "getset": "key value",
    "setnx": "key value",
    "getdel": "key",
    "getex": "key [PERSIST]...",
    "mget": "[key]...",
    "mset": "[key value]...",
    "msetnx": "[key value]...",
    "msetex": "1 key value [KEEPTTL]...",
    "delifeq": "key value",
    "lcs": "key {t}other [IDX]...",
    "incr": "key",
    "decr": "key",
    "incrby": "key 1",
    "decrby": "key 1",
    "incrbyfloat": "{t}float float",
    "append": "key value",
    "strlen": "key",
    "getrange": "key 1 -1",
    "substr": "key 1 -1",
    "setrange": "key 1 X",
    "getbit": "key 1",
    "setbit": "key 1 1",
    "bitcount": "key 1 -2 BIT",
    "bitpos": "key 1",
    "bitop": "OR {t}other [key]...",
    "bitfield": "key [INCRBY i64 number 1]...",
    "bitfield_ro": "key [GET i64 number]...",
    "pfadd": "{t}sketch [word]...",
    "pfcount": "[key]...",
    "pfmerge": "{t}sketch [key]...",
    "lpush": "{t}list [value]...",
    "rpush": "{t}list [value]...",
    "lpushx": "{t}list [value]...",
    "rpushx": "{t}list [value]...",
    "lpop": "{t}list 1000000000",
    "rpop": "{t}list 1000000000",
    "lmpop": "1 {t}list LEFT COUNT 1000000000",
    "lmovem": "{t}list {t}list LEFT RIGHT COUNT 1000000000 OBO",
    "lmove": "{t}list {t}list LEFT RIGHT",
    "rpoplpush": "{t}list {t}list",
    "llen": "{t}list",
    "lindex": "{t}list 0",
    "lrange": "{t}list 0 -1",
    "lpos": "{t}list value [COUNT 0]...",
    "lset": "{t}list 0 value",
    "linsert": "{t}list AFTER value value",
    "ltrim": "{t}list 1 -2",
    "lrem": "{t}list 0 value",
    "blpop": "[key]...",
    "brpop": "[key]...",
    "blmpop": "0.001 1 {t}list LEFT COUNT 1000000000",
    "blmove": "{t}list {t}list LEFT RIGHT 0.001",
    "brpoplpush": "{t}list {t}list 0.001",
    "hset": "{t}hash [word value]...",
    "hmset": "{t}hash [word value]...",
    "hsetnx": "{t}hash value value",
    "hdel": "{t}hash [word]...",
    "hincrby": "{t}hash value 1",
    "hincrbyfloat": "{t}hash value float",
    "hget": "{t}hash value",
    "hmget": "{t}hash [word]...",
    "hexists": "{t}hash value",
    "hstrlen": "{t}hash value",
    "hlen": "{t}hash",
    "hgetall": "{t}hash",
    "hkeys": "{t}hash",
    "hvals": "{t}hash",
    "hrandfield": "{t}hash -1000000000 WITHVALUES",
    "hscan": "{t}hash 0 COUNT 1000000 [MATCH pattern]...",
    "hexpire": "{t}hash 1000 FIELDS count [word]...",
    "hpexpire": "{t}hash 1 FIELDS count [word]...",
    "hexpireat": "{t}hash 9000000000 LT FIELDS count [word]...",
    "hpexpireat": "{t}hash 1 FIELDS count [word]...",
    "httl": "{t}hash FIELDS count [word]...",
    "hpttl": "{t}hash FIELDS count [word]...",
    "hexpiretime": "{t}hash FIELDS count [word]...",
    "hpexpiretime": "{t}hash FIELDS count [word]...",
    "hpersist": "{t}hash FIELDS count [word]...",
    "hgetex": "{t}hash EX 1000 FIELDS count [word]...",
    "hsetex": "{t}hash EX 1000 FIELDS count [word value]...",
    "hgetdel": "{t}hash FIELDS count [word]...",
    "sadd": "{t}set [word]...",
    "srem": "{t}set [word]...",
    "spop": "{t}set 1000000000",
    "scard": "{t}set",
    "sismember": "{t}set value",
    "smismember": "{t}set [word]...",
    "smembers": "{t}set",
    "srandmember": "{t}set -1000000000",
    "sscan": "{t}set 0 COUNT 1000000 [MATCH pattern]...",
    "smove": "{t}set {t}other value",
    "sinter": "[{t}set]...",
    "sunion": "[{t}set]...",
    "sdiff": "[{t}set]...",
    "sinterstore": "{t}other [{t}set]...",
    "sunionstore": "{t}other [{t}set]...",
    "sdiffstore": "{t}other [{t}set]...",
    "sintercard": "2 {t}set {t}set [LIMIT 0]...",
    "zadd": "{t}zset CH [number word]...",
    "zincrby": "{t}zset 1 value",
    "zrem": "{t}zset [word]...",
    "zcard": "{t}zset",
    "zscore": "{t}zset value",
    "zmscore": "{t}zset [word]...",
    "zrank": "{t}zset value",
    "zrevrank": "{t}zset value",
    "zrandmember": "{t}zset -1000000000 WITHSCORES",
    "zscan": "{t}zset 0 COUNT 1000000 [MATCH pattern]...",
    "zrange": "{t}zset 0 -1 [WITHSCORES]...",
    "zrevrange": "{t}zset 0 -1 [WITHSCORES]...",
    "zrangebyscore": "{t}zset -INF INF [LIMIT 0 -1]...",
    "zrevrangebyscore": "{t}zset INF -INF [LIMIT 0 -1]...",
    "zrangebylex": "{t}zset - + [LIMIT 0 -1]...",
    "zrevrangebylex": "{t}zset + - [LIMIT 0 -1]...",
    "zrangestore": "{t}other {t}zset - + BYLEX [LIMIT 0 -1]...",
    "zcount": "{t}zset float float",
    "zlexcount": "{t}zset - +",
    "zremrangebyrank": "{t}zset 1 -2",
    "zremrangebyscore": "{t}zset 1 INF",
    "zremrangebylex": "{t}zset (1 +",
    "zpopmin": "{t}zset 1000000000",
    "zpopmax": "{t}zset 1000000000",
    "zmove": "{t}zset {t}other MIN COUNT 1000000000",
    "zmovemember": "{t}zset {t}other MEMBERS count [word]...",
    "zmpop": "1 {t}zset MIN COUNT 1000000000",
    "bzpopmin": "[key]...",
    "bzpopmax": "[key]...",
    "bzmpop": "0.001 1 {t}zset MIN COUNT 1000000000",
    "zunion": "count [{t}zset]...",
    "zinter": "count [{t}zset]...",
    "zdiff": "count [{t}zset]...",
    "zintercard": "count [{t}zset]...",
    "zunionstore": "{t}other count [{t}zset]...",
    "zinterstore": "{t}other count [{t}zset]...",
    "zdiffstore": "{t}other count [{t}zset]...",
    "geoadd": "{t}zset CH [1 1 word]...",
    "geopos": "{t}zset [word]...",
    "geohash": "{t}zset [word]...",
    "geodist": "{t}zset word word",
    "geosearch": "{t}zset BYBOX INF INF M ASC WITHCOORD WITHDIST [FROMMEMBER word]...",
    "geosearchstore": "{t}other {t}zset FROMLONLAT 0 0 STOREDIST [BYRADIUS INF M]...",
    "georadius": "{t}zset 0 0 INF M DESC [STORE {t}other]...",
    "georadius_ro": "{t}zset 0 0 INF M [COUNT 1]...",
    "georadiusbymember": "{t}zset word INF M [WITHHASH]...",
    "georadiusbymember_ro": "{t}zset word 0 M [ASC]...",
    "xadd": "{t}stream * [word value]...",
    "xtrim": "{t}stream MAXLEN ~ 0 [LIMIT 0]...",
    "xdel": "{t}stream [number]...",
    "xdelex": "{t}stream ACKED IDS count [number]...",
    "xackdel": "{t}stream group DELREF IDS count [number]...",
    "xsetid": "{t}stream 1 [MAXDELETEDID 1]...",
    "xlen": "{t}stream",
    "xrange": "{t}stream - + [COUNT 1000000]...",
    "xrevrange": "{t}stream + - [COUNT 1000000]...",
    "xread": "STREAMS [number number]...",
    "xinfo|stream": "{t}stream FULL COUNT 0",
    "xinfo|groups": "{t}stream",
    "xinfo|consumers": "{t}stream group",
    "xgroup|create": "{t}stream word 0 [MKSTREAM]...",
    "xgroup|setid": "{t}stream group 0",
    "xgroup|destroy": "{t}stream group",
    "xgroup|createconsumer": "{t}stream group word",
    "xgroup|delconsumer": "{t}stream group odd",
    "xreadgroup": "GROUP group word STREAMS [number number]...",
    "xack": "{t}stream group [number]...",
    "xpending": "{t}stream group - + 1000000",
    "xclaim": "{t}stream group new 0 [number]...",
    "xautoclaim": "{t}stream group new 0 0 [COUNT 1000000]...",
    "sort": "{t}list ALPHA [GET #]...",
    "sort_ro": "{t}list [DESC]...",
    "del": "[key]...",
    "unlink": "[key]...",
    "exists": "[key]...",
    "touch": "[key]...",
    "type": "key",
    "expire": "key 1000 [XX]...",
    "pexpire": "key 1000000 [XX]...",
    "expireat": "key 4000000000 [XX]...",
    "pexpireat": "key 4000000000000 [XX]...",
    "ttl": "key",
    "pttl": "key",
    "expiretime": "key",
    "pexpiretime": "key",
    "persist": "key",
    "rename": "key {t}other",
    "renamenx": "key {t}other",
    "copy": "key {t}other [REPLACE]...",
    "dump": "key",
    "restore": "{t}other 0 payload [REPLACE]...",
    "restore-asking": "{t}other 0 payload REPLACE",
    "memory|usage": "key [SAMPLES 0]...",
    "object|encoding": "key",
    "object|refcount": "key",
    "select": "0",
    "flushdb": "SYNC",
    "flushall": "SYNC",
    "swapdb": "1 2",
    "dbsize": "",
    "scan": "0 COUNT 1000000 [MATCH pattern]...",
    "keys": "pattern",
    "randomkey": "",
    "multi": "",
    "exec": "",
    "discard": "",
    "unwatch": "",
    "watch": "[key]...",
    "eval": "script count [key]...",
    "eval_ro": "script count [key]...",
    "evalsha": "sha count [key]...",
    "evalsha_ro": "sha count [key]...",
    "script|load": "script",
    "script|exists": "[word]...",
    "script|flush": "SYNC",
    "script|kill": "",
    "fcall": "f count [key]...",
    "fcall_ro": "f count [key]...",
    "migration|seal": "id [unused]...",
    "migration|renew": "id 1",
    "migration|release": "id",
    "migration|expect": "key value",
    "migration|read": "key",
    "function|load": "REPLACE library",
    "function|restore": "value REPLACE",
    "function|delete": "value",
    "function|flush": "SYNC",
    "function|list": "WITHCODE LIBRARYNAME pattern",
    "function|dump": "",
    "function|stats": "",
    "function|kill": "",
    "hello": "2 [SETNAME channel]...",
    "auth": "value value",
    "acl|whoami": "",
    "ping": "value",
    "echo": "value",
    "quit": "[word]...",
    "reset": "",
    "client|id": "",
    "client|getname": "",
    "client|setname": "channel",
    "client|setinfo": "LIB-NAME channel",
    "client|no-evict": "ON",
    "client|no-touch": "ON",
    "client|info": "",
    "client|list": "ID [number]...",
    "client|kill": "[ADDR word]...",
    "client|unblock": "1 ERROR",
    "client|reply": "ON",
    "client|tracking": "ON BCAST [PREFIX channel]...",
    "client|caching": "YES",
    "client|getredir": "",
    "client|trackinginfo": "",
    "slowlog|get": "-1",
    "slowlog|len": "",
    "slowlog|reset": "",
    "slowlog|help": "",
    "info": "ALL [word]...",
    "config|get": "[pattern]...",
    "config|set": "NOTIFY-KEYSPACE-EVENTS AKE",
    "time": "",
    "monitor": "",
    "role": "",
    "wait": "0 0",
    "waitaof": "1 0 0",
    "command": "",
    "command|info": "[CLUSTER]...",
    "command|count": "",
    "command|list": "FILTERBY PATTERN pattern",
    "command|getkeys": "MGET [key]...",
    "subscribe": "[channel]...",
    "unsubscribe": "[channel]...",
    "psubscribe": "[pattern]...",
    "punsubscribe": "[pattern]...",
    "ssubscribe": "[channel]...",
    "sunsubscribe": "[channel]...",
    "publish": "channel value",
    "spublish": "channel value",
    "pubsub|channels": "pattern",
    "pubsub|shardchannels": "pattern",
    "pubsub|numsub": "[channel]...",
    "pubsub|shardnumsub": "[channel]...",
    "pubsub|numpat": "",
    "cluster|slots": "",
    "cluster|shards": "",
    "cluster|nodes": "",
    "cluster|info": "",
    "cluster|myid": "",
    "cluster|myshardid": "",
    "cluster|keyslot": "value",
    "cluster|countkeysinslot": "15891",
    "cluster|getkeysinslot": "15891 1000000",
    "readonly": "",
    "readwrite": "",
    "asking": "",
}
"""The arguments of each command, by its name in the command table. 15891 is the slot of the tag `{t}`."""

END = b"the end of the load"
"""The last reply to every load, unless the node closes the connection."""

_CLUSTER_PORT = ("cluster|", "readonly", "readwrite", "asking")
_TIMEOUT_LAST = ("blpop", "brpop", "bzpopmin", "bzpopmax")
_LIBRARY = b"""#!lua name=costly
local function read(keys) return redis.call('mget', unpack(keys, 1, math.min(#keys, 7990))) end
for i = 1, 100 do redis.register_function{function_name=i == 1 and 'f' or 'f' .. i, callback=read, flags={'no-writes'}} end
"""
_SCRIPT = b"return redis.call('mget', unpack(KEYS, 1, math.min(#KEYS, 7990)))"
_LOOP = b"local last for i = 1, ARGV[1] do last = redis.pcall(unpack(ARGV, 2)) end return last"


@dataclass(frozen=True)
class Sizes:
    """The limits that the loads fill, or the sizes that must work. The defaults are for a node with default settings."""

    arguments: int = 1_000_000
    step_arguments: int = 10_000
    """The most arguments of a command that does not pause between them."""
    call_keys: int = 200_000
    key_bytes: int = 448
    """The length of the longest key that is stored as it is."""
    long_key_bytes: int = 64 << 10
    name_bytes: int = 1024
    """The length of the longest channel name or pattern."""
    value_bytes: int = 16 << 20
    call_bytes: int = 64 << 20
    argument_bytes: int = 20 << 20
    command_bytes: int = 128 << 20
    call_pages: int = 12_000
    """The number of pages that a load changes all over a collection."""
    reply_bytes: int = 32 << 20
    elements: int = 1_000_000
    """The number of elements of a large collection. No limit bounds it."""
    script_arguments: int = 7_990
    """The most arguments of a command that a script calls. Lua passes no more to a function."""
    repeats: int = 150
    """How often a command is repeated in a pipeline, a MULTI or a script: more often than one connection may have in flight."""

    @property
    def large_key(self) -> bytes:
        """A key of `key_bytes`. `Load.before` gives it the largest value."""
        return b"{t}".ljust(self.key_bytes, b"a")


@dataclass
class Load:
    """The commands that one client sends in one piece, and the setup that they need."""

    name: str
    commands: list[Command]
    before: list[Command] = field(default_factory=list)
    """The commands that another client sends first."""
    listeners: list[list[Command]] = field(default_factory=list)
    """What further clients send before the load. They stay connected while it runs."""
    cluster_port: bool = False

    def encoded(self) -> bytes:
        """Returns the bytes to send, which end with a command whose reply contains `END`."""
        return encoded(self.commands)


def encoded(commands: list[Command]) -> bytes:
    """Returns the commands in Redis' protocol. Behind them come commands that are answered with `END` in any state of a client."""
    return b"".join([hiredis.pack_command(tuple(each)) for each in [*commands, [b"RESET"], [b"PING", END]]])


def encoded_for_listener(commands: list[Command]) -> bytes:
    """Returns the commands in Redis' protocol, followed by a PING with `END`. The client keeps its subscriptions."""
    return b"".join([hiredis.pack_command(tuple(each)) for each in [*commands, [b"PING", END]]])


def all_loads(sizes: Sizes) -> Iterator[Load]:
    """Yields the loads of all commands, and then the combined ones."""
    for name in TEMPLATES:
        yield from loads_of(name, sizes)
    yield from combined_loads(sizes)
    yield from delete_loads(sizes)


def loads_of(name: str, sizes: Sizes) -> Iterator[Load]:
    """Yields the loads of one command."""

    def load(title: str, commands: list[Command]) -> Load:
        value = bytes(sizes.value_bytes)
        before = [[b"MSET", sizes.large_key, value, b"{t}", value], [b"SCRIPT", b"LOAD", _SCRIPT]]
        before += [[b"FUNCTION", b"LOAD", b"REPLACE", _LIBRARY]] if name.startswith(("fcall", "function")) else []
        return Load(f"{name}: {title}", commands, before, cluster_port=name.startswith(_CLUSTER_PORT))

    one = command_of(name, sizes, "largest", 0)
    times = max(1, min(sizes.repeats, sizes.command_bytes // _bytes_of(one) - 1))
    yield load("alone", [one])
    yield load("with an oversized argument", [[*one[: max(1, len(one) - 1)], b"9" * sizes.argument_bytes]])
    yield load("pipelined", [one] * times)
    yield load("in MULTI", in_multi([one] * times))
    yield load("in a script", [in_script(one, sizes.repeats)])
    if "..." not in TEMPLATES[name]:
        return
    most = sizes.step_arguments
    yield load("the same argument", [command_of(name, sizes, "repeated", sizes.arguments)])
    yield load("the same argument in MULTI", in_multi([command_of(name, sizes, "repeated", most)]))
    yield load(
        "the same argument in a script", [in_script(command_of(name, sizes, "repeated", sizes.script_arguments), 2)]
    )
    # Each pattern is compiled in a step of its own, and the most that are allowed would take minutes.
    has_patterns = "[pattern]" in TEMPLATES[name]
    yield load("the longest arguments", [command_of(name, sizes, "largest", sizes.repeats if has_patterns else most)])
    yield load("different arguments", [command_of(name, sizes, "different", most)])
    if "[key" in TEMPLATES[name]:
        step = 2 if "[key value]" in TEMPLATES[name] else 1
        yield load("keys of one slot", [command_of(name, sizes, "one slot", step * sizes.call_keys)])
        yield load(
            "keys of one slot in a script",
            [in_script(command_of(name, sizes, "one slot", min(sizes.script_arguments, step * sizes.call_keys)), 2)],
        )


def combined_loads(sizes: Sizes) -> Iterator[Load]:
    """Yields the loads whose cost is the product of two things, each of which is within its limit."""
    key, value, many = sizes.large_key, bytes(sizes.value_bytes), range(sizes.step_arguments - 1)
    stored = [[b"SET", key, value], [b"SET", b"{t}", value], [b"SET", b"{t}s", b"1"]]
    commands = range(sizes.call_keys)
    yield Load("MULTI: the most writes", in_multi([[b"SET", b"%d" % number, b""] for number in commands]))
    yield Load("MULTI: the most commands without keys", in_multi([[b"PING"] for _ in commands]))
    yield Load("MULTI: the most reads of one slot", in_multi([[b"GET", b"{t}s"]] * (sizes.call_keys // 4)), stored)
    yield Load("MULTI: changes of one value", in_multi([[b"SETRANGE", b"{t}", b"1", b"x"]] * len(many) * 2), stored)
    copies = [[[b"COPY", key, b"{t}%d" % number], [b"SETRANGE", b"{t}%d" % number, b"1", b"x"]] for number in many[::4]]
    yield Load("MULTI: copies of one value", in_multi([command for pair in copies for command in pair]), stored)
    yield Load("script: the same value in its reply", [[b"EVAL", _echoing(sizes, 24), b"0"]])
    yield Load("script: a reply beyond the limit", [[b"EVAL", _echoing(sizes, 40), b"0"]])
    yield Load("script: the largest reply of a call", [in_script([b"MGET", *[key] * 15], 2)], stored)
    yield Load("MGET: the largest reply of one slot", [[b"MGET", *[key] * 15], [b"MGET", *[key] * 31]], stored)
    unlike = [[b"MSET", b"{t}1", b"ab" * (sizes.value_bytes >> 12), b"{t}2", b"ac" * (sizes.value_bytes >> 12)]]
    yield Load("LCS: many short matches", [[b"LCS", b"{t}1", b"{t}2", b"IDX"]], unlike)
    pairs = command_of("mset", sizes, "one slot", 2 * sizes.call_keys)[1:]
    yield Load("MSETEX: the most keys", [[b"MSETEX", b"%d" % (len(pairs) // 2), *pairs, b"NX"]])
    pages = [b"page%d" % number for number in range(64)]
    yield Load("MGET: large values of many slots", [[b"MGET", *pages * 4]], [[b"SET", each, value] for each in pages])
    keys = [[b"MSET", *[part for number in many for part in (_named(b"a", number, sizes.key_bytes), b"")]]]
    for name in ("scan", "keys"):
        yield Load(f"{name}: many long keys", [command_of(name, sizes, "largest", 0)], keys)
    yield Load("keys: all of many", [[b"KEYS", b"*"]], keys)
    yield Load("script: KEYS of many", [[b"EVAL", b"return #redis.call('keys', '*')", b"0"]], keys)
    yield from _long_key_loads(sizes)
    patterns = [[b"PSUBSCRIBE", *[b"*%d*x" % number for number in many]]]
    channel = b"a" * sizes.name_bytes
    yield Load("PUBLISH: many patterns", [[b"PUBLISH", channel, b"m"]] * 3, listeners=[patterns])
    matching = [[b"PSUBSCRIBE", *[b"*[^%d]" % number for number in many]]]
    yield Load("PUBLISH: many patterns that match", [[b"PUBLISH", channel, value]], listeners=[matching])
    crowd = [[[b"SUBSCRIBE", channel]]] * sizes.repeats
    yield Load("PUBLISH: many subscribers", [[b"PUBLISH", channel, value]] * 3, listeners=crowd)
    yield Load("CLIENT LIST: many clients", [[b"CLIENT", b"LIST"]] * 3, listeners=crowd)
    yield Load("CLIENT KILL: many clients", [[b"CLIENT", b"KILL", b"TYPE", b"PUBSUB"]], listeners=crowd)
    broadcasts = [[[b"HELLO", b"3"], [b"CLIENT", b"TRACKING", b"ON", b"BCAST"]]] * sizes.repeats
    many_sets = command_of("mset", sizes, "different", sizes.call_keys // 4)
    yield Load("CLIENT TRACKING: many clients with BCAST", [many_sets], listeners=broadcasts)
    many_gets = command_of("mget", sizes, "different", sizes.call_keys // 4)
    yield Load("CLIENT TRACKING: many keys", [[b"HELLO", b"3"], [b"CLIENT", b"TRACKING", b"ON"], many_gets, many_sets])
    channels = [command_of("subscribe", sizes, "different", sizes.call_keys // 4)]
    yield Load("PUBSUB: many channels", [[b"PUBSUB", b"CHANNELS"]], listeners=[channels])
    users = [[b"PSUBSCRIBE", b"__key*", *[b"__keyspace@0__:user:%d:*" % number for number in many[::5]]]]
    events = [command_of("mset", sizes, "one slot", sizes.step_arguments)]
    yield Load("keyspace events: many patterns and keys", events, listeners=[users])


def delete_loads(sizes: Sizes) -> Iterator[Load]:
    """Yields the loads that delete the most stored keys with one request."""
    count = sizes.call_keys
    keys = [_named(b"a", number, sizes.call_bytes // count - 4) for number in range(count)]
    step = sizes.step_arguments // 2
    stored = [[b"MSET", *[part for key in keys[at : at + step] for part in (key, b"")]] for at in range(0, count, step)]
    events = [[[b"CONFIG", b"SET", b"NOTIFY-KEYSPACE-EVENTS", b"AKE"], [b"PSUBSCRIBE", b"__key*"]]]
    yield Load("del: the most stored keys", [[b"DEL", *keys]], stored, events)
    yield Load("del: the most stored keys in MULTI", in_multi([[b"DEL", key] for key in keys]), stored, events)
    yield Load("del: the same key in MULTI", in_multi([[b"DEL", *[b""] * count]] * 5))
    large = keys[: sizes.repeats]
    yield Load(
        "del: the largest values", [[b"DEL", *large]], [[b"SET", key, bytes(sizes.value_bytes)] for key in large]
    )


def restore_loads(sizes: Sizes) -> Iterator[Load]:
    """Yields the loads with payloads of very many elements, and with those that grow most when they are decompressed."""
    ids = [b"%d-0" % number for number in range(1, sizes.call_keys)]
    group = GroupState(b"g", b"0-0", 0, [ConsumerState(b"c", 0, 0)], [PendingState(each, b"c", 0, 1) for each in ids])
    state = StreamMetadata(ids[-1], groups=[group])
    collections = {
        "zset": into_parts(b"", "zset", ([each, b"1"] for each in ids)),
        "hash": into_parts(b"", "hash", ([each, b"", b"4000000000000"] for each in ids)),
        "stream": into_parts(b"", "stream", ([each, b"f", b"v"] for each in ids), lambda: state),
    }
    payloads = {name: dump_collection(name, parts, has_ttls=name == "hash") for name, parts in collections.items()}
    for name, item in {"empty elements": b"\x80\x01", "long elements": b"\xbf" + bytes(63) + b"\x40"}.items():
        node = bytes(6) + item * (sizes.argument_bytes // 2 // len(item)) + b"\xff"
        packed = lzf.compress(node)
        compressed = b"\x02\xc3" + encode_length(len(packed)) + encode_length(len(node)) + packed
        payloads[f"compressed {name}"] = seal_payload(b"\x12\x28" + compressed * 40, 10)
    for name, payload in payloads.items():
        yield Load(f"restore: {name}", [[b"RESTORE", b"{t}other", b"0", payload, b"REPLACE"]])


def _long_key_loads(sizes: Sizes) -> Iterator[Load]:
    """Yields the loads with as many of the longest keys as fit into one command."""
    count = min(sizes.step_arguments, sizes.command_bytes // sizes.long_key_bytes) // 2
    keys = [_named(b"a", number, sizes.long_key_bytes) for number in range(count)]
    stored = [[b"SET", key, b""] for key in keys]
    yield Load("longest keys: MSET", [[b"MSET", *[part for key in keys for part in (key, b"")]]])
    yield Load("longest keys: MGET", [[b"MGET", *keys[:255]], [b"MGET", *keys]], stored)
    yield Load("longest keys: KEYS", [[b"KEYS", b"*" + b"?a" * (sizes.name_bytes // 2 - 2) + b"b*"]], stored)
    script = b"for i = 1, ARGV[2] do redis.call('get', ARGV[1] .. i) end"
    head = b"{t}".ljust(sizes.long_key_bytes - 8, b"a")
    yield Load("longest keys: made by a script", [[b"EVAL", script, b"1", b"{t}", head, b"%d" % sizes.step_arguments]])


def command_of(name: str, sizes: Sizes, shape: str, count: int) -> Command:
    """Returns the command with as many repetitions as fit into `count` arguments and into the limit of bytes, and at least one.

    `shape` says what the placeholders become: the `largest` arguments, short `repeated` ones, short `different` ones, or different
    keys of `one slot`. Repeated and largest keys have the largest value stored.
    """
    fixed, _, rest = TEMPLATES[name].partition("[")
    command = name.upper().encode().split(b"|") + [argument_of(word, sizes, "largest", 0) for word in fixed.split()]
    words, size, number = rest.removesuffix("]...").split(), _bytes_of(command), 0
    while words:
        group = [argument_of(word, sizes, shape, number) for word in words]
        size, number = size + _bytes_of(group), number + 1
        if number > 1 and (len(command) + len(group) > count or size > sizes.command_bytes):
            break
        command += group
    if name in _TIMEOUT_LAST:
        command[max(2, len(command) - 1) :] = [b"0.001"]
    if b"count" in command:
        at = command.index(b"count")
        command[at] = b"%d" % ((len(command) - at - 1) // len(words))
    return command


def argument_of(word: str, sizes: Sizes, shape: str, number: int) -> bytes:
    """Returns the argument for a word of a template in its repetition `number`. `shape` is as in `command_of`."""
    largest, number = shape == "largest", 0 if shape == "repeated" else number
    match word:
        case "key" if shape in ("largest", "repeated"):
            return sizes.large_key if largest else b"{t}"
        case "key":
            return b"%b%d" % (b"{t}" if shape == "one slot" else b"", number)
        case "value":
            return bytes(sizes.value_bytes if largest else 1)
        case "channel" | "word":
            return _named(b"a", number, sizes.name_bytes if largest else 1)
        case "pattern" if largest:
            # A matcher that backtracks takes exponential time for this, on names that consist of `a`.
            return (b"*a" * sizes.name_bytes + b"*%db" % number)[-sizes.name_bytes :]
        case "pattern":
            return b"%d*" % number
        case "number":
            return b"%d" % number
        case "float":
            return b"9" * 2000 + b"e-1700"
        case "script":
            return _SCRIPT.ljust(sizes.call_bytes // 2)
        case "library":
            return _LIBRARY.ljust(sizes.value_bytes // 2 if largest else 0)
        case "payload":
            return dump_string(bytes(sizes.value_bytes))
        case "sha":
            return hashlib.sha1(_SCRIPT, usedforsecurity=False).hexdigest().encode()
    return word.encode()


def _named(filler: bytes, number: int, size: int) -> bytes:
    return (b"%d" % number).rjust(size, filler)


def _bytes_of(arguments: list[bytes]) -> int:
    """Returns what the parser charges for the arguments."""
    return sum(48 + len(each) for each in arguments)


def in_multi(commands: list[Command]) -> list[Command]:
    """Returns the commands between MULTI and EXEC."""
    return [[b"MULTI"], *commands, [b"EXEC"]]


def in_script(command: Command, times: int) -> Command:
    """Returns a script that calls the command that many times."""
    return [b"EVAL", _LOOP, b"1", b"{t}", b"%d" % times, *command]


def _echoing(sizes: Sizes, values: int) -> bytes:
    return b"local v, r = ('x'):rep(%d), {} for i = 1, %d do r[i] = v end return r" % (sizes.value_bytes, values)
