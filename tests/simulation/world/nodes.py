"""A simulated machine. Its disk and clocks outlive its processes, which run the production `Node` and `Engine`.

Rules of this file:
- a process ends by itself (`fatal`), at a chosen disk operation or message (`disk.crash_at`, `armed`), or by a fault;
- it ends in one of the ways in `plan.ENDS`. A process that ends *itself* counts as killed: the page cache survives.
  So does one that has shut down cleanly;
- it is restarted after a while, as by a supervisor, again and again until it starts.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, NoReturn

from raftcache.catalog.metadata import NodeMetadata
from raftcache.clock import NS_PER_MS
from raftcache.errors import ConfigError, Corruption, IdentityMismatch, StorageFull, UnsupportedVersion
from raftcache.model.ids import NodeId, ShardId
from raftcache.node.engine import Engine
from raftcache.node.node import Node
from raftcache.server.node_files import DiskNodeFiles
from raftcache.shard.env import Env
from raftcache.shard.replica.replica import Replica
from raftcache.shard.rpc.endpoint import RpcEndpoint
from raftcache.statemachine.merkle.node_cache import MerkleNodeCache
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.fs.background import do_nothing
from raftcache.storage.state.store import StateStore
from raftcache.transport.codec import decode_section
from tests.framework.fakes.background import DeferredBackground
from tests.framework.fakes.disk import SimulatedDisk
from tests.framework.fakes.observer import NoObserver
from tests.framework.fakes.page_cache import SimulatedPageCache
from tests.framework.fakes.state import simulated_state_store
from tests.simulation.checkers.checkpoints import CheckedEngine, CheckpointChecker, DiskSpaceChecker
from tests.simulation.checkers.quiescence import QuiescenceChecker
from tests.simulation.faults.plan import Extremes
from tests.simulation.world.constants import DATA, PORT_BASE
from tests.simulation.world.event_kinds import EventKind
from tests.simulation.world.handshakes import Handshakes
from tests.simulation.world.network import SimulatedNetwork
from tests.simulation.world.redis import SimulatedRedis

if TYPE_CHECKING:
    from tests.simulation.world.world import World

RESTART_MS = 300
"""The delay before a process that ended itself is restarted."""
LARGE_DISK_BYTES = 1 << 40


SLOW_SYNC_NS = 30 * NS_PER_MS
"""The extra time of each sync on a permanently slow disk. It is short enough that a backlog clears within the liveness
bound, even with one entry in flight that waits for two syncs: its own and another shard's.
"""
HANGS_ON_NS = 100 * NS_PER_MS
"""How often blocked disk work checks whether the disk still hangs."""


class Crashed(BaseException):
    """Ends a simulated process, after a fatal error or a power failure. It is a `BaseException`, so that the product
    does not catch it.
    """


WALL_START_MS = 1_000_000_000
"""The wall time at which a simulation begins. No run sets a clock back by as much: Linux has no time before 1970."""


class SimulatedClock:
    """A node's monotonic clock and wall clock, both derived from the world's time. The monotonic one may run fast or
    slow.
    """

    __slots__ = ("_offset_ms", "_world", "speed_percent")

    def __init__(self, world: World, offset_ms: int, speed_percent: int) -> None:
        self._world = world
        self._offset_ms = offset_ms
        self.speed_percent = speed_percent

    def monotonic_ns(self) -> int:
        return self._world.now_ns * self.speed_percent // 100

    def wall_us(self) -> int:
        return self.wall_ms() * 1000

    def wall_ms(self) -> int:
        return self._world.now_ns // NS_PER_MS + self._offset_ms

    def jump_wall_ms(self, difference_ms: int) -> None:
        self._offset_ms += difference_ms


class WorldObserver(NoObserver):
    """Counts the engine's events, adds them to the timeline, and fails the run at those that reveal a bug."""

    __slots__ = ("_node",)

    def __init__(self, node: SimulatedNode) -> None:
        self._node = node

    def event(self, name: str, **fields: object) -> None:
        world = self._node.world
        world.checker.count(name)
        if name == "shard_time_resumed":
            world.outages.append((world.now_ns, fields["shard"], fields["passed_ms"]))  # type: ignore[arg-type]
        if name == "leader_preferred" and "sends most" in str(fields["reason"]):
            world.checker.count("sender preferred")
        if name == "replies_lost":
            # The router goes on when a reply sink raises. Here the sink is a simulated client, so that is a violation.
            world.fail("exception", f"node {self._node.node}: {fields}")
        if name == "bad_request_from_node":
            # No simulated node sends a malformed request, so a handler or a format has a bug.
            world.fail("exception", f"node {self._node.node}: {fields}")
        if name == "replicas_differ":
            # Production would repair the replica. Here, any difference between replicas is a violation.
            world.fail("state hashes", f"node {self._node.node}: {fields}")
        if name == "damage_found":
            self._node.checkpoints.on_damage_found(str(fields.get("file")), str(fields.get("reason")))
        if world.lanes is not None:
            told = " ".join(str(fields[key]) for key in ("shard", "term", "leader", "index", "reason") if key in fields)
            world.note(self._node.node, f"{name} {told}")


class SimulatedNode:
    """One simulated machine, with its disk, its clocks and the node process that currently runs on it, if any."""

    def __init__(self, world: World, node: NodeId) -> None:
        self.world = world
        self.node = node
        self.port = PORT_BASE + node
        self.disk_bytes = world.plan.disk_bytes[node - 1] if world.plan.disk_bytes else LARGE_DISK_BYTES
        """The size of the disk. A fault may lower `disk.capacity_bytes` below it."""
        self.disk = SimulatedDisk(random.Random(f"disk {world.seed} {node}"), capacity_bytes=self.disk_bytes)
        self.disk_space = DiskSpaceChecker(self)
        self.disk.crash_error = Crashed
        self.disk.journals = bool(world.plan.budget)
        self.checkpoints = CheckpointChecker(self)
        self.disk.before_step = self.checkpoints.before_disk_operation
        drift = world.plan.clock_drift_percent
        drawn = random.Random(f"clock {world.seed} {node}").choice([-drift, 0, drift])
        speed_percent = 100 + world.plan.drift_percent_of(node=node, drawn=drawn)
        self.clock = SimulatedClock(world, WALL_START_MS + 77_000 * node, speed_percent)
        self.generation = 0
        """Grows by one at each start and each end of a process, so that events of an ended process can be dropped."""
        self.server: Node | None = None
        self.network: SimulatedNetwork | None = None
        self.redis: SimulatedRedis | None = None
        """The Redis server of the process, in worlds that have Redis clients."""
        self.random = random.Random(f"node {world.seed} {node}")
        self.paused_until = 0
        self.disk_slow_until = 0
        self.reported_free_bytes: int | None = None
        """The free space that a fault makes the node measure, whatever its files take."""
        self.ends_how, self.ends_for_ms = "kill", RESTART_MS
        """How the process ends when `Crashed` is raised, and for how long it then stays down."""
        self.armed, self.armed_skip = "", 0
        """The kind of message after which the process ends, and how many of them still pass."""
        self.held_down = False
        """Whether the process must not be restarted for now."""
        self.lost_ns = 0
        """When the node was lost, or 0. A lost node stays down until the cluster has healed without it."""
        self.condemned = ""
        """Why the node refuses to start for good, such as damage that it must not run with; "" if it may start."""
        self.impostor = False
        """Whether this process runs on a copy of another node's data directory; see `handshakes`."""
        self.copy: SimulatedDisk | None = None
        """A copy of the disk that a fault has taken, on which an impostor may start later."""
        self.handshakes: Handshakes | None = None
        """The handshake state of the process. Only worlds with clones have it, because its files would change what
        other seeds do.
        """
        self.flipped_copy = ""
        """The path of the one copy of the hard state in which bits flip."""
        self.flipped_segment = -1
        """The number of the log segment in whose provably synced part a bit was flipped, or -1."""
        slower = world.plan.slow_node_ticks if node == 1 else 0
        self._quiescence = QuiescenceChecker(world)
        self._ticked_engine: Engine | None = None
        self.tick_ns = world.settings.raft.tick_ns * (100 + slower) // speed_percent
        self._soon_ns = 0
        self.degraded = world.plan.degraded if node == 1 else ""

    @property
    def engine(self) -> Engine | None:
        """The running engine, if there is one."""
        return self.server.engine if self.server is not None else None

    def free_bytes(self) -> int:
        """Returns the free disk space as the node measures it."""
        if self.reported_free_bytes is not None:
            return self.reported_free_bytes
        if self.world.plan.hides_full_disks:
            return self.disk_bytes - self.disk.used_bytes()
        return self.disk.free_bytes(DATA)

    def has_work(self) -> bool:
        """Returns whether an iteration of the engine's loop would have something to do now."""
        engine = self.engine
        return engine is None or bool(engine.ready_queue.now or engine.log._batch or engine.log._between_syncs)

    # --- Starting and ending ------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts a new process on the disk as it is."""
        world = self.world
        self.generation += 1
        self.network = SimulatedNetwork(world, self)
        data = DataDirectory.open(
            self.disk, DATA, process_id=self.generation, new_node_id=lambda: self.node, draw_boot_id=self._draw_boot_id
        )
        self.handshakes = Handshakes(self, data) if world.plan.clones else None
        home = DiskNodeFiles(self.disk, data, world.plan.wal, self.fatal)
        scheduler = _Scheduler(self)
        address = f"127.0.0.1:{self.port}"
        make_random = Extremes if world.plan.extremes else random.Random
        observer = WorldObserver(self)
        self.page_cache = SimulatedPageCache(self.clock, scheduler)
        env = Env(
            settings=world.settings,
            clock=self.clock,
            random=make_random(self.random.getrandbits(64)),
            network=self.network,
            rpc=RpcEndpoint(self.node, self.network, self.clock, observer),
            scheduler=scheduler,
            prefetcher=self.page_cache.prefetcher,
            open_state=lambda replica, shard: self._state_store(data.replica_directory(replica), scheduler),
            cpu_ns=lambda: 0,
            memory_free=lambda: 1 << 40,
            disk_free=self.free_bytes,
            fatal=self.fatal,
            observer=observer,
            # The trees of a simulation are tiny. Without a cache, their nodes are still read from the store.
            merkle_cache=MerkleNodeCache(0) if world.plan.seed % 2 else MerkleNodeCache(),
        )
        entry = NodeMetadata(
            self.node, f"n{self.node}", address, address, address, **world.plan.site_of(self.node)._asdict()
        )
        self.server = Node(env, home, entry=entry, version="simulated", build="interpreted")
        self.server.open()
        if world.redis_settings is not None:
            self.redis = SimulatedRedis(self, world.redis_settings, scheduler.call_soon)
        world.note(self.node, "start")
        self._tick_later(self.random.randrange(self.tick_ns))

    def _state_store(self, directory: str, scheduler: _Scheduler) -> StateStore:
        post = scheduler.call_soon
        background = DeferredBackground(post, scheduler.run_task) if self.world.plan.task_ms_max else None
        return simulated_state_store(
            directory,
            disk=self.disk,
            post=post,
            free_bytes_min=0 if self.world.plan.hides_full_disks else self.world.settings.storage.disk_free_bytes_min,
            engine=CheckedEngine(self),
            background=background,
            page_cache=self.page_cache,
        )

    def _draw_boot_id(self) -> int:
        return self.random.getrandbits(62) + 1

    def fatal(self, reason: str) -> NoReturn:
        # The process ends itself, so the machine keeps its page cache, whatever fault was planned.
        self.ends_how, self.ends_for_ms = "kill", RESTART_MS
        raise Crashed(reason)

    def shut_down(self, how: str, for_ms: int) -> NoReturn:
        """Closes the engine as after SIGTERM, and ends the process. It must be called in an event of this node."""
        self.ends_how, self.ends_for_ms = how, for_ms
        if self.engine is not None:
            self.engine.close()
        raise Crashed("it has shut down")

    def end(self, reason: str, how: str, for_ms: int) -> None:
        """Ends the process in the way `how` (one of `plan.ENDS`), and schedules a restart after `for_ms`."""
        world = self.world
        if world.plan.split_every_ms:
            # In its last event, the process may have closed a shard and sent the commands that open the children.
            world.splits.look(self)
        if world.plan.caching_clients:
            world.caches.look(self)
        self.generation += 1
        self.server = None
        if self.redis is not None:
            self.redis.end()
        self.network = self.handshakes = self.redis = None
        self.armed, self.armed_skip = "", 0
        self.ends_how, self.ends_for_ms = "kill", RESTART_MS
        self.paused_until = self._soon_ns = 0
        if how == "kill":
            self.disk.kill()
        else:
            self.disk.crash(self.disk.random, power_cut=how == "cut")
        world.note(self.node, f"END ({how}) {reason}")
        if not self.impostor:
            world.checker.after_end(self)
        world.after(max(1, for_ms) * NS_PER_MS, self.restart, node=self)

    def restart(self) -> None:
        """Starts a new process, unless one is running or the node must stay down, and handles a start that fails."""
        if self.server is not None or self.held_down or self.condemned:
            return
        try:
            self.start()
        except IdentityMismatch as known:
            self.server = None
            self.condemned = str(known)
            self.disk.kill()
        except (Corruption, UnsupportedVersion) as damage:
            self.server = None
            if self.world.plan.may_refuse():
                # Refusing is right: the node may have lost votes or acknowledged entries.
                self.condemned = str(damage)
                self.disk.kill()
                self.world.note(self.node, f"refuses to start: {damage}")
                return
            self.world.fail("corruption", f"node {self.node} refuses to start: {damage}")
        except (ConfigError, StorageFull) as error:
            # The disk failed once more, or is full: a supervisor starts the node again.
            self.end(str(error), "kill", RESTART_MS)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            self.end(str(error), "kill", RESTART_MS)
        else:
            if not self.impostor:
                self.world.checker.after_start(self)

    def message_left(self) -> None:
        """Crashes the process right after it has sent a message of the `armed` kind, once `armed_skip` of them have
        passed.
        """
        if self.armed_skip:
            self.armed_skip -= 1
        else:
            raise Crashed(f"after sending {self.armed}")

    def heal(self) -> None:
        """Ends all faults of this node, and restarts it if it is down."""
        if self.world.ends:
            self.degraded = ""
        self.disk.clear_faults()
        self.free_disk()
        self.disk.crash_at = None
        self.armed = ""
        self.world.unpause(self)
        self.paused_until = self.disk_slow_until = self.lost_ns = 0
        self.held_down = False
        self.restart()

    def free_disk(self) -> None:
        """Gives the disk its whole size back, unless the plan makes this disk permanently full."""
        self.disk.capacity_bytes = self.disk.used_bytes() if self.degraded == "full disk" else self.disk_bytes

    @contextmanager
    def offered(self, shard: ShardId, size: int) -> Iterator[None]:
        """Wraps the offer of a snapshot. If the plan says so, it fits only in the place of the replica's database."""
        world, before = self.world, self.reported_free_bytes
        replica = self.engine.local(shard) if self.engine is not None else None
        if replica is not None and world.now_ns < world.plan.no_room_until_ms * NS_PER_MS:
            if replica.state.files.file_bytes():
                self.reported_free_bytes = world.settings.storage.disk_free_bytes_min // 4 + size - 1
            world.reach_step("offered" if self.reported_free_bytes != before else "receiving", self)
        try:
            yield
        finally:
            self.reported_free_bytes = before

    def _tick_later(self, delay_ns: int) -> None:
        self.world.after(delay_ns, self._tick, kind=EventKind.TICK, node=self)

    def _tick(self) -> None:
        # Schedule the next tick first, so that it belongs to this process even if this tick ends it.
        self._tick_later(self.tick_ns)
        plan = self.world.plan
        if plan.cached_pages and not self.random.randrange(plan.drop_pages_ticks):
            self.page_cache.drop(plan.cached_pages)
        # Tick the engine directly: `Node.tick` would end the process on an exception, which must be a violation here.
        if self.server is not None and self.server.engine is not None:
            self._quiescence.check(self.server.engine)
            self.world.caches.on_tick(self)
            self.disk_space.on_tick()
            if plan.mid_entry_pauses:
                self.server.engine.storage.checkpoint_space._measure = self._draw_allowance
            if plan.stores_trees_late:
                self._hold_trees(self.server.engine)
            self.server.engine.tick()

    def _hold_trees(self, engine: Engine) -> None:
        """Keeps a process from storing its Merkle trees, from its first tick until a random one about 5 s later."""
        maintainer = engine.storage.index_maintainer
        if engine is not self._ticked_engine:
            self._ticked_engine = engine
            maintainer._must_store_tree = lambda machine: False
        elif self.world.healed or not self.random.randrange(50):
            vars(maintainer).pop("_must_store_tree", None)

    def _draw_allowance(self, replica: Replica) -> tuple[int, int]:
        """Replaces `CheckpointSpace._measure`. With an allowance of 0, a replica asks again wherever it could flush."""
        may_pause = replica.machine is not None and replica.machine.is_paused and not self.world.healed
        return int(may_pause and self.random.random() < self.world.plan.mid_entry_pauses), 0

    def hears(self, speaker: SimulatedNode, process: int) -> bool:
        """Returns whether this node's handshake admits the process of `speaker` with the generation `process`."""
        return self.handshakes is None or self.handshakes.admits(speaker, process)

    def on_bytes(self, from_node: NodeId, data: bytes) -> None:
        engine = self.engine
        if engine is not None:
            engine.on_messages(from_node, decode_section(data))


class _Scheduler:
    """Simulates a node's event loop and its thread for blocking work, by events of the world."""

    def __init__(self, owner: SimulatedNode) -> None:
        self._owner = owner
        self._world = owner.world
        self._blocking: list[Callable[[], None]] = []
        """The blocking work that has not run yet."""

    def call_soon(self, function: Callable[[], None]) -> None:
        owner, world = self._owner, self._world
        if world.plan.turn_us_max and owner.node not in world.healed:
            # The loop is busy, so the function runs later.
            due_ns = world.now_ns + int(world.random.random() * world.plan.turn_us_max) * 1_000
            owner._soon_ns = max(owner._soon_ns, due_ns)
        # As on a real loop, it never overtakes an earlier function, not even one from before the node was healed.
        delay_ns = max(0, owner._soon_ns - world.now_ns)
        kind = EventKind.TURN if getattr(function, "__name__", "") == Engine.turn.__name__ else EventKind.TIMER
        world.after(delay_ns, function, kind=kind, node=owner)

    def wait(self) -> None:
        """Does all blocking work now. Only a clean shutdown calls it, so the continuations never run."""
        while self._blocking:
            self._blocking.pop(0)()

    def run_task(self, name: str, run: Callable[[], None]) -> None:
        """Runs a state's background task called `name` after a random delay, and as slowly as the disk is."""
        owner, world = self._owner, self._world
        slowest_ms = world.plan.verification_ms_max if name == "verification" else world.plan.task_ms_max
        delay_ns = int(world.random.random() * slowest_ms * NS_PER_MS)
        world.after(delay_ns, partial(self.run_blocking, run, do_nothing), kind=EventKind.DISK, node=owner)

    def run_blocking(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        owner, world = self._owner, self._world

        def run() -> None:
            if owner.degraded == "hanging disk" and world.healed:
                world.after(HANGS_ON_NS, run, kind=EventKind.DISK, node=owner)
                return
            self._blocking.remove(work)
            work()
            self.call_soon(done)

        self._blocking.append(work)
        slowest_ms = 2 if owner.node in world.healed else world.plan.sync_ms_max
        delay_ns = 1 + int(world.random.random() * slowest_ms * NS_PER_MS)
        if owner.degraded == "slow disk":
            delay_ns += SLOW_SYNC_NS
        delay_ns = max(delay_ns, owner.disk_slow_until - world.now_ns)
        world.after(delay_ns, run, kind=EventKind.DISK, node=owner)
