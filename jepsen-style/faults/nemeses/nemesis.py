"""What a nemesis is: a fault with its healing, written as one function that yields in between.

    @nemesis("pause-one", hold=(1, 5), reaches=("pauses",))
    async def pause_one(context):
        victim = context.random.choice(context.nodes)
        context.counts["pauses"] += victim.pause()
        try:
            yield victim.name        # the fault is on; what is yielded is shown to people
        finally:
            victim.resume()

The runner enters, holds for a time drawn from `hold`, leaves, and rests. All of them can be repeated, and all leave the
cluster as they found it. What they need of the machine is named, and looked up by `doctor.py`.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass

from faults.context import NemesisContext

Fault = Callable[[NemesisContext], AsyncIterator[str]]


@dataclass(frozen=True, slots=True)
class Nemesis:
    """A named fault: how to inject and heal it, and what it needs."""

    name: str
    """The name on the command line, such as `kill-leader`."""
    about: str
    """A one-line description: the first line of the fault function's docstring."""
    inject: Callable[[NemesisContext], contextlib.AbstractAsyncContextManager[str]]
    hold: tuple[float, float]
    """The minimum and maximum number of seconds that the fault lasts."""
    needs: tuple[str, ...]
    """Capabilities of the machine (`doctor.CAPABILITIES`); none: it works everywhere."""
    volume: str
    """The kind of disk that the nodes need: "" for an ordinary directory, "loop" or "thin" (`disks.py`)."""
    nodes_min: int
    chaos: bool
    """Whether the fault may be combined with others in a `chaos` run."""
    splits: bool
    """Whether shards may be split meanwhile. A nemesis that moves the replicas of each shard by its id needs them to stay."""
    settings: Mapping[str, object]
    """Node settings that override those that the seed draws."""
    group: str
    """`process`, `network`, `time`, `split` or `database`. Two of one group never run at once: they would undo each other's work."""
    workload: str
    """The only workload with which it can run, or empty."""
    access_control: bool
    """Whether it needs access control. Otherwise the seed decides."""
    reaches: tuple[str, ...]
    """The names in `NemesisContext.counts` that prove that it has injected its fault. A run without them is not ok."""


_GROUPS = {
    "nodes": "process",
    "operations": "process",
    "points": "process",
    "disks": "process",
    "damage": "process",
    "shortage": "process",
    "minority": "process",
    "lost_write": "process",
    "small_disks": "process",
    "stuck_follower": "process",
    "database_changes": "database",
    "timing": "time",
    "membership": "time",
    "splits": "split",
}
"""The group of each module's nemeses. Modules that are not listed belong to the group `network`."""

NEMESES: dict[str, Nemesis] = {}
"""All of them by name; filled by the modules of this package."""


def nemesis(
    name: str,
    *,
    reaches: tuple[str, ...],
    hold: tuple[float, float] = (2.0, 6.0),
    needs: tuple[str, ...] = (),
    volume: str = "",
    nodes_min: int = 1,
    chaos: bool = True,
    splits: bool = True,
    settings: Mapping[str, object] | None = None,
    workload: str = "",
    access_control: bool = False,
) -> Callable[[Fault], Fault]:
    """Returns a decorator that registers a fault function in `NEMESES`. The arguments become the fields of its
    `Nemesis`.
    """

    def register(fault: Fault) -> Fault:
        about = (fault.__doc__ or "").strip().partition("\n")[0]
        inject = contextlib.asynccontextmanager(fault)
        assert name not in NEMESES, name
        group = _GROUPS.get(fault.__module__.rpartition(".")[2], "network")
        NEMESES[name] = Nemesis(
            name,
            about,
            inject,
            hold,
            needs,
            volume,
            nodes_min,
            chaos,
            splits,
            settings or {},
            group,
            workload,
            access_control,
            reaches,
        )
        return fault

    return register
