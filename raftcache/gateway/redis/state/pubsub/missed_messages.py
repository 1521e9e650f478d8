"""Reports the messages that a node may have missed, so that it disconnects the subscribers who should have got them.

In Redis, a subscriber that stays connected misses nothing, and programs reload their state when they reconnect. Here a
message can be lost on a broken link, or be dropped under overload. The publisher's node therefore remembers its channel,
and tells the node that lacks it.

The link to that node may still be broken, so the report also tries each lease server (see `subscriber_nodes`) as a
relay. One of them reaches both nodes, as long as one node has a lease and the other a list of holders. The report is
repeated until it is confirmed, or the node has lost its lease and with it all subscribers.

Relaying the message itself would spare the subscribers a reconnect. But it could be overtaken once the link is back, and
a message whose response was lost might arrive twice.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from raftcache.errors import RaftCacheError
from raftcache.formats.feature_level import MISSED_MESSAGES
from raftcache.gateway.redis.rpcs import REPORT_MISSED, MissedReport, PublishedMessage
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.pubsub.subscriber_nodes import SubscriberNodes
from raftcache.model.ids import NodeId
from raftcache.redis.protocol.packing import unpack
from raftcache.shard.rpc.endpoint import OnResponse

RETRY_SECONDS: Final = 0.1
CHANNEL_BYTES: Final = 128
"""The memory of a remembered channel, without its name."""
CHANNELS_BYTES_MAX: Final = 512 << 10
"""If a node has missed more channels than fit into these bytes, all its subscribers are disconnected."""

Disconnect = Callable[[list[tuple[bytes, bytes]] | None, int, OnResponse[None]], None]
"""Disconnects the receivers of these channels, or all subscribers, if they have connected by this monotonic time."""


class _Gap:
    """What one node has missed."""

    def __init__(self) -> None:
        self.channels: set[tuple[bytes, bytes]] = set()
        """The kind and name of each channel."""
        self.size = 0
        self.last_ns = 0
        """When the last message was given up."""

    def add(self, kind: bytes, channel: bytes) -> None:
        if self.size <= CHANNELS_BYTES_MAX and (kind, channel) not in self.channels:
            self.channels.add((kind, channel))
            self.size += CHANNEL_BYTES + len(channel)


class MissedMessages:
    """Sends, relays and receives the reports of one node."""

    def __init__(self, env: RedisEnv, nodes: SubscriberNodes, disconnect: Disconnect) -> None:
        self._env = env
        self._nodes = nodes
        self._disconnect = disconnect
        self._gaps: dict[NodeId, _Gap] = {}
        """What is not reported yet. Each of these nodes has one report in flight, or a timer for the next."""
        env.rpc.serve_deferred(REPORT_MISSED, self._on_report)

    def add(self, messages: list[PublishedMessage], nodes: set[NodeId]) -> None:
        """Notes that `nodes` may not have delivered `messages`."""
        env, engine = self._env, self._env.node.engine
        for node in sorted(nodes):
            if node != env.node_id and (engine is None or engine.feature_level < MISSED_MESSAGES):
                continue
            is_new = node not in self._gaps
            gap = self._gaps.setdefault(node, _Gap())
            gap.last_ns = env.clock.monotonic_ns()
            for message in messages:
                if gap.size > CHANNELS_BYTES_MAX:
                    break
                kind, channel, _ = unpack(message) if isinstance(message, bytes) else message
                gap.add(kind, channel)
            if is_new:
                env.loop.call_soon(partial(self._report, node, 0))

    def _report(self, node: NodeId, attempt: int) -> None:
        """Sends what `node` has missed, by another route in each attempt."""
        gap = self._gaps[node]
        if not gap.size or not self._nodes.may_have_subscribers(node, since_ns=gap.last_ns):
            del self._gaps[node]
            return
        self._gaps[node] = _Gap()
        channels = sorted(gap.channels) if gap.size <= CHANNELS_BYTES_MAX else None
        # The other node's clock may run faster, which must not make it spare a subscriber.
        report = MissedReport(node, channels, (self._env.clock.monotonic_ns() - gap.last_ns) * 8 // 10)
        routes = [node, *[each for each in self._nodes.lease_servers.nodes if each not in (node, self._env.node_id)]]
        done = partial(self._on_reported, node, attempt, gap)
        self._env.rpc.call(routes[attempt % len(routes)], REPORT_MISSED, report, done)

    def _on_reported(self, node: NodeId, attempt: int, gap: _Gap, error: RaftCacheError | None) -> None:
        if error is not None:
            newer, self._gaps[node] = self._gaps[node], gap
            for kind, channel in newer.channels:
                gap.add(kind, channel)
            gap.last_ns = max(gap.last_ns, newer.last_ns)
        self._env.loop.call_later(RETRY_SECONDS, partial(self._report, node, attempt + int(error is not None)))

    def _on_report(self, from_node: NodeId, report: MissedReport, done: OnResponse[None]) -> None:
        if report.node == self._env.node_id:
            self._disconnect(report.channels, self._env.clock.monotonic_ns() - report.age_ns, done)
        else:
            self._env.rpc.call(report.node, REPORT_MISSED, report, done)
