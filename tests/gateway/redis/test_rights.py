"""Every command of both Redis ports with every kind of right: who may run it, and which keys it really uses."""

import shlex
from functools import partial
from itertools import product

import pytest

from raftcache.auth.roles import Access, ChannelGrant, KeyGrant, Privilege, Role
from raftcache.redis.runtime.command_table import READ, WRITE, RedisCommand, RequiredRight
from raftcache.redis.runtime.slot_view import SlotView
from raftcache.redis.runtime.syntax import KEY, NO_ARGUMENTS
from tests.framework.auth import prefix_role
from tests.framework.gateway.redis_servers import SecuredServers, Wire

SCRIPTS = Role(privileges=(Privilege.SCRIPTS,))
KINDS: dict[str, list[str | Role]] = {
    "none": [],
    "reader": [Role((KeyGrant(Access.READ, "redis-0", b"m:"),))],
    "writer": [Role((KeyGrant(Access.WRITE, "redis-0", b"m:"),))],
    "owner": [prefix_role(b"m:", namespace="redis-0")],
    "subscriber": [Role(channels=(ChannelGrant(Access.READ, b"m:"),))],
    "publisher": [Role(channels=(ChannelGrant(Access.WRITE, b"m:"),))],
    "scripter": [SCRIPTS],
    "reading-scripter": [prefix_role(b"m:", Access.READ), SCRIPTS],
    "neighbour": [prefix_role(b"n:"), SCRIPTS],
    "elsewhere": [Role((KeyGrant(Access.ADMIN, "redis-1"), KeyGrant(Access.ADMIN, "default"))), SCRIPTS],
    "database-admin": [Role((KeyGrant(Access.ADMIN, "redis-0"),))],
    **{role: [role] for role in ("readonly", "readwrite", "monitor", "operator", "backup", "admin")},
}
"""The roles of one user of each kind. The commands below use keys and channels that begin with `m:`, in database 0."""

ALL = {"readwrite", "admin"}
READERS = ALL | {"reader", "owner", "reading-scripter", "database-admin", "readonly"}
WRITERS = ALL | {"writer", "owner", "database-admin"}
SCRIPTERS = ALL | {"scripter", "reading-scripter", "neighbour", "elsewhere"}

MATRIX: list[tuple[set[str], str]] = [
    ({*KINDS, "anonymous"}, "AUTH a b; HELLO 2 AUTH a b; QUIT; RESET"),
    (
        set(KINDS),
        "ACL WHOAMI; PING; ECHO a; TIME; ROLE; WAIT 0 0; SELECT 1; INFO; CONFIG GET *; MULTI; EXEC; DISCARD; UNWATCH;"
        "WAITAOF 1 0 0;"
        "CLIENT ID; CLIENT GETNAME; CLIENT SETNAME a; CLIENT SETINFO lib-name a; CLIENT NO-EVICT on;"
        "CLIENT NO-TOUCH on; CLUSTER MYSHARDID; OBJECT HELP; CLIENT INFO;"
        "CLIENT KILL ID 999999; CLIENT UNBLOCK 1; CLIENT REPLY ON; SLOWLOG GET; SLOWLOG LEN; SLOWLOG HELP;"
        "CLIENT TRACKING OFF; CLIENT CACHING YES; CLIENT GETREDIR; CLIENT TRACKINGINFO;"
        "CLIENT LIST; COMMAND; COMMAND INFO get; COMMAND COUNT; COMMAND LIST; COMMAND GETKEYS get a;"
        "UNSUBSCRIBE; PUNSUBSCRIBE; SUNSUBSCRIBE; PUBSUB CHANNELS; PUBSUB SHARDCHANNELS; PUBSUB NUMSUB a;"
        "PUBSUB SHARDNUMSUB a; PUBSUB NUMPAT; CLUSTER SLOTS; CLUSTER SHARDS; CLUSTER NODES; CLUSTER INFO; CLUSTER MYID;"
        "CLUSTER KEYSLOT a; READONLY; READWRITE; ASKING",
    ),
    (
        READERS,
        "GET K; MGET K L; STRLEN K; GETRANGE K 0 1; SUBSTR K 0 1; EXISTS K L; TOUCH K L; TYPE K; TTL K; PTTL K;"
        "GETBIT K 0; BITCOUNT K; BITPOS K 1; BITFIELD_RO K GET u8 0; PFCOUNT K L; LCS K L;"
        "EXPIRETIME K; PEXPIRETIME K; MEMORY USAGE K; OBJECT ENCODING K; OBJECT REFCOUNT K; WATCH K; DUMP K",
    ),
    (
        WRITERS,
        "SET K 1; SET K NX; SET K 1 ex 99; SET K 1 KEEPTTL; SETEX K 99 1; PSETEX K 99999 1; MSET K 1 L 2; DEL K L;"
        "UNLINK K L; EXPIRE K 99; PEXPIRE K 99999; EXPIREAT K 4000000000; PEXPIREAT K 4000000000000",
    ),
    (
        READERS & WRITERS,
        "SET K 1 GET; SET K 1 EX 99 nx; SET K 1 XX; GETSET K 1; SETNX K 1; MSETNX K 1 L 2; GETDEL K; GETEX K EX 99; INCR K;"
        "DECR K; INCRBY K 1; DECRBY K 1; INCRBYFLOAT K 1; APPEND K 1; SETRANGE K 0 1; PERSIST K; RENAME K L;"
        "SETBIT K 0 1; BITFIELD K SET u8 0 1; BITOP NOT L K; PFADD K a; PFMERGE K L;"
        "SET K 1 IFEQ 1; DELIFEQ K 1; MSETEX 2 K 1 L 2 NX EX 99;"
        "RENAMENX K L; COPY K L; EXPIRE K 99 GT; PEXPIRE K 99999 NX; EXPIREAT K 4000000000 LT;"
        "PEXPIREAT K 4000000000000 XX; RESTORE K 0 x; RESTORE-ASKING K 0 x",
    ),
    (
        READERS,
        "HGET K f; HMGET K f; HEXISTS K f; HSTRLEN K f; HLEN K; HGETALL K; HKEYS K; HVALS K; HRANDFIELD K; HSCAN K 0",
    ),
    (READERS, "LLEN K; LINDEX K 0; LRANGE K 0 1; LPOS K a"),
    (WRITERS, "LPUSH K a; RPUSH K a; LPUSHX K a; RPUSHX K a; LSET K 0 a; LTRIM K 0 1"),
    (
        READERS & WRITERS,
        "LPOP K; RPOP K; LMPOP 2 K L LEFT; LMOVE K L LEFT LEFT; RPOPLPUSH K L; LINSERT K AFTER a b; LREM K 0 a;"
        "BLPOP K L 0.001; BRPOP K L 0.001; BLMPOP 0.001 2 K L LEFT; BLMOVE K L LEFT LEFT 0.001; BRPOPLPUSH K L 0.001",
    ),
    (
        READERS,
        "SCARD K; SISMEMBER K m; SMISMEMBER K m; SMEMBERS K; SRANDMEMBER K; SSCAN K 0; SINTER K L; SUNION K L; SDIFF K L;"
        "SINTERCARD 2 K L; SORT K GET #; SORT_RO K",
    ),
    (READERS & WRITERS, "SADD K m; SREM K m; SPOP K; SMOVE K L m; SINTERSTORE L K; SUNIONSTORE L K; SDIFFSTORE L K"),
    (
        READERS,
        "ZCARD K; ZSCORE K m; ZMSCORE K m; ZRANK K m; ZREVRANK K m; ZRANDMEMBER K; ZSCAN K 0; ZRANGE K 0 1; ZREVRANGE K 0 1;"
        "ZRANGEBYSCORE K 0 1; ZREVRANGEBYSCORE K 1 0; ZRANGEBYLEX K - +; ZREVRANGEBYLEX K + -; ZCOUNT K 0 1; ZLEXCOUNT K - +;"
        "ZUNION 2 K L; ZINTER 2 K L; ZDIFF 2 K L; ZINTERCARD 2 K L",
    ),
    (
        READERS & WRITERS,
        "ZADD K 1 m; ZINCRBY K 1 m; ZREM K m; ZRANGESTORE L K 0 1; ZREMRANGEBYRANK K 0 1; ZREMRANGEBYSCORE K 0 1;"
        "ZREMRANGEBYLEX K - +; ZPOPMIN K; ZPOPMAX K; ZMPOP 2 K L MIN; BZPOPMIN K L 0.001; BZPOPMAX K 0.001;"
        "BZMPOP 0.001 1 K MIN; ZUNIONSTORE L 1 K; ZINTERSTORE L 1 K; ZDIFFSTORE L 1 K",
    ),
    (
        READERS,
        "GEOPOS K m; GEOHASH K m; GEODIST K m m; GEOSEARCH K FROMMEMBER m BYRADIUS 1 m; GEORADIUS K 0 0 1 m;"
        "GEORADIUS_RO K 0 0 1 m; GEORADIUSBYMEMBER K STORE 1 m; GEORADIUSBYMEMBER_RO K m 1 m",
    ),
    (READERS & WRITERS, "GEOADD K 0 0 m; GEOSEARCHSTORE L K FROMMEMBER m BYRADIUS 1 m; GEORADIUS K 0 0 1 m STORE L"),
    (READERS & WRITERS, "SORT K STORE L"),
    (WRITERS, "HMSET K f 1"),
    (READERS, "XLEN K; XRANGE K - +; XREVRANGE K + -; XREAD STREAMS K L 0 0; XINFO STREAM K; XINFO GROUPS K"),
    (WRITERS, "XADD K MAXLEN 5 * f 1"),
    (READERS & WRITERS, "XTRIM K MAXLEN 1; XDEL K 1; XDELEX K IDS 1 1; XACKDEL K g IDS 1 1; XSETID K 1"),
    (READERS & WRITERS, "LMOVEM K L LEFT LEFT; ZMOVE K L MIN; ZMOVEMEMBER K L MEMBERS 1 m"),
    (READERS, "XPENDING K g; XINFO CONSUMERS K g"),
    (
        READERS & WRITERS,
        "XGROUP CREATE K g 0; XGROUP SETID K g 0; XGROUP DESTROY K g; XGROUP CREATECONSUMER K g c; XGROUP DELCONSUMER K g c;"
        "XREADGROUP GROUP g c STREAMS K L > >; XACK K g 1; XCLAIM K g c 0 1; XAUTOCLAIM K g c 0 0",
    ),
    (READERS & WRITERS, "HSET K f 1; HSETNX K f 1; HDEL K f; HINCRBY K f 1; HINCRBYFLOAT K f 1"),
    (
        READERS & WRITERS,
        "HEXPIRE K 9 FIELDS 1 f; HPEXPIRE K 9 FIELDS 1 f; HEXPIREAT K 9 FIELDS 1 f; HPEXPIREAT K 9 FIELDS 1 f;"
        "HPERSIST K FIELDS 1 f; HGETEX K FIELDS 1 f; HSETEX K FIELDS 1 f 1; HGETDEL K FIELDS 1 f",
    ),
    (READERS, "HTTL K FIELDS 1 f; HPTTL K FIELDS 1 f; HEXPIRETIME K FIELDS 1 f; HPEXPIRETIME K FIELDS 1 f"),
    (
        READERS | {"neighbour"},
        "SCAN 0; KEYS *; RANDOMKEY; DBSIZE; CLUSTER COUNTKEYSINSLOT 1; CLUSTER GETKEYSINSLOT 1 1",
    ),
    (READERS | {"neighbour", "elsewhere"}, "PSUBSCRIBE __key*"),
    (READERS | {"neighbour"}, "SUBSCRIBE __keyevent@0__:set"),
    (ALL | {"database-admin"}, "FLUSHDB; SWAPDB 0 0"),
    (ALL, "SWAPDB 0 1; SWAPDB 1 0"),
    (ALL, "FLUSHALL; EVAL 'return 1' 1 K; EVALSHA SHA 1 K; FCALL f 1 K"),
    (ALL | {"reading-scripter"}, "EVAL_RO 'return 1' 1 K; EVALSHA_RO SHA 1 K; FCALL_RO f 1 K"),
    (ALL | {"reading-scripter", "neighbour"}, "EVAL 'return 1' 0; EVALSHA unknown 0"),
    (SCRIPTERS, "SCRIPT LOAD 'return 1'; SCRIPT EXISTS a; SCRIPT KILL; SCRIPT FLUSH"),
    (SCRIPTERS, "FUNCTION LOAD a; FUNCTION RESTORE a; FUNCTION DELETE a; FUNCTION FLUSH"),
    (SCRIPTERS, "FUNCTION LIST; FUNCTION DUMP; FUNCTION STATS; FUNCTION KILL"),
    (set(KINDS), "FUNCTION HELP"),
    (ALL | {"owner", "subscriber", "reading-scripter", "readonly"}, "SUBSCRIBE m:c; PSUBSCRIBE m:*; SSUBSCRIBE m:c"),
    (ALL | {"readonly"}, "PSUBSCRIBE m*; PSUBSCRIBE *; PSUBSCRIBE m[:]*; SUBSCRIBE m:c o:c"),
    (ALL | {"owner", "publisher"}, "PUBLISH m:c a; SPUBLISH m:c a"),
    (set(), "PUBLISH __keyevent@0__:del K; SPUBLISH __keyspace@0__:a del"),
    ({"database-admin", "admin"}, "CONFIG SET maxmemory 0; CONFIG SET MAXMEMORY-policy noeviction maxmemory 0"),
    ({"admin"}, "CONFIG SET maxmemory 0 notify-keyspace-events AKE; MONITOR"),
    (READERS, "MIGRATION READ K; MIGRATION EXPECT K 1"),
    ({"admin"}, "MIGRATION SEAL id unused; MIGRATION RENEW id 0; MIGRATION RELEASE id"),
    ({"operator", "admin"}, "CONFIG SET notify-keyspace-events AKE; SLOWLOG RESET"),
]
"""The kinds of users that may run each group of commands. K and L are keys of one slot, and SHA names `return 1`."""

CHANGING_THE_CONNECTION = (b"QUIT", b"RESET", b"SELECT", b"MULTI", b"WATCH", b"SUBSCRIBE", b"READONLY", b"MONITOR")
WORDS = {"K": b"m:{t}1", "L": b"m:{t}2", "SHA": b"e0e1f9fabfc9d4800c877a703b823ac0578ff8db"}
CASES = [
    ([WORDS.get(word, word.encode()) for word in shlex.split(line)], allowed)
    for allowed, lines in MATRIX
    for line in lines.split(";")
]


@pytest.fixture(scope="module")
def servers() -> SecuredServers:
    servers = SecuredServers()
    servers.by_node[servers.nodes[1]].services.topology.advertise("127.0.0.1:7404")
    for kind, roles in KINDS.items():
        servers.auth.add_user(kind, *roles)
    return servers


def refusal_of(wire: Wire, command: list[bytes]) -> str:
    """Returns the error with which `command` is refused for want of a right, or "" if it gets any other reply."""
    reply = wire.call(command)
    return reply if isinstance(reply, str) and ("NOPERM" in reply or "NOAUTH" in reply) else ""


@pytest.mark.parametrize("cluster_port", [False, True])
def test_every_command_is_in_the_matrix(servers: SecuredServers, cluster_port: bool) -> None:
    """A new command or subcommand fails here until `MATRIX` says who may run it."""
    table = servers.anonymous(cluster_port=cluster_port).connection.client.table
    commands = [each for top in table.commands.values() for each in (top, *top.subcommands.values())]
    missing = {each.name for each in commands if each.run or each.handler.serve} - {
        table.find(case).name for case, _ in CASES
    }
    assert [] == [name for name in missing if not name.endswith("|help")], "add these commands to MATRIX"


def test_a_command_that_declares_nothing_gets_the_strictest_right() -> None:
    """Without keys it is for administrators, and with keys a writing command must be allowed to read them too."""
    keyless, writing = RedisCommand("new", "readonly", NO_ARGUMENTS), RedisCommand("new", "write", KEY)
    assert (RequiredRight.ADMIN, RequiredRight.KEYS, [READ | WRITE]) == (
        keyless.needs,
        writing.needs,
        writing.access.bits,
    )


@pytest.mark.parametrize("cluster_port", [pytest.param(False, marks=pytest.mark.slow), True])
def test_each_command_is_allowed_to_exactly_the_users_with_its_right(
    servers: SecuredServers, cluster_port: bool
) -> None:
    """Every other user gets NOPERM with its name and the missing right, and a client without credentials gets NOAUTH."""
    wires: dict[str, Wire] = {}
    for command, allowed in CASES:
        refusals = {}
        for kind in ("anonymous", *KINDS):
            if kind not in wires:
                connect = servers.anonymous if kind == "anonymous" else partial(servers.signed_in, kind)
                wires[kind] = connect(cluster_port=cluster_port)
            refusals[kind] = refusal_of(wires[kind], command)
            assert kind == "anonymous" or not refusals[kind] or f": user {kind} may not " in refusals[kind]
            if command[0].endswith(CHANGING_THE_CONNECTION):
                wires.pop(kind).close()
        if b"CLUSTER" in command and not cluster_port:
            assert {*KINDS} == {kind for kind, refusal in refusals.items() if not refusal}, "the command is disabled"
        else:
            assert allowed == {kind for kind, refusal in refusals.items() if not refusal}, command
        assert not refusals["anonymous"] or refusals["anonymous"].endswith("NOAUTH Authentication required.")


@pytest.mark.slow
def test_a_script_needs_the_rights_of_each_command_that_it_calls(servers: SecuredServers) -> None:
    """A command on undeclared keys, or a PUBLISH, is allowed in a script exactly if it is allowed outside."""
    table, source = servers.anonymous().connection.client.table, b"return redis.pcall(unpack(ARGV))"
    anchor = Role((KeyGrant(Access.READ, "*", b"own"), KeyGrant(Access.WRITE, "*", b"own")))
    for kind in ("none", "reader", "writer", "publisher"):
        wire = servers.signed_in(f"{kind}-in-script", *KINDS[kind], anchor, SCRIPTS)
        for command, allowed in CASES:
            if table.find(command).run and "noscript" not in table.find(command).flags:
                reply = wire.call([b"EVAL", source, b"1", b"own{t}", *command])
                # Each of these users may read `own`, and so may list keys.
                refused = kind not in allowed and not table.find(command).lists_keys
                may_call = wire.call([b"EVAL", b"return redis.acl_check_cmd(unpack(ARGV))", b"0", *command])
                assert refused == (may_call is None), (kind, command)
                assert refused == ("ACL failure in script" in str(reply)), (kind, command)


def test_flushing_needs_its_own_right_besides_writing(servers: SecuredServers) -> None:
    """A writer of all keys is refused every way to empty a database, except in the one for which it has `flush`."""
    flusher = prefix_role(b"", Access.FLUSH, namespace="redis-1")
    wire = servers.signed_in("careful", prefix_role(b""), flusher, SCRIPTS)
    in_script = [b"EVAL", b"return redis.call('flushdb')", b"0"]
    assert b"OK" == wire.call("SET kept 1")
    for command in ("FLUSHDB", "FLUSHALL ASYNC", "SWAPDB 1 0", in_script):
        assert "may not flush namespace 'redis-0' (`raftcache auth role grant" in wire.call(command)
        assert "may not flush" in str(wire.pipeline("MULTI", command, "EXEC"))
    assert [b"1", b"OK", b"OK"] == wire.pipeline("GET kept", "SELECT 1", "FLUSHDB")
    assert "may not" not in str(wire.call(in_script))
    replies = servers.signed_in("flusher", flusher).pipeline("SELECT 1", "GET k", "SET k 1", "FLUSHDB")
    assert ["NOPERM"] * 3 == [reply.split()[0] for reply in replies[1:]]


def test_each_key_of_a_command_is_checked_for_what_is_done_to_it(servers: SecuredServers) -> None:
    """A foreign key is found at any position, also among many; COPY only reads its source, RENAME only writes its target."""
    wire = servers.signed_in(
        "mixed", prefix_role(b"m:"), prefix_role(b"r:", Access.READ), prefix_role(b"w:", Access.WRITE)
    )
    assert [b"OK", b"OK", 0] == wire.pipeline("SET m:{t} 1", "RENAME m:{t} w:{t}", "COPY r:{t} m:{t}")
    refused = [
        "RENAME r:{t} m:{t}",
        "RENAME w:{t} m:{t}",
        "COPY w:{t} m:{t}",
        "COPY m:{t} r:{t}",
        "MGET m:a w:a",
        "DEL m:a r:a",
    ]
    refused.append("MSET " + "m:many 1 " * 500 + "o:a 1")
    assert ["NOPERM"] * len(refused) == [reply.split()[0] for reply in wire.pipeline(*refused)]
    assert 0 == wire.call("EXISTS m:many")


SOURCES_AND_TARGETS = [
    (
        "rw w",
        "RENAME S T; SMOVE S T m; LMOVE S T LEFT LEFT; RPOPLPUSH S T; BLMOVE S T LEFT LEFT 0.001; BRPOPLPUSH S T 0.001",
    ),
    (
        "r w",
        "SINTERSTORE T K S; SUNIONSTORE T K S; SDIFFSTORE T K S; ZUNIONSTORE T 2 K S; ZINTERSTORE T 2 K S;"
        "ZDIFFSTORE T 2 K S; ZRANGESTORE T S 0 1; SORT S STORE T; BITOP AND T K S;"
        "GEOSEARCHSTORE T S FROMMEMBER m BYRADIUS 1 m; GEORADIUS S 0 0 1 m STORE K STOREDIST T;"
        "GEORADIUSBYMEMBER S STORE 1 m STORE T",
    ),
    ("r rw", "COPY S T; PFMERGE T K S"),
    ("rw rw", "MSETEX 2 S 1 T 1; RENAMENX S T; LMPOP 2 S T LEFT; ZMPOP 2 S T MIN; BLPOP S T 0.001; BZPOPMIN S T 0.001"),
]
"""The access that each group of commands needs to its source S and to its target T."""


def test_a_source_and_a_target_each_need_their_own_right(servers: SecuredServers) -> None:
    """A user who may only read one key and only write another can neither change the first nor copy the second."""
    roles = prefix_role(b"rw:"), prefix_role(b"r:", Access.READ), prefix_role(b"w:", Access.WRITE)
    wire = servers.signed_in("mover", *roles)
    for needed, lines in SOURCES_AND_TARGETS:
        source_needs, target_needs = needed.split()
        for line, source, target in product(lines.split(";"), ("r", "w", "rw"), ("r", "w", "rw")):
            keys = {"S": f"{source}:{{t}}s", "T": f"{target}:{{t}}t", "K": "rw:{t}k"}
            command = [keys.get(word, word).encode() for word in line.split()]
            assert (source_needs in source and target_needs in target) == (not refusal_of(wire, command)), command


@pytest.mark.slow
@pytest.mark.interpreted
def test_commands_use_only_the_keys_that_they_declare(servers: SecuredServers, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in CVE-2023-41053, a command could otherwise reach a key that was never checked."""
    wire, used = servers.signed_in("admin"), list[tuple[bytes, bool]]()
    for name in ("_entry", "put", "delete", "set_expiry"):

        def spy(
            view: SlotView,
            key: bytes,
            *rest: object,
            name: str = name,
            plain: object = getattr(SlotView, name),
            **options: bool,
        ) -> object:
            used.append((key, name != "_entry"))
            return plain(view, key, *rest, **options)

        monkeypatch.setattr(SlotView, name, spy)
    for arguments, _ in CASES:
        command = wire.connection.client.table.find(arguments)
        if command.needs is RequiredRight.KEYS and command.handler.serve is None:
            wire.pipeline(["SET", WORDS["K"], "1", "EX", "50"], ["DEL", WORDS["L"]])
            used.clear()
            # Two commands together run on the view, and not on their fast paths.
            wire.pipeline("MULTI", arguments, ["TYPE", WORDS["K"]], "EXEC")
            declared = dict(zip(command.keys(arguments), command.access.bits * 2, strict=False))
            assert used[:-1], arguments
            assert [] == [key for key, wrote in used if key not in declared or (wrote and not declared[key] & WRITE)]


def test_a_user_who_only_writes_learns_no_value_or_ttl(servers: SecuredServers) -> None:
    """Each command that such a user may run has the same reply, whatever the key holds."""
    admin, writer = servers.signed_in("admin"), servers.signed_in("writer")
    for command, allowed in CASES:
        if allowed == WRITERS:
            replies = []
            for stored in (["7"], ["other text", "EX", "5000"]):
                admin.pipeline(["SET", WORDS["K"], *stored], ["SET", WORDS["L"], *stored])
                replies.append(writer.call(command))
            assert replies[0] == replies[1], command
