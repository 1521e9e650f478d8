"""Chooses the node that gets a replica. `raftcache init`, decommissioning and the balancer all use these rules, so none
of them undoes another's choice.

Rules of this file:
- the functions are pure, and independent of the order of their inputs;
- two replicas of a shard never share a host. A node without a `host` label counts as a host of its own;
- replicas share as few zones as possible, then as few racks. A node without such a label may be in any zone or rack, so
  it counts as sharing them with every other node. Labelling a single node therefore does not make it a better choice;
- if there are three or more zones, no shard grows so that one zone has a majority of its voters, and likewise for racks;
- among equally good nodes, the one with the fewest replicas is chosen.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftcache.model.ids import SHARDS_MAX, NodeId


class Locality(NamedTuple):
    """The failure domains of a node. A label that is not set is empty."""

    zone: str = ""
    rack: str = ""
    host: str = ""


class DomainOverlap(NamedTuple):
    """The number of other replicas of the same shard with which a replica shares its host, its zone and its rack.

    The tuples compare in that order, and a smaller one is a safer placement.
    """

    host: int
    zone: int
    rack: int


def domain_overlap(locality: Locality, others: Iterable[Locality]) -> DomainOverlap:
    """Returns three counts: how many of `others` share the host of `locality`, its zone, and its rack."""
    host = zone = rack = 0
    for other in others:
        if locality.host and other.host == locality.host:
            host += 1
        if other.zone == locality.zone or not other.zone or not locality.zone:
            zone += 1
            if other.rack == locality.rack or not other.rack or not locality.rack:
                rack += 1
    return DomainOverlap(host, zone, rack)


def total_overlap(localities: Sequence[Locality]) -> DomainOverlap:
    """Returns three counts: how many pairs of the replicas at `localities` share a host, a zone, and a rack."""
    pairs = [domain_overlap(locality, localities[:position]) for position, locality in enumerate(localities)]
    return DomainOverlap(*map(sum, zip(*pairs, strict=True)))


def missing_label(localities: Mapping[NodeId, Locality]) -> tuple[str, tuple[NodeId, ...]]:
    """Returns the first of `zone` and `rack` that only some nodes have, and those that lack it, or `("", ())`."""
    for label, lacking in (
        ("zone", [node for node, locality in localities.items() if not locality.zone]),
        ("rack", [node for node, locality in localities.items() if not locality.rack]),
    ):
        if 0 < len(lacking) < len(localities):
            return label, tuple(sorted(lacking))
    return "", ()


def choose_node(
    localities: Mapping[NodeId, Locality], candidates: Mapping[NodeId, int], *, beside: Sequence[NodeId]
) -> NodeId | None:
    """Returns the best node for a new replica of a shard whose other replicas are on the nodes `beside`.

    `localities` has the labels of all nodes. `candidates` maps each eligible node to a rank, such as its number of
    replicas. The node that shares the fewest failure domains wins, then the one with the lowest rank. Returns None if
    every candidate shares a host with one of `beside`.
    """
    others = [localities[node] for node in beside]
    best: tuple[DomainOverlap, NodeId] | None = None
    for _, node in sorted([(replicas, node) for node, replicas in candidates.items() if node not in beside]):
        crowded = domain_overlap(localities[node], others)
        if not any(crowded):
            return node
        if not crowded.host and (best is None or crowded < best[0]):
            best = crowded, node
    return best[1] if best is not None else None


def choose_more_nodes(
    localities: Mapping[NodeId, Locality],
    candidates: Mapping[NodeId, int],
    *,
    beside: Sequence[NodeId],
    voters: int,
    cluster: Iterable[Locality],
) -> list[NodeId]:
    """Chooses the additional nodes that bring a shard to `voters` replicas. `beside` are the nodes that already have
    one. Returns an empty list if the candidates do not suffice.

    `localities` and `candidates` are as for `choose_node`. `cluster` has the labels of the nodes that stay in the
    cluster. If those nodes span three or more zones, no zone gets a majority of the voters. The same holds for racks.
    """
    kinds = Counter(kind for kind, _ in {domain for locality in cluster for domain in _domains(locality)})
    members = list(beside)
    while len(members) < voters:
        used = Counter(domain for node in members for domain in _domains(localities[node]))
        full = {domain for domain, count in used.items() if kinds[domain[0]] >= 3 and count >= voters // 2}
        allowed = {node: rank for node, rank in candidates.items() if full.isdisjoint(_domains(localities[node]))}
        node = choose_node(localities, allowed, beside=members)
        if node is None:
            return []
        members.append(node)
    return members[len(beside) :]


def _domains(locality: Locality) -> list[tuple[str, tuple[str, ...]]]:
    """Returns a node's failure domains, `("zone", (zone,))` and `("rack", (zone, rack))`, each if its label is set."""
    zone: list[tuple[str, tuple[str, ...]]] = [("zone", (locality.zone,))] if locality.zone else []
    return [*zone, ("rack", (locality.zone, locality.rack))] if locality.rack else zone


def count_hosts(localities: Mapping[NodeId, Locality]) -> int:
    return len({locality.host or node for node, locality in localities.items()})


def voters_possible(localities: Mapping[NodeId, Locality], wanted: int) -> int:
    """Returns how many voters a shard can have on these nodes, up to the odd number `wanted`.

    The result is the largest odd number of voters that fit on separate hosts without a majority in one zone or rack. Up
    to three voters need only separate hosts. With fewer than three hosts, each host gets one voter.
    """
    candidates = dict.fromkeys(localities, 0)
    for voters in range(wanted, 3, -2):
        if choose_more_nodes(localities, candidates, beside=(), voters=voters, cluster=localities.values()):
            return voters
    return min(wanted, 3, count_hosts(localities))


def shards_to_cover(*, nodes: int, voters: int) -> int:
    """Returns the fewest shards that give each node a replica. More shards would only make a node's batches smaller."""
    return min(-(-nodes // voters), SHARDS_MAX)


def place_initial_shards(localities: Mapping[NodeId, Locality], *, shards: int, voters: int) -> list[list[NodeId]]:
    """Returns the nodes of a new cluster's catalog, followed by those of each of its `shards` data shards."""
    nodes = sorted(localities)
    if any(map(any, localities.values())):
        groups = place_groups(localities, groups=shards + 1, voters=voters)
    else:
        groups = [[nodes[(number + k) % len(nodes)] for k in range(voters)] for number in range(shards + 1)]
    if shards >= shards_to_cover(nodes=len(nodes), voters=voters) and len(set().union(*groups[1:])) < len(nodes):
        # The catalog must not take the place of a node's only data shard.
        groups[1:] = place_groups(localities, groups=shards, voters=voters)
    return groups


def place_groups(localities: Mapping[NodeId, Locality], *, groups: int, voters: int) -> list[list[NodeId]]:
    """Places the voters of `groups` new Raft groups on the nodes, evenly and in different failure domains.

    Returns the nodes of each group, with the preferred leader first. If there are fewer hosts than `voters`, a group
    gets one voter on each host.
    """
    nodes = sorted(localities)
    # Assign leaders round-robin. Count their replicas from the start, so that the last groups do not upset the balance.
    placed = [[nodes[number % len(nodes)]] for number in range(groups)]
    replicas = dict.fromkeys(nodes, 0)
    for members in placed:
        replicas[members[0]] += 1
    for number, members in enumerate(placed):
        while len(members) < voters:
            # Among nodes with equally many replicas, prefer the one that follows the leader.
            turns = {
                node: replicas[node] * len(nodes) + (position - number) % len(nodes)
                for position, node in enumerate(nodes)
            }
            node = choose_node(localities, turns, beside=members)
            if node is None:
                break
            members.append(node)
            replicas[node] += 1
    return placed
