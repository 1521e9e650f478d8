"""What the faults do to links, and that their healing leaves nothing of it. No node runs here."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from faults.context import NemesisContext
from faults.nemeses import NEMESES, partitions
from faults.system.cluster import Cluster
from faults.system.network import CLIENTS
from faults.system.proxy import Conditions

NODES = 5
OF_LINKS = [name for name, each in NEMESES.items() if each.group == "network" and not each.needs]
"""Packets need root."""


@asynccontextmanager
async def context_of(root: Path, seed: int) -> AsyncIterator[NemesisContext]:
    """Links between nodes that are not started."""
    async with asyncio.TaskGroup() as tasks:
        cluster = Cluster(root, random.Random(seed), tasks, nodes=NODES, shards=1, settings={})
        try:
            for _ in range(NODES):
                await cluster.add_node()
            yield NemesisContext(cluster, random.Random(seed))
        finally:
            await cluster.close()


def hears(context: NemesisContext, one: str, other: str) -> bool:
    """Whether what the other says reaches the one, on both links between them."""
    links = context.network.links
    return not (links[other, one].forward.blocked or links[one, other].backward.blocked)


def neighbours(context: NemesisContext, name: str) -> set[str]:
    """Itself, and those with whom it can talk."""
    return {
        other
        for other in context.names
        if other == name or (hears(context, name, other) and hears(context, other, name))
    }


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partitions, "SWIZZLE_SECONDS", (0.0, 0.0))


@pytest.mark.slow
@pytest.mark.parametrize("name", OF_LINKS)
async def test_a_bad_network_is_bad_until_it_is_healed_and_good_afterwards(tmp_path: Path, name: str) -> None:
    """Every link fault changes some link while it is active, and none afterwards."""

    def wrong() -> list[str]:
        good = Conditions()
        return [
            link.name
            for link in context.network.links.values()
            if (link.forward, link.backward) != (good, good) or link.half_open or link.refusing
        ]

    for seed in range(3):
        async with context_of(tmp_path / str(seed), seed) as context:
            async with NEMESES[name].inject(context) as said:
                assert said
                assert bool(wrong()) == (name != "reset")  # a reset is over at once
            assert [] == wrong()


@pytest.mark.parametrize("name", ["partition-leader", "partition-one"])
async def test_one_node_is_alone_and_all_others_are_together(tmp_path: Path, name: str) -> None:
    """An isolated node reaches no other node, but clients still reach it."""
    async with context_of(tmp_path, 1) as context, NEMESES[name].inject(context):
        assert [1, 4, 4, 4, 4] == sorted(len(neighbours(context, each)) for each in context.names)
        assert all(not context.network.links[CLIENTS, each].forward.blocked for each in context.names)


async def test_halves_do_not_see_each_other(tmp_path: Path) -> None:
    """Five nodes are split into groups of two and three."""
    async with context_of(tmp_path, 1) as context, NEMESES["partition-halves"].inject(context):
        parts = {frozenset(neighbours(context, each)) for each in context.names}
        assert [2, 3] == sorted(map(len, parts))


@pytest.mark.parametrize(("name", "is_heard"), [("partition-in", True), ("partition-out", False)])
async def test_one_way_is_one_way(tmp_path: Path, name: str, is_heard: bool) -> None:
    """A deaf node is heard by all, a mute one hears all."""
    async with context_of(tmp_path, 1) as context, NEMESES[name].inject(context) as said:
        victim = said.split()[0]
        others = [each for each in context.names if each != victim]
        assert [is_heard] * 4 == [hears(context, other, victim) for other in others]
        assert [not is_heard] * 4 == [hears(context, victim, other) for other in others]


async def test_in_a_ring_of_majorities_each_node_sees_another_one(tmp_path: Path) -> None:
    """Every node sees a majority, and no two see the same."""
    async with context_of(tmp_path, 1) as context, NEMESES["partition-ring"].inject(context):
        seen = {frozenset(neighbours(context, each)) for each in context.names}
        assert [3] * 5 == sorted(map(len, seen))


async def test_a_bridge_is_the_only_node_that_sees_both_halves(tmp_path: Path) -> None:
    """Both halves reach the bridge node, but not each other."""
    async with context_of(tmp_path, 1) as context, NEMESES["partition-bridge"].inject(context):
        assert [3, 3, 3, 3, 5] == sorted(len(neighbours(context, each)) for each in context.names)
