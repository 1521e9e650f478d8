"""Nemeses that degrade connections without partitioning the nodes."""

from collections.abc import AsyncIterator, Iterable

from faults.context import NemesisContext
from faults.nemeses.nemesis import nemesis
from faults.system.network import worsen
from faults.system.proxy import Link


async def _bad(context: NemesisContext, links: Iterable[Link], said: str) -> AsyncIterator[str]:
    affected = [*links]
    context.counts["bad links"] += len(affected)
    try:
        yield said
    finally:
        await context.network.heal(affected)


def _some_links(context: NemesisContext) -> list[Link]:
    """Returns a random subset of all links, including those of clients."""
    links = [*context.network.between(), *context.network.of_clients()]
    return context.random.sample(links, context.random.randint(1, len(links)))


@nemesis("flaky-links", reaches=("bad links",))
async def flaky_links(context: NemesisContext) -> AsyncIterator[str]:
    """Connections are reset again and again, mostly in the middle of a frame."""
    links, chance = _some_links(context), context.between(0.005, 0.1)
    worsen(links, cut_chance=chance)
    async for said in _bad(context, links, f"{len(links)} links, {chance:.1%} of the chunks"):
        yield said


@nemesis("slow-links", reaches=("bad links",))
async def slow_links(context: NemesisContext) -> AsyncIterator[str]:
    """Bytes arrive late, and not evenly."""
    links, delay, jitter = _some_links(context), context.between(20, 300), context.between(0, 300)
    worsen(links, delay_ms=delay, jitter_ms=jitter)
    async for said in _bad(context, links, f"{len(links)} links, {delay:.0f} ms and up to {jitter:.0f}"):
        yield said


@nemesis("narrow-links", reaches=("bad links",))
async def narrow_links(context: NemesisContext) -> AsyncIterator[str]:
    """Links with little bandwidth."""
    links, rate = _some_links(context), context.between(4_000, 60_000)
    worsen(links, bytes_per_second=rate)
    async for said in _bad(context, links, f"{len(links)} links, {rate / 1000:.0f} kB/s"):
        yield said


@nemesis("half-open", reaches=("bad links",))
async def half_open(context: NemesisContext) -> AsyncIterator[str]:
    """One end of some connections is gone, and the other end is not told."""
    links = _some_links(context)
    for link in links:
        link.leave_half_open()
    async for said in _bad(context, links, f"{len(links)} links"):
        yield said


@nemesis("refuse", reaches=("bad links",))
async def refuse(context: NemesisContext) -> AsyncIterator[str]:
    """Connections to a node and from it are reset, and new ones refused."""
    name = context.random.choice(context.names)
    links = [*context.network.touching(name)]
    for link in links:
        await link.refuse()
    async for said in _bad(context, links, name):
        yield said


@nemesis("reset", hold=(0.1, 1.0), reaches=("bad links",))
async def reset(context: NemesisContext) -> AsyncIterator[str]:
    """Every open connection is reset."""
    links = [*context.network.links.values()]
    for link in links:
        link.reset()
    async for said in _bad(context, links, f"{len(links)} links"):
        yield said


@nemesis("lost-replies", hold=(1.0, 4.0), reaches=("bad links",))
async def lost_replies(context: NemesisContext) -> AsyncIterator[str]:
    """The requests of clients arrive, but the responses are dropped."""
    count = context.random.randint(1, len(context.nodes))
    links = [*context.network.of_clients(*(node.name for node in context.some(count)))]
    for link in links:
        link.backward.discard = True
        link.changed()
    async for said in _bad(context, links, ", ".join(link.name for link in links)):
        yield said


@nemesis("clients-cut", reaches=("bad links",))
async def clients_cut(context: NemesisContext) -> AsyncIterator[str]:
    """Clients cannot reach some nodes, which are otherwise healthy."""
    links = [*context.network.of_clients(*(node.name for node in context.some(context.minority or 1)))]
    for link in links:
        link.forward.blocked = link.backward.blocked = True
        link.changed()
    async for said in _bad(context, links, ", ".join(link.name for link in links)):
        yield said
