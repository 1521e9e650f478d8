"""The same commands go to a real Redis and to raftcache; the replies must be the same bytes."""

import random
import re
import shlex
import socket

import pytest
from redis import Redis

from raftcache.redis.protocol.patterns import GlobPattern
from tests.framework.gateway.redis_servers import DEFAULT_KIND, RedisServers, Words, packed

# K: any key; T: one of those that share a slot; V: a value; N: a number; S: a time, long or invalid; O and F: options.
FORMS = (
    "GET K,get K,SET K V,SET K V O,set K V O O,SET K V EX S O,SET K V O PX S,SET K V EXAT 1,SETNX K V,SETEX K S V,"
    "PSETEX K S V,GETSET K V,GETDEL K,GETEX K,GETEX K O,GETEX K EX S,MGET K,MGET K K K,MSET K V K V,MSETNX T V T V,"
    "INCR K,decr K,INCRBY K V,DECRBY K V,APPEND K V,STRLEN K,GETRANGE K N N,SETRANGE K N V,DEL K,UNLINK K K,EXISTS K,"
    "EXISTS K K,TOUCH K K,TYPE K,EXPIRE K S,PEXPIRE K S,EXPIRE K S F,EXPIRE K 0 GT F,EXPIRE K 0 LT,EXPIREAT K 4000000000,"
    "PEXPIREAT K N,PERSIST K,PERSIST K,RENAME T T,RENAMENX T T,COPY T T,COPY T T REPLACE,INCRBYFLOAT f N,INCRBYFLOAT f 0.25,"
    "SELECT N,FLUSHDB,FLUSHALL ASYNC,FLUSHDB O,KEYS K,KEYS *[^a-z2],SCAN 0 MATCH K COUNT 99,SCAN x,SCAN 0 COUNT 0,SCAN 0 O,"
    "TTL f,PTTL none,EXPIRETIME f,PING,ECHO V,GET,NOSUCH K,CLIENT NOSUCH,CLIENT GETNAME,AUTH default V,HELLO 4"
)
CHOICES = {
    "K": ["a", "b", "{t}1", "{t}2"],
    "T": ["{t}1", "{t}2"],
    "V": ["", "1", "7", "-3", "01", "text", str(2**63 - 1), str(-(2**63))],
    "N": ["0", "1", "3", "-1", "-2", "-50", "x"],
    "S": ["90000000", "90000000", "0", "-1", "x", str(2**63 - 1)],
    "O": ["NX", "xx", "GET", "KEEPTTL", "PERSIST", "EX"],
    "F": ["NX", "XX", "no"],
}


# Each line is a pipeline, with the quotes of a shell. NAME is the name of no script.
FAILING_COMMANDS = r"""
EXEC x
MULTI;SET a 1;EXEC x;EXEC
MULTI;MULTI;WATCH a;SET a 1;EXEC
MULTI;WATCH;EXEC
MULTI;DISCARD x;EXEC
MULTI;UNWATCH;SELECT 99;HELLO 9;EXEC
MULTI;EVALSHA abc 0;EXEC
MULTI;SET a 1;MSET a 2 b;MSETNX c 1 c;EXEC;MSET a 2 b;GET a
SADD i 3 1 2;SORT i BY nosort LIMIT 1 2;SCAN 0 NOVALUES;OBJECT REFCOUNT s;OBJECT REFCOUNT none
WATCH;MULTI;INCR a;EXEC
SUBSCRIBE a;EXEC;MULTI;NOSUCH;GET
MULTI;SUBSCRIBE a b;PSUBSCRIBE c;UNSUBSCRIBE a;GET s;PUBLISH b m;EXEC;GET s
NOSUCH a b c d e f g h i j k l
CLIENT;CONFIG;OBJECT;MEMORY;SCRIPT;PUBSUB;CLUSTER
CLUSTER nosuch;CLUSTER INFO;ASKING;READWRITE
CLIENT LIST TYPE x;CLIENT LIST ID x;CLIENT LIST x;CLIENT LIST ID 0;CLIENT LIST TYPE master
CLIENT SETNAME 'a b';CLIENT NO-EVICT x;HELLO x;HELLO 2 x;HELLO 2 AUTH a;ACL;ACL WHOAMI;ACL WHOAMI x;HELLO 2 SETNAME 'a b'
COMMAND GETKEYS get;COMMAND GETKEYS get a b;COMMAND GETKEYS nosuch a;COMMAND GETKEYS ping a;COMMAND GETKEYS eval x 3 a;COMMAND GETKEYS eval x 0
COMMAND LIST x;COMMAND LIST FILTERBY x y;COMMAND LIST FILTERBY MODULE x;COMMAND LIST FILTERBY PATTERN Object|E*;OBJECT HELP x
MULTI;CONFIG SET a b c;CLIENT NO-TOUCH x;CLIENT NO-TOUCH on;ACL nosuch;EXEC;MULTI;CONFIG SET a b c;EXEC
COMMAND nosuch;COMMAND GETKEYS object nosuch a
COMMAND GETKEYS zunion 2147483647 a;COMMAND GETKEYS lmpop 0 a left;COMMAND GETKEYS sintercard x a;COMMAND GETKEYS xread count 1 a
CONFIG SET a;CONFIG SET a b c;CONFIG GET;CONFIG SET notify-keyspace-events '?'
CONFIG SET maxmemory 1tb;CONFIG SET maxmemory -1;CONFIG SET maxmemory 1.5g;CONFIG SET maxmemory 0 MAXMEMORY 0;CONFIG SET maxmemory-policy x
CONFIG SET maxmemory 3GB;CONFIG GET maxmemory;CONFIG SET maxmemory 2g maxmemory-policy x;CONFIG GET maxmemory;CONFIG SET maxmemory 0b
CONFIG SET maxmemory-policy Allkeys-LRU;CONFIG GET maxmemory-policy;CONFIG SET maxmemory-policy noeviction
CONFIG SET slowlog-max-len x;CONFIG SET slowlog-log-slower-than -2;CONFIG SET slowlog-max-len 9;CONFIG GET slowlog-max-len
SELECT x;SELECT 16;SELECT 99999999999
MEMORY USAGE s x;MEMORY USAGE s SAMPLES x;MEMORY USAGE s SAMPLES -1;MEMORY USAGE no SAMPLES 5
EVAL "return redis.call('wait',1,0)" 0;WAIT x 0;WAIT 0 x;WAIT 0 -1
INCRBYFLOAT s 1;INCRBYFLOAT f x;INCRBYFLOAT f inf;INCRBYFLOAT f nan;INCRBYFLOAT f ' 1';INCRBYFLOAT f 1e99999
SETRANGE s -1 x;SETRANGE s x x;SETRANGE s 9999999999 '';GETRANGE s x 1
COPY s s;COPY s {s}2 x;COPY s {s}3 DB;COPY s {s}4 DB x
EXPIRE s x;EXPIRE s 1 x;EXPIRE s x x;EXPIRE s 9223372036854775807;EXPIREAT s 9223372036854775807;EXPIRE s -9223372036854775808
GETEX s EX 0;GETEX no EX 0;GETEX no EX x;SET s 1 EX x;SETEX s 0 1;PSETEX s -1 1
SCAN -1 MATCH none COUNT 99;SCAN 1x;SCAN '' COUNT 99 MATCH s;SCAN 0 COUNT x;SCAN 0 TYPE x;SCAN 0 COUNT x COUNT 1;SCAN 0 MATCH
PUBSUB CHANNELS a b;PUBSUB SHARDCHANNELS a b;PUBSUB NUMPAT a;PING a b
EVAL_RO "redis.call('set','s',1)" 1 s;EVAL_RO "redis.call('publish','s',1)" 1 s
FLUSHDB a b;FLUSHALL x;AUTH a b c;SCRIPT FLUSH a b;TIME x;INFO nosuch
EVALSHA abc x;EVALSHA NAME x;EVALSHA NAME 3;EVALSHA NAME 0;NOSUCH NAME NAME NAME NAME x
""".strip().splitlines()
# `\N` stands for a line break. An error with a line break is left out, because Redis sends that unescaped.
FAILING_SCRIPTS = r"""
redis.call('nosuch')
redis.call('get')
redis.call()
redis.call('get', {})
redis.call('mset', 's', 1, 's')
redis.call('client', 'id')
redis.call('object')
redis.call('subscribe', 'a')
redis.call('hello')
redis.call('set', 's', 1, 'ex', 0)
local a = 1\Nreturn redis.call('incr', 's')
local a = 1\Nlocal b = redis.call('incr', 's')\Nreturn b
local function f()\N return redis.call('incr', 's')\Nend\Nf()
\N\Nreturn redis.pcall('incr', 's')
\Nreturn redis.sha1hex()
\Nreturn error('x')
error()
error(1)
error('x', 0)
error({})
xpcall(type)
pairs()
pairs(1)
load('x')
unpack()
redis.acl_check_cmd()
redis.acl_check_cmd('nosuch')
redis.call('select', 99)
redis.call('cluster', 'info')
redis.call('function', 'list')
redis.call('fcall', 'f', 0)
os.time()
assert(false)
assert(nil, 'mine')
return redis.error_reply('')
return redis.error_reply()
return redis.status_reply()
return {err=''}
return {err='one'}
return {err='-X y'}
redis.log()
redis.log('x', 'y')
redis.log(9, 'y')
redis.setresp()
redis.set_repl()
redis.set_repl(99)
redis.sha1hex({})
redis.nosuch()
string.x = 1
_G.x = 1
return unpack(1)
return unpack({}, 1, 1e8)
return loadstring(1)
return {loadstring('(')}
return loadstring()
return {pcall(redis.call, 'nosuch')}
return {pcall(error, {err='X y'})}
cjson.decode('')
cjson.decode('[1,]')
cjson.decode('{"a"}')
cjson.decode('{1}')
cjson.decode('{"a":1 2')
cjson.decode('[1 2')
cjson.decode('"a')
cjson.decode('1 2')
cjson.decode('nope')
cjson.decode('"\\x"')
cjson.decode('"\\ud800"')
cjson.decode(false)
cjson.decode()
return cjson.decode(12)
cjson.encode()
cjson.encode(type)
cjson.encode(0/0)
cjson.encode({[100]=1})
cjson.encode({[true]=1})
local t = {} t[1] = t cjson.encode(t)
cjson.decode(('['):rep(1001))
return {pcall(cjson.decode, 'x')}
cmsgpack.pack()
cmsgpack.unpack('\221')
cmsgpack.unpack('\193')
cmsgpack.unpack()
cmsgpack.unpack(false)
bit.band('x')
bit.band(1, {})
bit.band()
bit.lshift(1)
bit.tohex(nil)
return bit.band('3', 1)
math.random(0)
math.randomseed('x')
('x'):rep()
local function f() f() end f()
#!lua\Nreturn redis.call('incr', 's')
#!lua name=x\Nreturn 1
#!lua
return (\N\N
\N\Nreturn cjson.decode('x')
\N\Nreturn unpack(1)
\N\Nreturn {pcall(function() return cjson.decode('x') end)}
return #{unpack({}, 1, 7997)}
return #{unpack({}, 1, 7998)}
local function f() return redis.call('incr', 's') end\Nreturn f()
return {loadstring('(', 'n')}
""".strip().splitlines()


@pytest.mark.parametrize(
    ("protocol", "kind"),
    [
        pytest.param(2, DEFAULT_KIND, marks=pytest.mark.slow),
        (3, "pinned"),
        pytest.param(3, "sharded", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("groups", [200, pytest.param(600, marks=pytest.mark.long)])
def test_replies_are_those_of_redis(redis: socket.socket, protocol: int, kind: str, groups: int) -> None:
    """A lone command takes its fast path, and one in a pipeline or MULTI mostly on a view. Both count hits alike."""
    draw, wire = random.Random(protocol), RedisServers(shards=2, kind=kind).connect()

    def both(*commands: object) -> tuple[bytes, bytes]:
        redis.sendall(packed(*commands, "ECHO end"))
        expected = b""
        while not expected.endswith(b"end\r\n"):
            expected += redis.recv(1 << 16) or pytest.fail("Redis has gone")
        wire.received.clear()
        wire.pipeline(*commands, "ECHO end")
        return expected, bytes(wire.received)

    both(f"HELLO {protocol}")
    for _ in range(groups):
        forms = draw.choices(FORMS.split(","), k=draw.choice([1, 1, 10]))
        commands = [[draw.choice(CHOICES.get(word, [word])).encode() for word in form.split()] for form in forms]
        if draw.random() < 0.3:
            commands = ["MULTI", *commands, draw.choice(["EXEC", "EXEC", "EXEC", "DISCARD"])]
        expected, actual = both(*commands)
        assert expected == actual, commands
    expected, actual = both("INFO stats")
    assert re.findall(rb"keyspace_(?:hits|misses):\d+", expected) == re.findall(rb"keyspace_\w+:\d+", actual)


def differences(redis: socket.socket, pipelines: list[list[Words]]) -> list[tuple[object, bytes, bytes]]:
    """Returns the pipelines that get other bytes than from Redis, with both replies. Each begins with the key `s` and a fresh state."""
    servers, differing = RedisServers(1), []
    wire = servers.connect(servers.nodes[1])
    wire.write = wire.received.extend
    for commands in pipelines:
        sent, expected = ["RESET", "SET s text", *commands, "RESET", "ECHO end"], b""
        redis.sendall(packed(*sent))
        while not expected.endswith(b"end\r\n"):
            expected += redis.recv(1 << 16) or pytest.fail("Redis has gone")
        wire.received.clear()
        wire.send(*sent)
        servers.until(lambda: wire.received.endswith(b"end\r\n"))
        if expected != wire.received:
            differing.append((commands, expected, bytes(wire.received)))
    return differing


def test_errors_of_commands_are_those_of_redis(redis: socket.socket) -> None:
    """Mistakes that random commands do not make get the same errors as in Redis."""
    lines = [line.replace(" NAME", " " + "a" * 40) for line in FAILING_COMMANDS]
    pipelines = [[[word.encode() for word in shlex.split(each)] for each in line.split(";")] for line in lines]
    assert [] == differences(redis, pipelines)


@pytest.mark.slow
def test_errors_of_scripts_are_those_of_redis(redis: socket.socket) -> None:
    """Script errors equal those of Redis, including line numbers and errors of the libraries written in Lua."""
    sources = [source.replace("\\N", "\n").encode() for source in FAILING_SCRIPTS]
    assert [] == differences(redis, [[[b"EVAL", source, b"1", b"s"]] for source in sources])


@pytest.mark.slow
def test_patterns_match_what_they_match_in_redis(redis: socket.socket) -> None:
    """Patterns match as in Redis, also malformed ones, and a pattern with many stars stays cheap."""
    draw, letters = random.Random(0), b"aab-^]\\[*?*\n"
    names = {bytes(draw.choices(letters, k=draw.randint(1, 3))) for _ in range(300)}
    with Redis(*redis.getpeername(), socket_timeout=None) as real:
        real.mset(dict.fromkeys(names, 1))
        for _ in range(1000):
            glob = bytes(draw.choices(letters + b"[", k=draw.randint(0, 6)))
            assert set(real.keys(glob)) == set(filter(GlobPattern(glob).matches, names)), glob
    assert not GlobPattern(b"a*" * 100 + b"b").matches(b"a" * 400)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", [2, 3])
def test_subscribers_get_the_bytes_of_redis(redis: socket.socket, protocol: int) -> None:
    """Confirmations, the commands allowed to a subscriber and published messages have the same bytes as in Redis."""
    servers = RedisServers()
    wire = servers.connect(servers.nodes[3])
    before = (
        "UNSUBSCRIBE,SUBSCRIBE a b a,PSUBSCRIBE [a-c]*,SSUBSCRIBE a,GET k,PING,CLIENT GETNAME,UNSUBSCRIBE b x,"
        "PUBSUB NUMSUB a x a,PUBSUB NUMSUB,PUBSUB NUMPAT,PUBSUB CHANNELS ?,PUBSUB SHARDCHANNELS,PUBSUB SHARDNUMSUB a"
    )
    published = ["PUBLISH a 1", "SPUBLISH a 2", "PUBLISH bb 3"]

    def both(commands: str) -> tuple[bytes, bytes]:
        redis.sendall(packed(*commands.split(","), "PING end"))
        expected = b""
        while not expected.endswith(b"end\r\n"):
            expected += redis.recv(1 << 16) or pytest.fail("Redis has gone")
        wire.send(*commands.split(","), "PING end")
        servers.until(lambda: wire.received.endswith(b"end\r\n"))
        actual, wire.received = bytes(wire.received), bytearray()
        return expected, actual

    both(f"HELLO {protocol}")
    expected, actual = both(before)
    assert expected == actual
    with socket.create_connection(redis.getpeername()) as other, other.makefile() as counts:
        other.sendall(packed(*published))
        assert [int(counts.readline()[1:]) for _ in published] == servers.connect(servers.nodes[1]).pipeline(*published)
    expected, actual = both("UNSUBSCRIBE,PUNSUBSCRIBE,GET k,SUNSUBSCRIBE,GET k,SUBSCRIBE a,RESET,PUBLISH a 4,READONLY")
    assert expected == actual
