"""Closes the Redis connections of a node that is cut off, because clients look for another node only after that.

Closing helps if the other nodes go on without this one. It harms if there is no majority anywhere, because some programs
exit when they lose their connection. A node cannot tell silent peers that work from those that do not. So it closes
early only the connections of clients that can find another node, and only if that node may have a majority.
"""

from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.gateway.redis.state.services import RedisServices
from raftcache.net.addresses import host_of

CHECK_SECONDS: Final = 0.25
GRACE_MS: Final = 2_000
"""How long a node is cut off before it closes any connection. After a pause of its own, it needs time to dial again."""
SENTINEL_HOSTS_MAX: Final = 10_000
"""One for each connection that a node allows by default."""


class CutOffMonitor:
    """Notices that this node is cut off, and closes its clients' connections when they should try another node."""

    def __init__(self, services: RedisServices) -> None:
        self.is_left_behind = False
        """Whether this node is cut off, and the others may go on without it or it has waited for them long enough."""
        self._env = services.env
        self._connected = services.connected
        self._cut_off_since_ns = 0
        self._sentinel_hosts: dict[str, None] = {}
        """The hosts whose clients a Sentinel port has sent here, the latest last."""

    def add_sentinel_host(self, host: str) -> None:
        """Notes that clients on `host` know Sentinel ports, and so can find another node."""
        self._sentinel_hosts.pop(host, None)
        self._sentinel_hosts[host] = None
        if len(self._sentinel_hosts) > SENTINEL_HOSTS_MAX:
            del self._sentinel_hosts[next(iter(self._sentinel_hosts))]

    def check_periodically(self) -> None:
        """Updates `is_left_behind` and closes the connections that are due, now and every `CHECK_SECONDS`."""
        env = self._env
        env.loop.call_later(CHECK_SECONDS, self.check_periodically)
        engine, now_ns = env.node.engine, env.clock.monotonic_ns()
        if engine is None or not engine.registry.is_cut_off():
            self._cut_off_since_ns, self.is_left_behind = 0, False
            return
        since_ns = self._cut_off_since_ns = self._cut_off_since_ns or now_ns
        timeout_ms = GRACE_MS + env.settings.deadline_ms
        others_may_go_on = engine.registry.may_others_have_quorum()
        self.is_left_behind = others_may_go_on or now_ns - since_ns > timeout_ms * NS_PER_MS
        for connection in [each.connection for each in self._connected.values() if each.mode != "sentinel"]:
            can_move = others_may_go_on and host_of(connection.address) in self._sentinel_hosts
            waited_ns = now_ns - max(since_ns, connection.opened_ns)
            if waited_ns > (GRACE_MS if can_move else timeout_ms) * NS_PER_MS:
                env.limiter.on_refused(
                    connection.address, "", "this node is cut off from the other nodes: use another node"
                )
                connection.abort()
