"""Chooses the node that gets a replica. `raftcache init`, decommissioning and the balancer all use these rules, so none
of them undoes another's choice.

Rules of this file:
- the functions are pure, and independent of the order of their inputs;
- two replicas of a shard never share a host. A node without a `host` label counts as a host of its own;
- replicas share as few zones as possible, then as few racks. A node without such a label may be in any zone or rack, so
  it counts as sharing them with every other node. Labelling a single node therefore does not make it a better choice;
- among equally good nodes, the one with the fewest replicas is chosen.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftcache.ids import NodeId


class Locality(NamedTuple):
    """The failure domains of a node: its zone, rack and host labels. An empty string means that the label is not
    set.
    """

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
    """Counts how many of a shard's `others` replicas would share a host, a zone and a rack with a replica at
    `locality`.

    A missing zone or rack label counts as shared.
    """
    host = zone = rack = 0
    for other in others:
        if locality.host and other.host == locality.host:
            host += 1
        if other.zone == locality.zone or not other.zone or not locality.zone:
            zone += 1
            if other.rack == locality.rack or not other.rack or not locality.rack:
                rack += 1
    return DomainOverlap(host, zone, rack)


def missing_label(localities: Mapping[NodeId, Locality]) -> tuple[str, tuple[NodeId, ...]]:
    """Returns `(label, nodes that lack it)` for a label that only some nodes have, checking `zone` before `rack`.
    Returns `("", ())` if there is no such label.
    """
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
                node: replicas[node] * len(nodes) + (place - number) % len(nodes) for place, node in enumerate(nodes)
            }
            node = choose_node(localities, turns, beside=members)
            if node is None:
                break
            members.append(node)
            replicas[node] += 1
    return placed
