"""Which node gets a replica. `init`, decommissioning and the planner all ask here, so none of them undoes another's choice.

Rules of this file:
- pure, and independent of the order of its inputs;
- two replicas of a shard never share a host. A node without that label is a host of its own;
- replicas share as few zones as possible, then as few racks. A node without such a label may be in any zone or rack, so it counts
  as sharing them with every other node. A single label therefore makes no node a better place than another;
- among equally good nodes, the one with the fewest replicas gets the next.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raftcache.ids import NodeId


class Locality(NamedTuple):
    """A node's failure domains, by its labels."""

    zone: str = ""
    rack: str = ""
    host: str = ""


class DomainOverlap(NamedTuple):
    """With how many other replicas of its shard a replica shares each failure domain. Less is better."""

    host: int
    zone: int
    rack: int


def domain_overlap(locality: Locality, others: Iterable[Locality]) -> DomainOverlap:
    """Of a replica at `locality`, whose shard has its other replicas at `others`."""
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
    """The best node for a replica whose shard keeps its replicas on the nodes `beside`; None if every candidate shares a host with one.

    `localities`: of all nodes. `candidates`: the nodes that may get it, each with its number of replicas.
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
    """The nodes of each of `groups` new groups, the preferred leader first. With fewer hosts than `voters`, one on each host."""
    nodes = sorted(localities)
    # Leaders take turns. Their replicas count from the start, so that the last groups do not upset the balance.
    placed = [[nodes[number % len(nodes)]] for number in range(groups)]
    replicas = dict.fromkeys(nodes, 0)
    for members in placed:
        replicas[members[0]] += 1
    for number, members in enumerate(placed):
        while len(members) < voters:
            # Of equally filled nodes the next one after the leader is taken.
            turns = {
                node: replicas[node] * len(nodes) + (place - number) % len(nodes) for place, node in enumerate(nodes)
            }
            node = choose_node(localities, turns, beside=members)
            if node is None:
                break
            members.append(node)
            replicas[node] += 1
    return placed
