"""Chooses the endpoint for a request from the shard map, the leader hints in responses, and the recent failures of
endpoints.

Rules of this file:
- everything here is a hint. A wrong one costs a hop or a definite error, never a wrong result;
- any node can serve any request. The client prefers the leader if it is known and reachable, then a node with a
  replica, then any endpoint, the least recently failed first;
- once an endpoint has failed, those that have responded before are preferred. The address that a node advertises may
  not be reachable from here, as behind NAT;
- an unreachable endpoint is avoided for `AVOID_SECONDS`, unless no other is left. Then one call at a time tries it;
- an endpoint also counts as unreachable when attempts have timed out on it for `UNRESPONSIVE_SECONDS` with no success
  in between, be it one long attempt or many short ones;
- a split may change the shard map before it changes the epoch. Of two maps of one epoch, the one with more shards is
  the newer one;
- a client that may contact only this machine keeps to its configured endpoints once the cluster names another address;
- threads need no lock: there are only single reads and writes of dicts, and the slot table is replaced as a whole.
"""

from dataclasses import dataclass
from random import Random

from raftcache.client.flows.steps import RECHECK_AFTER_SECONDS
from raftcache.client.model.options import is_loopback_endpoint
from raftcache.client.model.results import NodeInfo, ShardInfo, ShardMap
from raftcache.clock import NS_PER_SECOND
from raftcache.errors import IdentityMismatch
from raftcache.statemachine.model.slots import SLOT_COUNT
from raftcache.v1 import shard_map_pb2, types_pb2

AVOID_SECONDS = 1.0
"""How long the client avoids an endpoint that was unreachable. A process takes about as long to restart."""
UNRESPONSIVE_SECONDS = 1.75
"""The client avoids an endpoint once attempts have kept timing out there for this long.

The time exceeds the 1.5 s that a transport needs to detect a dead connection. With less, the client would switch from
one dead connection to the next before any of them was detected.
"""

NO_SHARD = -1
"""The shard number that stands for an unknown shard, or for a request that belongs to no shard."""


class SlotTable:
    """A shard map, indexed to look up the shard of a slot and the replica addresses of a shard."""

    __slots__ = ("epoch", "replicas", "slots")

    def __init__(self, response: shard_map_pb2.ShardMapResponse) -> None:
        self.epoch = response.epoch
        self.slots = [NO_SHARD] * SLOT_COUNT
        """The shard that owns each slot, indexed by slot; `NO_SHARD` if none does."""
        addresses = {node.node: node.client_address for node in response.nodes}
        self.replicas: dict[int, tuple[str, ...]] = {}
        """The addresses of the nodes that have a replica, by shard."""
        for route in response.shards:
            for owned in route.ranges:
                self.slots[owned.lo : owned.hi] = [route.shard] * (owned.hi - owned.lo)
            known = (addresses.get(node, "") for node in route.replica_nodes)
            self.replicas[route.shard] = tuple(address for address in known if address)

    def is_newer_than(self, response: shard_map_pb2.ShardMapResponse) -> bool:
        """Returns whether this shard map has a later epoch than `response`, or the same epoch and more shards."""
        return (self.epoch, len(self.replicas)) > (response.epoch, len(response.shards))

    def has_same_shards(self, response: shard_map_pb2.ShardMapResponse) -> bool:
        return self.epoch == response.epoch and self.replicas.keys() == {route.shard for route in response.shards}


@dataclass(slots=True)
class LeaderReport:
    """The shards' leaders, as one node has recently reported them. When a write is slow, the client uses this to check
    whether the leader has changed. All slow writes to the same node share one report.
    """

    requested_ns: int
    response: shard_map_pb2.ShardMapResponse | None = None
    """The endpoint's shard map. During a fetch it is the previous one, or None if that is not recent."""

    def is_recent(self, now_ns: int) -> bool:
        """Returns whether the report is fresh enough to reuse. The age limit is half the time after which a write
        counts as slow, so a fresh report is newer than any slow write that uses it.
        """
        return now_ns - self.requested_ns < RECHECK_AFTER_SECONDS * NS_PER_SECOND / 2


class ClientRoutes:
    """One client's knowledge of the cluster's shards, leaders and reachable endpoints."""

    def __init__(self, seeds: tuple[str, ...], *, direct: bool, random: Random, loopback_only: bool = False) -> None:
        self._direct = direct
        self._loopback_only = loopback_only
        """Whether the client may contact only this machine. Invariant: all seeds are then loopback addresses."""
        self._random = random
        self.table: SlotTable | None = None
        self._pinned_slot = -1
        """The slot to which the client's namespace is pinned, or -1 if it is not pinned."""
        self.needs_refresh = True
        """Whether the shard map is missing or known to be out of date. The next call that needs it fetches it."""
        self._map_endpoint = ""
        """The endpoint that has shown that it has a newer shard map, or empty. The next fetch goes there."""
        self.cluster = ""
        """The id of the cluster, learned at first contact; empty until then. Invariant: once set, it never changes."""
        self.leaders: dict[int, str] = {}
        """The last known address of each shard's leader."""
        self._endpoints = seeds
        """The configured endpoints, followed by the other addresses in the shard map."""
        self.has_other_endpoints = len(seeds) > 1
        """Whether the client knows more than one endpoint."""
        self._responded: set[str] = set()
        """The endpoints that have responded to this client before."""
        self._seeds = seeds
        self._default_index = random.randrange(len(seeds))
        """The index of the endpoint that gets requests without a shard, until it fails. It starts at random, so that
        clients spread over the nodes.
        """
        self._failed_ns: dict[str, int] = {}
        """The monotonic time at which each endpoint was last found unreachable, if it has not responded since."""
        self._timing_out_since_ns: dict[str, int] = {}
        """For each endpoint, the start time of the first attempt that timed out since its last response."""
        self.leader_reports: dict[str, LeaderReport] = {}
        """The shard map that each endpoint last returned when the client asked it for the leaders during a slow write.
        """

    def shard_of(self, slot: int, *, of_key: bool = True) -> int:
        """Returns the shard that owns `slot`, or `NO_SHARD` if the shard map is missing or `slot` is negative.

        `of_key` says that `slot` was computed from a key. If the client's namespace is pinned, the pinned slot is then
        used instead. Pass False for the slot of a lease.
        """
        table = self.table
        if table is None or slot < 0:
            return NO_SHARD
        return table.slots[self.slot_in_namespace(slot) if of_key else slot]

    def slot_in_namespace(self, key_slot: int) -> int:
        """Returns the slot in which the client's namespace keeps a key that hashes to `key_slot`."""
        return self._pinned_slot if self._pinned_slot >= 0 else key_slot

    def lists(self, shard: int) -> bool:
        """Returns whether the client's shard map lists `shard`. A shard leaves the map when it is split."""
        table = self.table
        return table is not None and shard in table.replicas

    def on_newer_map(self, endpoint: str) -> None:
        """Records that `endpoint` knows of a split that the client's shard map lacks, so that the next call fetches the
        map from there. Another node may not have heard of the split yet.
        """
        self._map_endpoint, self.needs_refresh = endpoint, True

    @property
    def is_direct(self) -> bool:
        """Whether the client may contact the leaders of shards itself, and not only the endpoints that it was given."""
        return self._direct

    def leader_endpoint(self, shard: int) -> str:
        """Returns the address of the leader of `shard`, or "" if it is unknown. It also returns "" for a remote leader
        if the client may contact only this machine.
        """
        leader = self.leaders.get(shard, "")
        return "" if self._loopback_only and not is_loopback_endpoint(leader) else leader

    def endpoint_for_map(self, now_ns: int) -> str:
        endpoint, self._map_endpoint = self._map_endpoint, ""
        if endpoint and endpoint not in self._failed_ns:
            return endpoint
        return self.endpoint_for(NO_SHARD, stale=False, now_ns=now_ns)

    def endpoint_for(self, shard: int, *, stale: bool, now_ns: int) -> str:
        """Returns the address for a request to `shard`. A `stale` read may go to any replica."""
        failed = self._failed_ns
        if not failed and not stale and self._direct:
            leader = self.leaders.get(shard)
            if leader is not None and (not self._loopback_only or is_loopback_endpoint(leader)):
                return leader
        endpoint = self._choose(shard, stale=stale, now_ns=now_ns)
        if self._loopback_only and not is_loopback_endpoint(endpoint):
            self._direct, self._endpoints, self.has_other_endpoints = False, self._seeds, len(self._seeds) > 1
            endpoint = self._choose(shard, stale=stale, now_ns=now_ns)
        if endpoint in failed:
            # This call probes the failed endpoint. Other calls go elsewhere meanwhile.
            failed[endpoint] = now_ns
        return endpoint

    def _choose(self, shard: int, *, stale: bool, now_ns: int) -> str:
        """Picks an available endpoint for `shard`. Direct routing prefers the leader, except for a `stale` read."""
        failed = self._failed_ns
        if self._direct and shard != NO_SHARD:
            if not stale:
                leader = self.leaders.get(shard)
                if leader is not None and self._is_available(leader, now_ns):
                    return leader
            table = self.table
            replicas = table.replicas.get(shard, ()) if table is not None else ()
            candidates = [address for address in replicas if self._is_available(address, now_ns)]
            if failed:
                candidates = [address for address in candidates if address in self._responded]
            if candidates:
                return self._random.choice(candidates)
        endpoints = self._endpoints
        count = len(endpoints)
        first = self._default_index
        for offset in range(count):
            endpoint = endpoints[(first + offset) % count]
            if not failed or self._is_available(endpoint, now_ns):
                # Stick to this endpoint, so that its open connections are reused.
                self._default_index = (first + offset) % count
                return endpoint
        return min(endpoints, key=lambda endpoint: failed.get(endpoint, 0))

    def on_response(self, endpoint: str) -> None:
        """Records that `endpoint` has served a request."""
        if self._failed_ns:
            self._failed_ns.pop(endpoint, None)
        if self._timing_out_since_ns:
            self._timing_out_since_ns.pop(endpoint, None)
        self._responded.add(endpoint)

    def learn_leader(self, header: types_pb2.ResponseHeader, endpoint: str, *, stale: bool) -> None:
        """Learns a shard's leader from a response of `endpoint`. `stale` says that the request was a stale read."""
        self.on_response(endpoint)
        hint, table = header.leader_address, self.table
        if table is not None and header.shard not in table.replicas:
            self.on_newer_map(endpoint)
        if hint:
            self.leaders[header.shard] = hint
            if table is not None and header.epoch > table.epoch:
                self.needs_refresh = True
        elif not stale:
            # The node served a linearizable request without naming another leader, so it is the leader.
            self.leaders[header.shard] = endpoint

    def on_not_leader(self, shard: int, endpoint: str, hint: str) -> bool:
        """Records that `endpoint` could not serve `shard`; `hint` is the leader that it named, or empty. Returns
        whether the client can retry at that leader at once.
        """
        if hint and hint != endpoint:
            self.leaders[shard] = hint
            return self._direct
        if self.leaders.get(shard) == endpoint:
            self.leaders.pop(shard, None)
        if self._endpoints[self._default_index % len(self._endpoints)] == endpoint:
            self._default_index += 1
        return False

    def on_timeout(self, endpoint: str, *, began_ns: int, now_ns: int) -> bool:
        """Records a timeout on `endpoint`. Returns whether the client should try another endpoint at once."""
        since_ns = self._timing_out_since_ns.setdefault(endpoint, began_ns)
        return now_ns - since_ns >= UNRESPONSIVE_SECONDS * NS_PER_SECOND and self.on_unreachable(endpoint, now_ns)

    def on_unreachable(self, endpoint: str, now_ns: int) -> bool:
        """Makes calls avoid `endpoint` for a while. Returns whether another endpoint is available."""
        self._failed_ns[endpoint] = now_ns
        return any(self._is_available(other, now_ns) for other in self._endpoints)

    def update_shard_map(self, response: shard_map_pb2.ShardMapResponse, endpoint: str) -> None:
        """Stores the shard map that `endpoint` returned, unless the current one is newer. Raises: `IdentityMismatch` if
        it is of another cluster.
        """
        table = self.table
        cluster = str(response.cluster)
        if self.cluster and cluster != self.cluster:
            raise IdentityMismatch(
                f"the shard map is from cluster {cluster}, but this client belongs to cluster {self.cluster}",
                metadata={"cluster": cluster},
            )
        self.cluster = cluster
        self._responded.add(endpoint)
        self._failed_ns.pop(endpoint, None)
        self.needs_refresh = False
        if table is not None and table.is_newer_than(response):
            return
        self._pinned_slot = response.pinned_slot if response.HasField("pinned_slot") else -1
        for route in response.shards:
            if route.leader_address:
                self.leaders[route.shard] = route.leader_address
        if table is None or not table.has_same_shards(response):
            self.table = table = SlotTable(response)
        for shard in list(self.leaders):
            if shard not in table.replicas:
                self.leaders.pop(shard, None)
        if self._direct:
            # In gateway mode the nodes' own addresses may be unreachable from here.
            addresses = (node.client_address for node in response.nodes if node.client_address)
            self._endpoints = tuple(dict.fromkeys((*self._seeds, *addresses)))
            self.has_other_endpoints = len(self._endpoints) > 1

    def _is_available(self, endpoint: str, now_ns: int) -> bool:
        """Returns whether `endpoint` may be tried: it has not failed within the last `AVOID_SECONDS`."""
        failed_ns = self._failed_ns.get(endpoint)
        return failed_ns is None or now_ns - failed_ns > AVOID_SECONDS * NS_PER_SECOND


def parse_shard_map(response: shard_map_pb2.ShardMapResponse) -> ShardMap:
    """Converts a protobuf shard map to the `ShardMap` that callers get."""
    addresses = {node.node: node.client_address for node in response.nodes}
    return ShardMap(
        response.epoch,
        response.cluster,
        tuple(
            ShardInfo(
                route.shard,
                tuple((owned.lo, owned.hi) for owned in route.ranges),
                route.leader_address,
                tuple(addresses.get(node, "") for node in route.replica_nodes),
            )
            for route in response.shards
        ),
        tuple(NodeInfo(node.node, node.name, node.client_address) for node in response.nodes),
        response.namespace_found,
        response.pinned_slot if response.HasField("pinned_slot") else None,
    )
