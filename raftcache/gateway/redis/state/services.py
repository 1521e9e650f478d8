"""Defines `RedisServices`, through which Redis commands reach the state that all clients of a node share."""

from raftcache.gateway.redis.state.client_state import ClientState
from raftcache.gateway.redis.state.databases import Databases
from raftcache.gateway.redis.state.env import RedisEnv
from raftcache.gateway.redis.state.notifications import KeyspaceNotifier
from raftcache.gateway.redis.state.subscriptions import PubSub
from raftcache.gateway.redis.state.topology import RedisTopology
from raftcache.node.namespaces import NamespaceUpdater


class RedisServices:
    """The state that all Redis clients of a node share: the databases, pub/sub, keyspace events, the cluster topology
    and the list of connected clients.
    """

    def __init__(self, env: RedisEnv, catalog: NamespaceUpdater) -> None:
        self.env = env
        self.connected: dict[int, ClientState] = {}
        """The clients whose sockets are open, by client id."""
        self.databases: Databases = Databases(catalog, env.settings.database_bytes_max)
        self.topology: RedisTopology = RedisTopology(env)
        self.pubsub: PubSub = PubSub(env)
        self.notifier: KeyspaceNotifier = KeyspaceNotifier(env, self.pubsub, self.databases, self.connected)
