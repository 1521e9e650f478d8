"""Calls beyond a size limit are reported as events, whatever their protocol and wherever they are refused."""

from dataclasses import replace

import grpc
import pytest

from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.v1 import kv_pb2
from tests.framework.gateway.grpc_server import serving
from tests.framework.gateway.memory_node import MemoryNode
from tests.framework.gateway.redis_servers import RedisServers, SecuredServers, Words, script

SMALL = LimitsSection(value_bytes_max=1_000, batch_reply_bytes_max=2_000)
HALF = bytes(600)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ([[b"SET", b"k", 2 * HALF]], [("limits.value_bytes_max", "redis.set")]),
        (["MULTI", *[[b"APPEND", b"k", HALF]] * 2, "EXEC"], [("limits.value_bytes_max", "redis.exec")]),
        ([[b"SET", b"k", HALF], "MGET k k k k"], [("limits.batch_reply_bytes_max", "redis.mget")]),
        ([script("redis.pcall('setrange', 'k', 1000, 'x')", "k")], [("limits.value_bytes_max", "redis.eval")]),
        (["INCRBY k one", "limits.of_my_own_max"], []),
    ],
    ids=["at the client's node", "at the leader", "reply", "script", "other errors"],
)
def test_a_redis_command_is_reported_once(commands: list[Words], expected: list[tuple[str, str]]) -> None:
    """The event names the setting and the command."""
    servers = RedisServers(limits=SMALL)
    servers.connect().pipeline(*commands)
    events = [event for node in servers.nodes for event in node.observer.of("call_too_large")]
    assert expected == [(event["reason"], event["command"]) for event in events]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "settings", "expected"),
    [
        ("while true do end", RedisSection(script_cpu_ms=20), "redis.script_cpu_ms"),
        (
            "local s = 'x' while true do s = s .. s end",
            RedisSection(script_memory_bytes=16 << 20),
            "redis.script_memory_bytes",
        ),
    ],
    ids=["CPU time", "memory"],
)
def test_a_stopped_script_is_reported(source: str, settings: RedisSection, expected: str) -> None:
    """That holds inside a transaction too."""
    servers = RedisServers(1, settings=settings)
    servers.connect(servers.nodes[1]).pipeline(script(source, "k"), "MULTI", script(source, "k"), "EXEC")
    events = [(event["reason"], event["command"]) for event in servers.nodes[1].observer.of("call_too_large")]
    assert [(expected, "redis.eval"), (expected, "redis.exec")] == events


def test_a_command_that_ends_its_connection_is_reported_with_its_user() -> None:
    """A client that has not signed in can cause no such event."""
    servers = SecuredServers()
    for wire in (servers.anonymous(), servers.signed_in("ada", "readwrite")):
        wire.connection.data_received(b"*1\r\n$999999999\r\n")
        servers.nodes.run()
    last = servers.nodes[1].observer.of("call_too_large")
    assert [("ada", "redis-0")] == [(event["user"], event["namespace"]) for event in last]


@pytest.mark.parametrize(
    ("size", "is_batch", "namespace"), [(1_001, False, "default"), (1_001, True, "default"), (600_000, False, "")]
)
async def test_a_grpc_call_is_reported(size: int, is_batch: bool, namespace: str) -> None:
    """The namespace is unknown only if the request is too large to be read."""
    node, events = MemoryNode(), list[dict[str, str]]()
    gateway = replace(node.gateway(value_bytes_max=1_000), on_event=lambda _, **fields: events.append(fields))
    bench, put = await serving(node=node, gateway=gateway), kv_pb2.PutRequest(key=b"k", value=bytes(size))
    if is_batch:
        await bench.kv.Batch(kv_pb2.BatchRequest(operations=[kv_pb2.Operation(put=put)]))
    else:
        with pytest.raises(grpc.aio.AioRpcError):
            await bench.kv.Put(put)
    await bench.stop()
    command = "Batch" if is_batch else "Put"
    assert [{"reason": "limits.value_bytes_max", "command": command, "user": "", "namespace": namespace}] == events
