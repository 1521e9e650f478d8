"""Caching clients that read the keys of all workloads: again and again, and at the moment at which one changes.

A paused client reads too, because a process that resumes may read before its background thread runs.
"""

from collections import defaultdict, deque
from functools import partial

from raftcache.clock import NS_PER_MS
from raftcache.statemachine.operations import Get, GetResult
from raftcache.statemachine.tables.namespaces import DEFAULT_NAME
from tests.simulation.checkers.history import Event
from tests.simulation.faults.plan import Fault
from tests.simulation.workloads.client_cache.writers import NAMESPACE, REGISTERS, VARIED_KEYS
from tests.simulation.workloads.clients import KEYS
from tests.simulation.workloads.feature import Feature
from tests.simulation.world.caching_client import SimulatedCachingClient
from tests.simulation.world.event_kinds import EventKind

READER = -2
"""The client number under which hits are recorded in the history."""
RECENT_KEYS = 8
"""How many keys of other workloads the clients of a namespace keep reading."""
READS_AT_ONCE = 8


class CacheReaders(Feature):
    """Runs the caching clients of a world, and passes each of their hits to the checkers."""

    random_stream = "Cache readers"

    def start(self) -> None:
        world = self.world
        self._recent: dict[str, deque[bytes]] = defaultdict(partial(deque, maxlen=RECENT_KEYS))
        self._clients = [self._new_client(place) for place in range(world.plan.caching_clients)]
        world.caches.on_changed.append(self._on_changed)
        world.read_cached, world.inject_cache_fault = self._read_for_workload, self._inject
        for place in range(len(self._clients)):
            self.later(100, partial(self._read_some, place))

    def unfinished(self) -> list[str]:
        return self.world.caches.leftovers()

    def _new_client(self, place: int) -> SimulatedCachingClient:
        """Returns a new process for the client at `place`. The fourth and later ones may use any workload's namespace."""
        fixed = [DEFAULT_NAME, NAMESPACE, DEFAULT_NAME]
        name = fixed[place] if place < len(fixed) else self.random.choice(sorted({*self._recent, *fixed}))
        return SimulatedCachingClient(self.world, name, self.random)

    def _inject(self, fault: Fault) -> None:
        place = fault.number % len(self._clients)
        if fault.how in ("kill", "close"):
            self._clients[place].exit(is_killed=fault.how == "kill")
            self._clients[place] = self._new_client(place)
        else:
            self._clients[place].inject(fault)

    def _read_some(self, place: int) -> None:
        client = self._clients[place]
        if self.stopped:
            client.exit(is_killed=self.random.random() < 0.5)
            return
        keys = [*VARIED_KEYS, *self._recent[client.namespace], *(REGISTERS if client.namespace == DEFAULT_NAME else ())]
        for key in self.random.sample(keys, READS_AT_ONCE):
            self._read(client, key)
        self.world.after(
            self.random.randint(1, 100) * NS_PER_MS, partial(self._read_some, place), kind=EventKind.CLIENT
        )

    def _on_changed(self, namespace: str, key: bytes) -> None:
        if key not in self._recent[namespace] and self.random.random() < 0.3:
            self._recent[namespace].append(key)
        for client in self._clients:
            if client.namespace == namespace:
                self._read(client, key)

    def _read_for_workload(self, get: Get) -> GetResult | None:
        """Returns the result of another workload's `get` from the cache of a random client, or None after a miss."""
        numbers = self.world.caches.namespaces.get(self.world.caches.shard_of(get.key), {})
        clients = [each for each in self._clients if numbers.get(each.namespace) == get.namespace]
        return self._read(self.random.choice(clients), get.key) if clients else None

    def _read(self, client: SimulatedCachingClient, key: bytes) -> GetResult | None:
        """Reads `key` from the client's cache. Returns the checked result, or None after a miss."""
        if self.stopped or (found := client.get(key)) is False:
            return None
        world = self.world
        result = world.caches.on_hit(client.namespace, key, found)
        if client.namespace == DEFAULT_NAME and (key in REGISTERS or key in KEYS):
            value, written = (None, 0) if found is None else (found.value, found.revision)
            shard, now_ns = world.caches.shard_of(key), world.now_ns
            hit = Event(READER, "get", key, value, now_ns, now_ns, "ok", shard, result.revision, written)
            world.history.events.append(hit)
        return result
