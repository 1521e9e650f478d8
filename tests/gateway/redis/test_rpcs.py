"""The RPCs of a running Redis server, fed with requests that no correct node sends."""

from msgspec import msgpack

from raftcache.errors import InvalidRequest, RaftCacheError
from raftcache.gateway.redis import rpcs
from raftcache.model.ids import NodeId
from tests.framework.gateway.redis_servers import REDIS_RPCS, RedisServers

GARBAGE = (None, -1, "x", [], [[]], {}, [[], True], [b"no kind", b"*", [], [], True], [99, 1, 0, [], []])


def test_every_rpc_is_served_and_survives_garbage() -> None:
    """Each request gets one outcome, and bytes that are no MessagePack are refused by every typed RPC."""
    servers = RedisServers(1)
    node = servers.nodes.lead()
    for name, rpc in REDIS_RPCS.items():
        for payload in (b"\xc1", *map(msgpack.encode, GARBAGE)):
            outcomes: list[bytes | RaftCacheError] = []
            node.server.env.rpc.on_request(NodeId(9), rpc.number, payload, outcomes.append)
            servers.nodes.run()
            assert 1 == len(outcomes), name
            assert "does not serve" not in str(outcomes[0]), name
            if payload == b"\xc1" and rpc is not rpcs.LEADER_CALL:
                assert isinstance(outcomes[0], InvalidRequest), name
    assert 1 == servers.connect(node).call("HSET h f v")
