"""`ExecutionEnv`, which gives the code that runs Redis commands access to the rest of the node."""

from collections.abc import Callable
from typing import Protocol

from raftcache.clock import Clock
from raftcache.config.settings import LimitsSection, RedisSection
from raftcache.flow_control.reservations import MemoryPool
from raftcache.flow_control.shares import Resource
from raftcache.node.node import Node
from raftcache.redis.runtime.pacing import Pacer
from raftcache.shard.request import Submitter


class CallbackLoop(Protocol):
    """The two methods of an asyncio event loop that the Redis server uses. Tests provide them in simulated time."""

    def call_soon(self, callback: Callable[[], None], /) -> object:
        """Schedules `callback` for the next event-loop iteration."""

    def call_later(self, seconds: float, callback: Callable[[], None], /) -> object:
        """Schedules `callback` to be called after `seconds`."""


class ExecutionEnv:
    """The node, its settings and its event loop. The gateway extends this class with what only its connections need."""

    def __init__(
        self,
        node: Node,
        submitter: Submitter,
        limits: LimitsSection,
        settings: RedisSection,
        loop: CallbackLoop,
        in_flight: Resource,
        *,
        on_turn: Callable[[], None],
        on_bug: Callable[[Exception], None],
    ) -> None:
        """`on_turn` is the callback that `schedule` puts on the event loop. It does the server's pending work, and must
        reset `scheduled` to False. `on_bug` reports an exception that no code expected.
        """
        self.node = node
        self.submitter = submitter
        """Takes the commits and reads for `node`, and traces them if tracing is on."""
        self.clock: Clock = node.clock
        self.limits = limits
        self.settings = settings
        self.loop = loop
        self.in_flight = in_flight
        """The memory that `limits.in_flight_bytes_max` limits. Running commands share it with the responses of gRPC."""
        self.call_pool = MemoryPool()
        """The reservations that running commands have in `in_flight`."""
        self.on_bug = on_bug
        self.pacer: Pacer = Pacer(node.clock, loop.call_soon, on_bug, settings.turn_ns)
        self.scheduled = False
        """Whether the Redis server's next turn is already scheduled, so that `schedule` has nothing to do."""
        self._on_turn = on_turn

    def schedule(self) -> None:
        """Makes the Redis server do its pending work in the next event-loop iteration. It is idempotent."""
        if not self.scheduled:
            self.scheduled = True
            self.loop.call_soon(self._on_turn)

    def next_deadline_ns(self) -> int:
        """Returns the monotonic time at which a wait that begins now has lasted for `redis.deadline_ms`."""
        return self.clock.monotonic_ns() + self.settings.deadline_ns
