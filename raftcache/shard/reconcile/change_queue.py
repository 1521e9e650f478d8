"""Decides in which order the changes of a replicated document run.

Changes are compare-and-swaps, so of several concurrent ones only one succeeds, and a user with many connections could
make every other change fail. Therefore each node runs one change at a time. Privileged changes go first, and users
take turns.

That leaves one rival per node, and the node nearest to the catalog's leader would win every race. So the queue of the
leader's node also admits the changes of other nodes (`ReplicatedDocument`). Forwarding the changes themselves is not
possible, because they are functions. Random backoff would need no messages, but gives nobody priority.

The queue only prevents lost races, and safety rests on the compare-and-swap alone. So a change that takes too long, for
example because its node has died, simply stops holding up the next one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftcache.clock import NS_PER_SECOND, Clock
from raftcache.errors import Overloaded, RaftCacheError, Unavailable
from raftcache.flow_control.fair_queue import FairQueue
from raftcache.model.ids import NodeId
from raftcache.shard.rpc.messages import ChangeAuthor

CLUSTER: Final = ChangeAuthor("cluster", is_privileged=True)
"""The author of the changes that nodes make by themselves, such as the steps of jobs."""
ADMINISTRATORS: Final = ChangeAuthor("administrators", is_privileged=True)
"""The author of the admin calls of administrators and operators."""

EXCLUSIVE_NS_MAX: Final = NS_PER_SECOND
"""How long a running change keeps the next one waiting. It normally needs about five round trips and one sync."""
WAIT_NS_MAX: Final = 10 * NS_PER_SECOND
"""A change fails if it has not started after this time, so that none takes effect long after its caller has given up."""
WAITING_MAX: Final = 1024
"""The most waiting changes of one author. A healthy catalog completes so many within `WAIT_NS_MAX`."""

ChangeId = tuple[NodeId, int]
"""Identifies a change by the node that makes it, and by a number that this node has chosen."""
OnAdmitted = Callable[[RaftCacheError | None], None]


def user_author(name: str) -> ChangeAuthor:
    """Returns the author of a user's changes, which is the same for all protocols and nodes."""
    return ChangeAuthor(f"user {name}")


@dataclass(slots=True)
class _WaitingChange:
    on_admitted: OnAdmitted
    deadline_ns: int


class ChangeQueue:
    """The changes that wait at one node, and the one that runs."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._waiting: dict[ChangeId, _WaitingChange] = {}
        """Invariant: each of these is in either `_privileged` or `_ordinary`."""
        self._privileged: FairQueue[ChangeId] = FairQueue()
        self._ordinary: FairQueue[ChangeId] = FairQueue()
        self._running: ChangeId | None = None
        self._exclusive_until_ns = 0

    def add(self, change: ChangeId, author: ChangeAuthor, on_admitted: OnAdmitted) -> None:
        """Calls `on_admitted` once, possibly before it returns: with None when the change may run, or with a definite
        error. Call `remove` when the change has ended.
        """
        self.remove(change)  # A restarted node uses its numbers again.
        queue = self._privileged if author.is_privileged else self._ordinary
        if len(queue.groups.get(author.name, ())) >= WAITING_MAX:
            on_admitted(
                Overloaded(f"{WAITING_MAX} of your changes to the cluster metadata are already waiting; try again")
            )
            return
        self._waiting[change] = _WaitingChange(on_admitted, self._clock.monotonic_ns() + WAIT_NS_MAX)
        queue.add(change, author.name)
        if self._running is None:
            self._admit_next()

    def remove(self, change: ChangeId) -> None:
        """Admits the next change if this one is running, and fails this one if it is still waiting."""
        if change == self._running:
            self._admit_next()
        elif (waiting := self._waiting.pop(change, None)) is not None:
            self._privileged.discard(change)
            self._ordinary.discard(change)
            waiting.on_admitted(Unavailable("the catalog (shard 0) has not completed the earlier changes; try again"))

    def tick(self) -> None:
        """Enforces `WAIT_NS_MAX` and `EXCLUSIVE_NS_MAX`."""
        if self._running is None:
            return
        now_ns = self._clock.monotonic_ns()
        for change in [change for change, waiting in self._waiting.items() if waiting.deadline_ns <= now_ns]:
            self.remove(change)
        if now_ns >= self._exclusive_until_ns:
            self._admit_next()

    def _admit_next(self) -> None:
        queue = self._privileged or self._ordinary
        self._running = queue.pop() if queue else None
        if self._running is not None:
            self._exclusive_until_ns = self._clock.monotonic_ns() + EXCLUSIVE_NS_MAX
            self._waiting.pop(self._running).on_admitted(None)
