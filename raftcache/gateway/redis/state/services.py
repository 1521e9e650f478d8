"""Defines `RedisServices`, through which Redis commands reach the state that all clients of a node share."""

from functools import partial

from raftcache.errors import RaftCacheError
from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.databases import DATABASE_NAMESPACES, Databases
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.monitors import Monitors
from raftcache.gateway.redis.state.pubsub.notifications import KeyspaceNotifier
from raftcache.gateway.redis.state.pubsub.subscriptions import PubSub
from raftcache.gateway.redis.state.scan_cursors import ScanCursors
from raftcache.gateway.redis.state.topology import RedisTopology
from raftcache.node.namespaces import NamespaceUpdater


class RedisServices:
    """The state that all Redis clients of a node share."""

    def __init__(self, env: RedisEnv, catalog: NamespaceUpdater) -> None:
        self.env = env
        self.connected: dict[int, ClientState] = {}
        """The clients whose sockets are open, by client id."""
        self.databases: Databases = Databases(catalog, env.settings)
        self.topology: RedisTopology = RedisTopology(env, self.databases)
        self.scan_cursors: ScanCursors = ScanCursors(env, self.connected)
        self.pubsub: PubSub = PubSub(env, self.connected)
        self.notifier: KeyspaceNotifier = KeyspaceNotifier(env, self.pubsub, self.connected)
        self.monitors: Monitors = Monitors(env)
        env.gateway.authorizer.subscribe(self._on_rights_changed)

    def _on_rights_changed(self) -> None:
        """Makes every connection check its login and subscriptions again."""
        for client in self.connected.values():
            client.connection.request_turn()

    def refresh_database(self, client: ClientState, name: str) -> RaftCacheError:
        """Starts fetching the namespace `name` from the catalog, and returns the retryable error to report meanwhile.
        A missing database is created if the client's user has a right in it.
        """
        access = client.access
        audit = partial(access.record_change, "redis.create_database", f"namespace {name}")
        return self.databases.refresh(
            name, audit if name in DATABASE_NAMESPACES and access.has_right_in(name) else None
        )
