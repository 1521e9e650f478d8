"""An in-process cluster with a leader, followers and a node without a replica, for the tests of watches."""

from typing import Any

from tests.framework.nodes.cluster import InProcessCluster, InProcessNode, join
from tests.framework.nodes.watch_stream import Stream

LEADER, FOLLOWER, OTHER, WITHOUT_REPLICA = 1, 2, 3, 4


def cluster(**settings: Any) -> InProcessCluster:
    nodes = InProcessCluster(3, **settings)
    nodes.make_leader(nodes[LEADER])
    join(nodes, nodes.add(), nodes[LEADER])
    nodes.tick(3)
    return nodes


def watching(node: InProcessNode, **create: Any) -> Stream:
    stream = Stream(node).watch(**create)
    node.nodes.until(lambda: bool(stream.read()), "the first response")
    return stream


def put_many(nodes: InProcessCluster, count: int, size: int) -> list[bytes]:
    keys = [b"k%d" % number for number in range(count)]
    for key in keys:
        nodes.put(nodes.lead(), key, bytes(size))
    return keys


def resumed(node: InProcessNode, stream: Stream) -> Stream:
    again = watching(node, position=stream.last.position)
    node.nodes.tick(3)
    return again
