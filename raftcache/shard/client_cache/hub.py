"""The caching clients of one node, and a `CacheLeader` for each of its leaders whose keys clients may have cached.

A shard from which nobody caches has no `CacheLeader`, and its writes pass no gate.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.errors import InvalidRequest, Overloaded
from raftcache.flow_control.time_budget import WorkBudget
from raftcache.model.ids import CATALOG_SHARD, ShardId, UserId
from raftcache.shard.client_cache.delegations import CacheNotice, CachingClient, Delegation
from raftcache.shard.client_cache.leader import CacheContext, CacheLeader
from raftcache.shard.raft_groups.lifecycle import ReplicaLifecycle
from raftcache.shard.replica.replica import Replica

FLUSHES_PER_TURN: Final = 64
"""The most clients that get their messages in one event-loop iteration. Each takes some 40 us."""
NAMESPACE_PAUSE_NS: Final[int] = 15_000 * NS_PER_MS
"""How long client caching is paused for a namespace after its copies have delayed eviction. It is five times the
longest delegation, so that eviction has most of the pause to catch up even if a client does not respond.
"""
FETCH_BYTES_PER_TURN: Final = 1 << 20
"""A node's work budget for serving client caches in one event-loop iteration: 256 small keys, or one large value."""


@dataclass(slots=True)
class DelegationUpdate:
    """A client's message about one delegation. `CacheRequest` in `cache.proto` describes each field."""

    acknowledged: int
    dropped: list[bytes]
    read: list[bytes]
    extend_at: float | None
    fetch: list[bytes]
    release: bool


class ClientCacheHub:
    """Serves the clients that cache keys of the shards that this node leads. It is used only on the event loop."""

    def __init__(
        self, context: CacheContext, lifecycle: ReplicaLifecycle, on_keys_read: Callable[[Replica], None]
    ) -> None:
        """`on_keys_read(replica)` must tell the eviction policies of the other replicas which keys were read."""
        self.totals = context.totals
        self.clients: dict[bytes, CachingClient] = {}
        self.leaders: dict[ShardId, CacheLeader] = {}
        self._context = context
        self._clock = context.env.clock
        self._lifecycle = lifecycle
        self._on_keys_read = on_keys_read
        self._budget = WorkBudget(self._clock, FETCH_BYTES_PER_TURN)
        self._paused_until_ns: dict[int, int] = {}
        """The time until which client caching is paused on this node, by namespace number."""
        self._busy: dict[CacheLeader, None] = {}
        self._to_flush: dict[CachingClient, None] = {}

    # --- For the gateway ----------------------------------------------------------------------------------------------

    def connect(
        self,
        send: Callable[[list[tuple[int, CacheNotice]]], None],
        user: UserId,
        *,
        token: bytes,
        previous_token: bytes,
    ) -> CachingClient:
        """Registers a caching client of `user` under the client's secret `token`. `send` delivers (delegation id,
        notice) pairs to the client. A client that reconnects gives its old token as `previous_token`, which ends its
        old delegations.

        Raises: `Overloaded` if the node has too many caching clients; `InvalidRequest` if the token is in use.
        """
        if token in self.clients:
            raise InvalidRequest(
                "the token is already in use: generate a new one for each stream", metadata={"field": "token"}
            )
        client, previous = CachingClient(user, self.totals, send, self._on_notice), self.clients.get(previous_token)
        if previous is not None:
            for delegation in list(previous.delegations.values()):
                self.leaders[delegation.shard].copies.remove(delegation, self._clock.monotonic_ns())
            client.penalty_until_ns = previous.penalty_until_ns
        clients_max = self._context.registry.metadata.settings.client_cache_clients_max
        if not client.may_connect(clients_max):
            self.totals.refusals["limit"] += 1
            raise Overloaded(
                f"a node serves at most {clients_max} caching clients, and this user has used up its share: read "
                "without a client cache"
            )
        self.clients[token] = client
        client.count(clients=1)
        return client

    def begin(self, delegation: Delegation, update: DelegationUpdate) -> None:
        """Admits a new delegation and handles its first `update`, or tells the client why it is refused."""
        replica, now_ns = self._context.registry.local(delegation.shard), self._clock.monotonic_ns()
        if replica is None or replica.shard == CATALOG_SHARD or not (replica.is_clock_synced and replica.is_open):
            reason = "unavailable"
        elif delegation.namespace in self._paused_until_ns:
            reason = "written"
        else:
            reason = (self.leader_of(replica) or self._add_leader(replica, now_ns)).admit(delegation, now_ns)
        if reason:
            delegation.client.refuse(delegation.id, None, reason)
        else:
            self.update(delegation, update, is_first=True)

    def update(self, delegation: Delegation, update: DelegationUpdate, *, is_first: bool = False) -> None:
        """Handles a client's message about `delegation`. `is_first` says that the delegation is new."""
        leader, now_ns = self.leaders[delegation.shard], self._clock.monotonic_ns()
        if not leader.is_current:
            self._remove_leader(leader)
            return
        leader.copies.acknowledge(delegation, update.acknowledged, now_ns)
        for key in update.dropped:
            leader.copies.drop(delegation, key)
        if update.read:
            leader.count_reads(delegation, update.read)
            self._on_keys_read(leader.replica)
        if update.extend_at is not None:
            leader.extend(delegation, update.extend_at, now_ns, is_first=is_first)
        for key in update.fetch:
            leader.fetch(delegation, key, now_ns)
        if update.release:
            leader.copies.remove(delegation, now_ns)
        if update.acknowledged:
            self._context.ready_queue.schedule_turn()

    def end_all(self, client: CachingClient, reason: str) -> None:
        """Ends all delegations that `client` has from this node."""
        for delegation in list(client.delegations.values()):
            self.leaders[delegation.shard].copies.end(delegation, reason, self._clock.monotonic_ns())

    # --- For the other components -------------------------------------------------------------------------------------

    def on_elected(self, replica: Replica, elected_ns: int) -> None:
        """Makes a new leader delay writes to keys that clients of earlier leaders may still cache. Call it when the
        leader has applied an entry of its term, and before it proposes a write. `elected_ns` must be a time at which
        `replica` was already the leader.
        """
        if replica.shard in self.leaders:
            self._remove_leader(self.leaders[replica.shard])
        if replica.machine is not None and replica.machine.ownership.cached_slots and replica.is_open:
            self._add_leader(replica, elected_ns)

    def leader_of(self, replica: Replica) -> CacheLeader | None:
        leader = self.leaders.get(replica.shard)
        return leader if leader is not None and leader.is_current else None

    def pause_caching(self, replica: Replica) -> bool:
        """Ends the delegations of the shard that `replica` leads, and grants none for a while. Returns True once no
        client can have a copy. Call it repeatedly until then.
        """
        now_ns = self._clock.monotonic_ns()
        if not replica.is_clock_synced:
            return False
        return (self.leader_of(replica) or self._add_leader(replica, now_ns)).pause_caching(now_ns)

    def pause_namespace_caching(self, namespace: int) -> None:
        """Ends this node's delegations for `namespace`, and grants none for `NAMESPACE_PAUSE_NS`."""
        now_ns = self._clock.monotonic_ns()
        self._paused_until_ns[namespace] = now_ns + NAMESPACE_PAUSE_NS
        for leader in self.leaders.values():
            for delegation in [each for each in leader.copies.delegations.values() if each.namespace == namespace]:
                leader.copies.end(delegation, "written", now_ns)

    def prepare_transfer(self, replica: Replica, start: Callable[[], None]) -> None:
        """Delays a leadership transfer until no client caches keys of `replica`, but at most half a second. Then calls
        `start`, which should begin the transfer. `start` is not called if the leadership is lost first.
        """
        leader = self.leader_of(replica)
        if leader is None:
            start()
        else:
            leader.prepare_transfer(start, self._clock.monotonic_ns())

    # --- For the engine -----------------------------------------------------------------------------------------------

    def turn(self) -> None:
        """Runs the pending work of each `CacheLeader`, and sends clients their queued notices. It runs in every turn."""
        if self._busy:
            busy, self._busy = self._busy, {}
            self._budget.restart()
            for leader in busy:
                if self.leaders.get(leader.replica.shard) is leader and leader.is_current:
                    self._advance(leader)
        if self._to_flush:
            for client in list(islice(self._to_flush, FLUSHES_PER_TURN)):
                del self._to_flush[client]
                client.flush()
            if self._to_flush:
                self._context.ready_queue.schedule_turn()

    def _advance(self, leader: CacheLeader) -> None:
        """Continues the waiting work of `leader`. An error is not raised, but stops or rebuilds its replica."""
        try:
            if leader.advance(self._clock.monotonic_ns(), self._budget):
                self._busy[leader] = None
            self._on_keys_read(leader.replica)
        except Exception as error:  # noqa: BLE001 - the supervisor of replicas
            self._lifecycle.on_error(leader.replica, error)

    def tick(self) -> None:
        """Runs the timers of each `CacheLeader`, and forgets the leaders and clients that are gone."""
        now_ns, self.totals.recalls_in_tick = self._clock.monotonic_ns(), 0
        self._paused_until_ns = {each: until for each, until in self._paused_until_ns.items() if until > now_ns}
        for leader in list(self.leaders.values()):
            if leader.is_current and not leader.is_unused:
                leader.tick(now_ns)
            else:
                self._remove_leader(leader)
        for token in [token for token, each in self.clients.items() if not (each.is_connected or each.delegations)]:
            self.clients.pop(token).count(clients=-1)
        self.totals.by_user = {user: usage for user, usage in self.totals.by_user.items() if usage.clients}

    def _add_leader(self, replica: Replica, elected_ns: int) -> CacheLeader:
        """Begins to track which clients cache keys of `replica`, which has led since `elected_ns` or earlier."""
        assert replica.shard not in self.leaders, f"shard {replica.shard} has two leaders on one node"
        leader = self.leaders[replica.shard] = CacheLeader(self._context, replica, elected_ns, self._wake)
        return leader

    def _remove_leader(self, leader: CacheLeader) -> None:
        """Stops tracking the cached copies of a replica that no longer leads, or whose keys no client caches."""
        del self.leaders[leader.replica.shard]
        leader.close(self._clock.monotonic_ns())

    def _wake(self, leader: CacheLeader) -> None:
        """Schedules a turn in which `leader` does its pending work."""
        self._busy[leader] = None
        self._context.ready_queue.schedule_turn()

    def _on_notice(self, client: CachingClient) -> None:
        self._to_flush[client] = None
        self._context.ready_queue.schedule_turn()
