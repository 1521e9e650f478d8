"""MIGRATION SEAL, RENEW and RELEASE, which make namespaces read-only for all clients but one."""

from dataclasses import fields
from functools import partial

import pytest
from click.testing import CliRunner

from raftcache.auth.login import Login
from raftcache.auth.table import AuthTable
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.catalog.seals import SEAL_SECONDS
from raftcache.cli.cluster.namespace import namespace
from raftcache.clock import NS_PER_SECOND
from raftcache.config.settings import RedisSection
from raftcache.errors import InvalidRequest, PermissionDenied, ReadOnly
from raftcache.gateway.redis.rpcs import LEADER_CALL
from raftcache.model.ids import CATALOG_SHARD
from raftcache.shard.request import failure_of
from raftcache.statemachine import operations as ops
from raftcache.statemachine.operations.internal.system import SystemOperation
from raftcache.statemachine.operations.operation import ReadOperation
from raftcache.statemachine.tables.namespaces import Eviction
from tests.framework.cli.in_process_admin import serve_admin_calls
from tests.framework.gateway.redis_servers import BOTH_KINDS, RedisServers, SecuredServers, Wire, Words
from tests.framework.nodes.cluster import SHARD, administer

LIBRARY = [b"FUNCTION", b"LOAD", b"#!lua name=lib\nredis.register_function('f', function() return 1 end)"]
REFILL = ("MULTI", "FLUSHALL", "SET new 1", "EXEC")


def sealed(servers: RedisServers, *names: str) -> tuple[Wire, Wire]:
    """Writes the key `k`, and seals `names`. Returns the holder of the seal `id`, and a client of the last node."""
    holder, other = servers.connect(servers.nodes[1]), servers.connect(list(servers.nodes)[-1])
    assert [b"OK", 1] == holder.pipeline("SET k 1", " ".join(["MIGRATION SEAL id", *names]))
    return holder, other


def is_refused(wire: Wire, *commands: Words) -> bool:
    return "READONLY You can't write" in str(wire.pipeline(*commands)[-1])


def run_detached(servers: RedisServers, login: Login, command: str, token: str = "") -> list[bytes]:
    call = servers.by_node[servers.nodes[1]].run_commands(login, "redis-0", [command.encode().split()], token)
    return administer(servers.nodes, call)


def wait(servers: RedisServers, seconds: float) -> None:
    for _ in range(int(seconds * NS_PER_SECOND / servers.nodes.settings.raft.tick_ns)):
        servers.tick()


# --- What a seal refuses ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@BOTH_KINDS
def test_other_clients_can_only_read(kind: str) -> None:
    """Each path of a Redis write ends with READONLY, and no key or library has changed afterwards."""
    _, other = sealed(RedisServers(kind=kind))
    script = [b"EVAL", b"return redis.call('del', KEYS[1])", b"1", b"k"]
    singles = ["SET k 2", "INCR k", "DEL k", "EXPIRE k 1", "GETDEL k", "HSET h f 1", "MSET k 2 l 2", "BLPOP q 0"]
    changes = ["FLUSHDB", "FLUSHALL", "SWAPDB 0 1", "SWAPDB 1 2", "CONFIG SET maxmemory-policy allkeys-lru"]
    for command in [*singles, script, *changes, LIBRARY]:
        assert is_refused(other, command), command
    assert is_refused(other, "MULTI", "GET k", "SET k 2", "EXEC")
    assert kind == "sharded" or is_refused(other, *REFILL)
    replies = other.pipeline("SET k 2", "SET l 2", "GET k", "HSET h f 1", "TTL k", "PFCOUNT p", "DBSIZE")
    assert [b"1", -1, 0, 1] == [reply for reply in replies if not str(reply).startswith("READONLY")]
    reading = [b"EVAL_RO", b"return redis.call('get', KEYS[1])", b"1", b"k"]
    assert [b"1", [], 0] == other.pipeline(reading, "FUNCTION LIST", "PUBLISH c m")


@pytest.mark.slow
def test_the_holder_can_use_every_kind_of_write() -> None:
    """That includes a refill, which writes to a namespace of another name, and WATCH, which must still abort."""
    holder, _ = sealed(RedisServers(1))
    assert [b"OK", b"OK", 3, 1, b"lib"] == holder.pipeline("SET k 2", "SET l 2", "INCR k", "HSET h f 1", LIBRARY)
    assert [None, b"4"] == holder.pipeline("WATCH k", "SET k 4", "MULTI", "SET k 5", "EXEC", "GET k")[-2:]
    assert [b"OK", b"OK"] == holder.pipeline(*REFILL)[-1]
    assert [b"OK", 0, b"OK", b"1", b"OK"] == holder.pipeline("SWAPDB 0 1", "DBSIZE", "SELECT 1", "GET new", "FLUSHDB")


@pytest.mark.slow
def test_a_waiting_pop_takes_nothing_from_the_holder() -> None:
    """A worker that was blocked before the seal gets READONLY when an element arrives."""
    servers = RedisServers()
    worker = servers.connect()
    worker.send("BLPOP q 0")
    servers.tick()
    holder, _ = sealed(servers)
    assert 1 == holder.call("RPUSH q job")
    assert str(worker.replies(1)[0]).startswith("READONLY")
    assert 1 == holder.call("LLEN q")


def test_a_seal_covers_only_its_names() -> None:
    """Other databases and the libraries stay writable, the holder has no access to them, and may not be joined."""
    holder, other = sealed(RedisServers(1), "redis-0")
    assert [b"OK", b"OK", b"OK", b"lib"] == other.pipeline("SELECT 1", "SET k 2", "FLUSHDB", LIBRARY)
    assert is_refused(holder, "SELECT 1", "SET k 2")
    assert [0, 0, 1] == other.pipeline("MIGRATION SEAL b", "MIGRATION SEAL b x redis-0", "MIGRATION SEAL b redis-1")


@pytest.mark.slow
@pytest.mark.parametrize("bytes_max", [0, 1 << 20])
def test_a_database_that_is_created_later_is_sealed(bytes_max: int) -> None:
    """A read may create it, with the node's defaults, but nobody may give it a policy."""
    holder, other = sealed(RedisServers(1, settings=RedisSection(database_bytes_max=bytes_max)))
    assert [b"OK", None] == other.pipeline("SELECT 1", "GET k")
    assert is_refused(other, "SET k 2")
    assert is_refused(other, "SELECT 2", "SET k 2")
    assert is_refused(other, "SELECT 3", "CONFIG SET maxmemory-policy allkeys-lru")
    assert [b"OK", b"OK"] == holder.pipeline("SELECT 2", "SET k 2")


@pytest.mark.slow
@pytest.mark.parametrize("commands", [("SELECT 0", "FLUSHDB"), ("FLUSHALL",), REFILL])
def test_a_refused_flush_leaves_no_trace(commands: tuple[str, ...]) -> None:
    """It is not reported as a flush, and suspends no database that has no seal."""
    servers = SecuredServers()
    node, admin = servers.nodes[1], servers.nodes[1].administration.namespaces
    wire = servers.signed_in("ada", "admin")
    administer(servers.nodes, admin.create("sharded", NamespaceChange()))
    administer(servers.nodes, admin.replace("redis-0", replacement="sharded", old_name="old"))
    assert 1 == servers.signed_in("holder", "admin").call("MIGRATION SEAL id redis-0")
    wire.pipeline("SELECT 1", "SET k 1")
    assert is_refused(wire, *commands)
    assert ([], set()) == (node.observer.of("namespace_flushed"), node.engine.metadata.namespaces.suspensions())


def test_a_quota_may_change_unless_that_evicts_keys() -> None:
    """An operator can give a full destination more space."""
    servers = RedisServers(1)
    servers.connect(servers.nodes[1]).pipeline("SELECT 1", "CONFIG SET maxmemory 2mb maxmemory-policy allkeys-lru")
    admin = servers.nodes[1].administration.namespaces
    administer(servers.nodes, admin.change("redis-1", NamespaceChange(keys_max=2)))
    _, other = sealed(servers)
    assert [b"OK"] * 3 == other.pipeline("CONFIG SET maxmemory 1mb", "SELECT 1", "CONFIG SET maxmemory 3mb")
    assert is_refused(other, "CONFIG SET maxmemory 1mb")
    with pytest.raises(ReadOnly):
        administer(servers.nodes, admin.change("redis-1", NamespaceChange(keys_max=1)))


def test_every_operation_that_changes_a_namespace_is_refused() -> None:
    """A new operation fails here until it has an example, or a reason why it may pass."""
    servers = RedisServers(1)
    sealed(servers, "default")
    nodes, put = servers.nodes, ops.Put(b"k", b"v")
    writes = [
        put,
        ops.Delete(b"k"),
        ops.Append(b"k", b"v"),
        ops.CompareAndSwap(b"k", None, b"v"),
        ops.Increment(b"k", 1),
        ops.Touch(b"k", 1),
        ops.PutCollection(b"k", b"", []),
        ops.PutMany([b"k"], [b"v"], 0, 0),
        ops.DeleteMany([b"k"], 1, 0),
        ops.Transaction((), (), (put,)),
        ops.GrantLease(b"k", 1000),
        ops.Lock(b"k", 1000),
        ops.LoadKeys(0, 1, [], [], 0),
        ops.LoadPages(0, 1, [], [], []),
        ops.Restore(1, [], 0),
    ]
    of_nodes = (SystemOperation, ops.MaintenanceOperation, ops.SplitOperation, ops.OptimisticCommit, ops.CommitPart)
    reads = (ReadOperation, ops.Get, ops.TimeToLive, ops.GetLease, ops.ObserveLock)
    for kind in set(ops.OPERATION_BY_TAG.values()) - set(map(type, writes)):
        assert issubclass(kind, of_nodes + reads) or "namespace" not in [each.name for each in fields(kind)], kind
    for write in writes:
        assert ReadOnly is type(failure_of(nodes.ask(nodes[1], write, shard=SHARD).reply)), write
    assert failure_of(nodes.get(nodes[1], b"k").reply) is None


def test_administrators_cannot_take_a_sealed_namespace_away() -> None:
    """A conversion and a restore end with a replacement, which is refused in both directions."""
    servers = RedisServers(1)
    _, other = sealed(servers)
    admin = servers.nodes[1].administration.namespaces
    administer(servers.nodes, admin.create("spare", NamespaceChange()))
    for call in (
        lambda: admin.drop("redis-0"),
        lambda: admin.replace("redis-0", replacement="spare", old_name="old"),
        lambda: admin.replace("redis-1", replacement="spare", old_name="old"),
        lambda: admin.replace("spare", replacement="redis-0", old_name="old"),
        lambda: admin.change("redis-0", NamespaceChange(default_ttl_ms=1)),
        lambda: admin.create("redis-1", NamespaceChange(default_ttl_ms=1)),
        lambda: admin.create("redis-1", NamespaceChange(eviction=Eviction.LRU)),
    ):
        with pytest.raises(ReadOnly):
            administer(servers.nodes, call())
    assert b"1" == other.call("GET k")


@pytest.mark.slow
def test_no_restore_of_the_whole_cluster_begins() -> None:
    """Even an empty destination stays open, so its holder can go on."""
    servers = RedisServers(1)
    holder, _ = sealed(servers, "redis-0")
    holder.call("DEL k")
    backups = servers.nodes[1].administration.backups
    with pytest.raises(ReadOnly):
        administer(servers.nodes, backups.begin_restore(1, revision=1, saved_ms=0, auth=AuthTable()))
    assert b"OK" == holder.call("SET k 2")


# --- Stale nodes and late writes --------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("command", ["SET k 2", "INCRBYFLOAT k 1"])
def test_a_write_that_was_admitted_before_the_seal_has_no_effect_after_it(command: str) -> None:
    """The shard refuses it, because its node has checked it against an older list."""
    servers = RedisServers()
    nodes = servers.nodes
    nodes.make_leader(nodes[1])
    other = servers.connect(nodes[3])
    assert [b"OK", b"0"] == [other.call("SET k 0"), other.call("INCRBYFLOAT k 0")]
    nodes.hold_calls = lambda call: call.origin is nodes[3]
    other.send(command)
    nodes.run()
    late, nodes.hold_calls = list(nodes.held), lambda call: False
    holder, _ = sealed(servers)
    for call in late:
        nodes.let_go(call)
    assert late
    assert str(other.replies(1)[0]).startswith("READONLY")
    assert b"1" == holder.call("GET k")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["MIGRATION RENEW id 1", "MIGRATION RELEASE id"])
def test_a_late_write_of_the_holder_has_no_effect(change: str) -> None:
    """A higher generation disowns it, and so does the end of the seal."""
    servers = RedisServers()
    nodes = servers.nodes
    nodes.make_leader(nodes[2])
    earlier, later = sealed(servers)
    nodes.hold_calls = lambda call: call.kind == LEADER_CALL.number
    earlier.send("SET k late")
    nodes.run()
    (late,), nodes.hold_calls = nodes.held, lambda call: False
    assert int("RENEW" in change) == later.call(change)
    nodes.let_go(late)
    assert str(earlier.replies(1)[0]).startswith("READONLY")
    assert is_refused(earlier, "FLUSHDB")
    assert [b"1", b"OK"] == later.pipeline("GET k", "SET k 2")


@pytest.mark.slow
def test_a_renewal_in_the_background_does_not_lower_the_generation() -> None:
    """That would let the disowned writes in again, and shut out the current ones."""
    earlier, later = sealed(RedisServers(1))
    assert [1, 1] == [later.call("MIGRATION RENEW id 1"), earlier.call("MIGRATION RENEW id 0")]
    assert is_refused(earlier, "SET k 2")
    assert b"OK" == later.call("SET k 3")


@pytest.mark.slow
def test_no_node_refuses_a_write_after_the_release() -> None:
    """Applications may start as soon as the follower has ended."""
    servers = RedisServers(5)
    holder, _ = sealed(servers)
    assert 0 == holder.call("MIGRATION RELEASE id")
    assert [{}] * 5 == [node.engine.metadata.seals for node in servers.nodes]
    assert [2, 3, 4, 5, 6] == [servers.connect(node).call("INCR k") for node in servers.nodes]
    assert [0, 7] == holder.pipeline("MIGRATION RELEASE id", "INCR k")


# --- The lapse --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_seal_lapses_for_good_unless_it_is_renewed() -> None:
    """Its holder can then change nothing, even if it has already sent the commands behind its renewal."""
    servers = RedisServers(1)
    holder, other = sealed(servers)
    wait(servers, SEAL_SECONDS - 1)
    assert 1 == holder.call("MIGRATION RENEW id 0")
    wait(servers, SEAL_SECONDS - 1)
    assert is_refused(other, "SET k 2")
    wait(servers, 2)
    assert [b"OK", 0] == [other.call("SET k 2"), holder.call("MIGRATION RENEW id 0")]
    for commands in (["SET k 3"], ["FLUSHDB"], ["SWAPDB 0 1"], [LIBRARY], REFILL):
        assert is_refused(holder, *commands), commands
    assert b"2" == other.call("GET k")


@pytest.mark.slow
def test_a_seal_with_an_earlier_id_gets_its_full_time() -> None:
    """The catalog's leader forgets when it has first seen a released seal."""
    servers = RedisServers(1)
    holder, other = sealed(servers)
    wait(servers, SEAL_SECONDS - 1)
    assert 0 == holder.call("MIGRATION RELEASE id")
    wait(servers, 2)
    assert 1 == holder.call("MIGRATION SEAL id")
    wait(servers, 2)
    assert is_refused(other, "SET k 2")


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["no quorum", "new leader", "restart", "pause"])
def test_a_seal_outlasts_trouble_in_the_cluster(trouble: str) -> None:
    """The time in which its holder could not renew it does not count."""
    servers = RedisServers()
    nodes = servers.nodes
    nodes.make_leader(nodes[1], CATALOG_SHARD)
    sealed(servers)
    wait(servers, SEAL_SECONDS - 8)
    stopped = {"no quorum": [nodes[2], nodes[3]], "restart": list(nodes)}.get(trouble, [])
    for node in stopped:
        node.crash()
        servers.drop_timers(node)
    if trouble == "new leader":
        nodes.make_leader(nodes[2], CATALOG_SHARD)
    elif trouble == "pause":
        for node in nodes:
            node.clock.advance_ns(SEAL_SECONDS * NS_PER_SECOND)
    wait(servers, 2 if trouble == "pause" else 15)
    for node in stopped:
        node.start()
        servers.attach(node)
    wait(servers, 4)
    wire = servers.connect(nodes[3])
    assert is_refused(wire, "SET k 2")
    assert 1 == wire.call("MIGRATION RENEW id 0")


@pytest.mark.slow
def test_a_renewal_concerns_only_the_catalog() -> None:
    """It reports no event, and adds no entry to a shard's log."""
    servers = RedisServers()
    holder, _ = sealed(servers)
    wait(servers, 4)

    def state() -> list[object]:
        return [(len(each.observer.names()), each.replica().machine.applied_index) for each in servers.nodes]

    before = state()
    for _ in range(3):
        assert 1 == holder.call("MIGRATION RENEW id 0")
        wait(servers, 1)
    assert before == state()


# --- Operators --------------------------------------------------------------------------------------------------------


def test_the_command_waits_for_its_feature_level() -> None:
    """A node of the previous release would drop a seal from the metadata, and does not know the command."""
    servers = RedisServers(1, feature_level=2)
    wire = servers.connect(servers.nodes[1])
    for command in ("SEAL id", "RENEW id 1", "RELEASE id", "EXPECT k", "READ k"):
        assert "`raftcache cluster upgrade`" in wire.call(f"MIGRATION {command}"), command
    with pytest.raises(InvalidRequest):
        run_detached(servers, Login(""), "MIGRATION SEAL id")
    assert {} == servers.nodes[1].engine.metadata.seals


def test_bad_arguments_seal_nothing() -> None:
    """Ids and names are stored in the cluster metadata, so they are checked."""
    wire = (servers := RedisServers(1)).connect(servers.nodes[1])
    for command in ("SEAL a:b", f"SEAL {'a' * 65}", "SEAL id Upper", f"SEAL id{' name' * 65}", "RENEW id x"):
        assert str(wire.call(f"MIGRATION {command}")).startswith("ERR"), command
    assert {} == servers.nodes[1].engine.metadata.seals


def test_only_an_administrator_can_seal_by_an_admin_call() -> None:
    """The token of the seal then lets an admin call write, and the seal and its release are audited, unlike a refusal."""
    servers = SecuredServers()
    writer, admin = servers.auth.add_user("writer", "readwrite"), servers.auth.add_user("ada", "admin")
    run = partial(run_detached, servers)
    with pytest.raises(PermissionDenied):
        run(writer, "MIGRATION SEAL id")
    assert [b":1\r\n", b":0\r\n"] == run(admin, "MIGRATION SEAL id") + run(admin, "MIGRATION SEAL refused")
    for token in ("", "id:1", "other:0"):
        with pytest.raises(ReadOnly):
            run(admin, "SET k 1", token)
    assert [b"+OK\r\n", b":0\r\n"] == run(admin, "SET k 1", "id:0") + run(admin, "MIGRATION RELEASE id")
    audited = [each for each in servers.audited("change") if each[1].startswith("redis.migration") and each[0] == "ada"]
    assert [("ada", f"redis.migration|{action}", "ok") for action in ("seal", "release")] == audited


@pytest.mark.slow
def test_the_list_of_namespaces_shows_a_seal(monkeypatch: pytest.MonkeyPatch) -> None:
    """An operator who sees READONLY finds the reason there."""
    servers = RedisServers(1)
    sealed(servers)
    serve_admin_calls(servers, monkeypatch)
    last = CliRunner().invoke(namespace, ["list"], catch_exceptions=False).output.splitlines()[-1]
    assert ("sealed,", "redis-0") == (last.split()[0], last.split()[-1])
