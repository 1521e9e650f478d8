"""Blocked clients wait on while their shard is split."""

import pytest

from tests.framework.gateway.blocked_clients import assert_nothing_waits, block, pass_ticks
from tests.framework.gateway.split_servers import SplitServers
from tests.framework.nodes.cluster import SHARD


@pytest.mark.slow
def test_blocked_clients_keep_their_order_through_two_splits() -> None:
    """Elements that arrive before their node has registered them with the new shards wake them too."""
    servers = SplitServers(kind="sharded")
    nodes, pusher = servers.nodes, servers.connect()
    pusher.call("XADD stream 1-1 old entry")
    waiters = []
    for node, command in [(3, "BLPOP foo 0"), (1, "BLPOP foo 0"), (2, "BZPOPMIN bar 0")]:
        waiters.append(block(servers.connect(nodes[node]), command))
        pass_ticks(servers, 1)
    reader = block(servers.connect(), "XREAD BLOCK 0 STREAMS stream $")
    servers.split_twice()
    pusher.pipeline("ZADD bar 1 member", "XADD stream 2-1 new entry")
    assert [[b"bar", b"member", b"1"]] == waiters[2].replies(1)
    assert [[[b"stream", [[b"2-1", [b"new", b"entry"]]]]]] == reader.replies(1)
    pass_ticks(servers, 2)
    for waiter, element in zip(waiters, [b"a", b"b"], strict=False):
        pusher.call([b"RPUSH", b"foo", element])
        assert [[b"foo", element]] == waiter.replies(1)
    assert_nothing_waits(servers)


def test_a_blocked_client_is_woken_before_the_catalog_has_recorded_the_split() -> None:
    """The cluster metadata does not change while the catalog cannot be reached."""
    servers = SplitServers(kind="sharded")
    nodes, pusher = servers.nodes, servers.connect()
    waiter = block(servers.connect(nodes[3]), "BLPOP foo 0")
    servers.close_shard()
    nodes[2].engine.topology.splitter._recording.add(SHARD)  # As if its update of the metadata got no response.
    listed = nodes[3].engine.metadata
    servers.by_node[nodes[3]]._blocked._epoch = listed.epoch  # As if its timer had run during the copy.
    servers.release_held()
    pusher.call("RPUSH foo a")
    assert [[b"foo", b"a"]] == waiter.replies(1)
    assert listed.epoch == nodes[3].engine.metadata.epoch
