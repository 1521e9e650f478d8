"""What one seed will do: its rates, its settings and the script of its faults, all drawn before anything runs.

Rules of this file:
- a plan is data. The same seed draws the same plan, and a part of a plan can be run, which is how a failure is shrunk;
- *swarm testing*: each kind of fault and each unusual setting is on in some seeds and off in others, at a rate that the
  seed draws. Faults that are all on at once hide each other's bugs;
- *legal but rare* behaviour ("buggify") needs no hook in the product. Settings go down to one command per entry and one
  message in flight, `Extremes` prefers the ends of ranges, the world decides when ticks come, and some faults are calls
  that are legal at any moment (a campaign, a checkpoint, a rebuild).

Disk damage stays within a budget; see `damage_budget`. In worlds without one, bits flip on at most one node (`inject`).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import astuple, dataclass, field, replace
from functools import partial

from raftcache.catalog.placement import Locality
from raftcache.catalog.settings import ClusterSettings
from raftcache.raft.core import CLOCK_DRIFT_PERCENT_MAX
from raftcache.shard.settings import EngineSettings
from raftcache.storage.lmdb.records import LmdbConfig
from raftcache.storage.wal.wal import WalConfig
from tests.framework.fakes.btree import TreeDatabase
from tests.framework.fakes.state import EngineProfile
from tests.framework.settings import with_settings
from tests.simulation.faults.damage import DAMAGE
from tests.simulation.world.constants import WAL

SAFETY_MS = 8_000
"""The simulated duration of the safety phase, in which faults are injected."""
ENDS = ("kill", "cut", "torn")
"""The ways in which a node's process ends: kill -9 loses nothing, a power cut loses all unsynced data, and a torn one
loses a random part of it.
"""
PROMISES = ("VoteReply", "AppendEntriesReply", "RequestVote", "AppendEntries", "InstallSnapshot", "TimeoutNow")
"""The kinds of messages right after which a fault may crash the sender."""
BUDGETS = ("minority", "scattered", "beyond")
STATE_DAMAGE = ("lost state write", "flipped record")
FIRST_FRESH_SEED = 1_000_000_000
"""The lowest seed that may draw every kind of plan. Fresh seeds come from the clock, and so are higher. Tests name lower
seeds, which stay short.
"""
FIRST_VARIED_STATE_SEED = 1000
"""The lowest seed that draws how its states behave. Tests name lower seeds for their other faults."""
FIRST_DAMAGED_SEED = 1060
"""The lowest seed that may draw a budget for disk damage. Tests name lower seeds for their other faults."""
TARGETED_SHARE = 0.3
"""The share of the fresh seeds that get one of the `TARGETED_PLANS`. Those are short, and take far less of the CPU time."""
COLD_SHARE = 0.4
CACHE_SHARE = 0.3
CACHE_DRIFT_PERCENT = 11
"""How wrong the rate of each clock may be for the client cache."""
CACHE_FAULTS = ("pause", "cut", "cut responses", "lag", "never acknowledge", "reset", "reconnect", "kill", "close")
"""The faults of a caching client. With "lag", responses take up to two delegations. "reset" ends its streams and
the nodes notice first; with "reconnect" the client does. After "kill" and "close" a new process takes its place.
"""
ALL_SHARDS_SHARE = 0.4
"""The share of the seeds without splits that may flush, convert and back up."""
SPLIT_SHARE = 0.4
SPLIT_STEPS = (
    "listed",
    "created",
    "importing",
    "slowed",
    "paused",
    "comparing",
    "closing",
    "closed",
    "opened",
    "aborted",
    "recorded",
    "removed",
)
"""The steps of a split at which a fault may hit, as `SplitChecker` reports them."""
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
IDEMPOTENCY_SHARE = 0.4
LASTING_FAULTS = (
    "none",
    "cannot send snapshots",
    "cannot receive snapshots",
    "hanging disk",
    "full disk",
    "cut",
    "cut one way",
)
"""The faults under which `checkers.tolerance` tests the failure tolerance that the status reports."""
LASTING_SHARE = 0.5
NO_ROOM_SHARE = 0.4
UNCONVERTED_SHARE = 0.15
"""The share of the fresh seeds with `Plan.stores_trees_late`."""
MID_ENTRY_SHARE = 0.3
SMALL_DISK_SHARE = 0.04
"""The share of the fresh seeds that fill small disks. Each takes several times as long as another seed."""
SMALL_DISK_SCALE = 64
"""On small disks, the sizes in the settings are the defaults divided by this. So the disk's reserve is 4 MiB."""


@dataclass(frozen=True, slots=True)
class CacheScenario:
    """The faults and the writes that a plan with caching clients draws from. Few of them together reach rare cases."""

    leader_faults: dict[str, int] = field(default_factory=dict)
    """The mean interval of each kind of fault, in milliseconds."""
    client_faults: tuple[str, ...] = CACHE_FAULTS
    delegations_ms: tuple[int, ...] = (500, 1_000, 2_000, 2_000, 3_000)
    writes: tuple[str, ...] = ()
    """The kinds of writes, by their names in `workloads.client_cache.writers`. Without any, all are used."""
    drop_ms_max: int = 7_000
    """The longest pause between two drops of a namespace."""
    is_bursty: bool = False
    """Whether writes come in bursts, with seconds between them in which the replicas' clocks drift apart."""


CACHE_SCENARIOS = {
    "mixed": CacheScenario({"isolate leader": 6_000}),
    "lag": CacheScenario({}, ("lag", "cut"), (500, 1_000)),
    "silence": CacheScenario({}, ("never acknowledge",), (1_000,), ("put", "put many")),
    "reconnects": CacheScenario({}, ("reset", "reconnect")),
    "old leaders": CacheScenario({"pause leader": 2_500}, delegations_ms=(500, 1_000)),
    "failovers": CacheScenario({"crash leader": 2_000}, ("pause",), (2_000, 3_000), drop_ms_max=3_000),
    "transfers": CacheScenario({"transfer leader": 700}, ("pause",), (3_000,)),
    "outages": CacheScenario({"crash all": 3_000}, ("pause",), (3_000,), ("long TTL",)),
    "expiry": CacheScenario({}, ("close",), writes=("short TTL", "TTL", "touch"), drop_ms_max=60_000),
    "idle": CacheScenario({}, ("close",), writes=("TTL",), drop_ms_max=60_000, is_bursty=True),
    "transactions": CacheScenario(writes=("transaction", "put many", "delete many")),
    "eviction": CacheScenario({}, ("close",), writes=("put",), drop_ms_max=60_000),
}


class Extremes(random.Random):
    """A source of random numbers whose `randint` prefers the ends of its range, so that rare but legal choices become
    common.
    """

    def randint(self, a: int, b: int) -> int:
        luck = self.random()
        return a if luck < 0.3 else b if luck < 0.4 else super().randint(a, b)


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault of a plan: its time, its kind, and the nodes that it hits."""

    at_ms: int
    kind: str
    node: int = 0
    """The node that the fault hits. 0 means all nodes, or none in particular."""
    to: int = 0
    """The other node, for a fault of a link."""
    for_ms: int = 0
    how: str = ""
    number: int = 0
    """A parameter whose meaning depends on `kind`: a random number to choose by, disk operations to wait, or
    milliseconds to jump.
    """
    step: str = ""
    """One of `SPLIT_STEPS`, if the fault waits from `at_ms` on until a split reaches that step. Without a `node`, it then
    hits the node that has reached it. With "renaming" it waits for the last step of a conversion. With "offered" it
    waits until a node lacks the room for a snapshot, and with "receiving" until it has made that room. With
    "large call" it waits until a client of a small disk sends one, and with "mid-entry checkpoint" until a node
    publishes a checkpoint that includes a part of an entry.
    """

    def __str__(self) -> str:
        who = f" n{self.node}" if self.node else ""
        other = f"->n{self.to}" if self.to else ""
        rest = [self.how] if self.how else []
        if self.for_ms:
            rest.append(f"for {self.for_ms} ms")
        if self.number:
            rest.append(f"[{self.number}]")
        if self.step:
            rest.append(f"at the next split step {self.step!r}")
        return f"{self.at_ms:6} ms  {self.kind}{who}{other} {' '.join(rest)}".rstrip()


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that a seed determines: the cluster's size and settings, the workload, the network's behaviour, and
    the script of faults.
    """

    seed: int
    nodes: int
    """The number of founding nodes. Each shard has three voters, so with more nodes some shards lie apart from the
    catalog.
    """
    spares: int
    """The number of further nodes that wait to be joined."""
    shards: int
    loss: float
    duplicate: float
    delay_ms_max: int
    reorder: bool
    """Whether messages may overtake each other, which they never do on a real connection."""
    sync_ms_max: int
    """The longest time that a sync in a thread takes."""
    turn_us_max: int
    """The longest delay of a callback that a node schedules with `call_soon`."""
    slow_node_ticks: int
    """Per cent by which the first node's ticks are longer than they should be."""
    operate_every_ms: int
    """The longest pause between two actions of the operator. 0 means that there is no operator."""
    cancels: float
    """The share of the changes in progress that the operator cancels when it meets them."""
    degraded: str
    """A permanent fault of the first node: "slow disk", "full disk", "hanging disk" (it stops responding once the
    others have healed), or "" for none.
    """
    restless: bool
    """Whether clients go on after everything has healed, so that lagging replicas must catch up under load."""
    clients: int
    client_timeout_ms: int
    """How long a client waits for a reply before it goes on through another node."""
    faithful: bool
    """Whether a client stays with one node as long as its operations succeed. If not, each operation goes through a
    random node.
    """
    counters: int
    pipelines: int
    """The number of clients with several commands in flight under a session."""
    pipeline_window: int
    pause_ms_max: int
    """The longest pause between two operations of a client."""
    reads: float
    """The share of reads among the clients' operations."""
    value_bytes_max: int
    """The most padding in a value. A write must be longer than a sector to be torn."""
    extremes: bool
    left_out: str
    """What becomes of the minority that is not healed in the liveness phase: it stays "down", "cut" off, or is "none"."""
    one_at_a_time: bool
    """Whether at most one node is out at a time, so that a majority goes on and the returning node has missed
    something.
    """
    flips_node: int
    """The one node in whose files bits flip, or 0. The other nodes keep what it loses."""
    settings: EngineSettings
    clones: bool = False
    """Whether a node's data directory is copied, and a process is started on the copy, beside the node or in its
    place.
    """
    read_leases: bool = False
    """Whether leaders serve reads under a leader lease."""
    clock_drift_percent: int = 0
    """How much faster or slower than the world's some nodes' clocks run."""
    fast_clock_node: int = 0
    """The only node whose clock is fast, while those of all other nodes and clients are slow. With 0, each rate is drawn."""
    features: tuple[str, ...] | None = None
    """The feature workloads to run, by their names in `workloads.features`. None lets the seed decide."""
    budget: str = ""
    """How much damage disks may do: see `damage_budget.py`."""
    planner: bool = False
    """Whether the balancer runs, and an operator submits jobs; see `workloads.jobs`."""
    changes_replica_count: bool = False
    """Whether that operator also changes the replica count; see `workloads.replica_count`."""
    has_sender: bool = False
    """Whether the balancer runs, and one node sends most requests of a shard; see `workloads.senders`."""
    lasting_fault: str = ""
    """One of `LASTING_FAULTS`, or "" for a run without the tolerance phase."""
    zones: int = 1
    moves_max: int = 8
    task_ms_max: int = 0
    """The longest delay of a state's background work, such as the sync of a checkpoint. With 0 it is done at once."""
    verification_ms_max: int = 0
    """The longest time for which a checkpoint is verified in the background. With 0 it is verified when it is opened."""
    compacts: bool = False
    """Whether a database with a few unused pages is replaced by a compact copy."""
    grows: bool = False
    """Whether a database soon reaches the size limit that only a blocking checkpoint can raise."""
    closes_when_idle: bool = False
    """Whether a database asks for a checkpoint after every commit, as an idle one does so that it can be closed."""
    has_spare_memory: bool = True
    """Whether a snapshot is indexed before it is installed. Otherwise its replica restarts to index it."""
    no_room_until_ms: int = 0
    """Until this time, no node has room for a snapshot beside the state that it replaces."""
    split_every_ms: int = 0
    """The longest pause between two splits that an operator asks for; see `workloads.splits`. With 0 there are none."""
    auto_split: bool = False
    """Whether the balancer submits the splits, and not that operator."""
    calls_all_shards: bool = False
    """Whether the seed also draws from the workloads in `workloads.all_shards`."""
    interrupts_backups: bool = False
    """Whether backups often fail at their first or last step, and must be resumed."""
    must_serve: bool = False
    """Whether the faults are so mild that a flushed database must serve again before they end."""
    repeats_imports: bool = False
    """Whether the children of a split get their first copied records once more when the copy is almost complete."""
    split_retention_ms: int = ClusterSettings().split_retention_ms
    copy_bytes_per_second: int = 0
    """The setting `jobs.bytes-per-second`, which paces the copy of a split."""
    caching_clients: int = 0
    """The number of clients that answer reads from their own memory; see `workloads.client_cache`."""
    cache_scenario: str = "mixed"
    """A key of `CACHE_SCENARIOS`."""
    delegation_ms: int = ClusterSettings().client_cache_delegation_ms
    copies_max: int = ClusterSettings().client_cache_copies_max
    cached_pages: int = 0
    """How many pages fit into each node's page cache, or 0 if all do."""
    drop_pages_ticks: int = 1
    """The mean number of ticks after which a node with `cached_pages` loses them all."""
    idempotency_ttl_ms: int = 0
    """The TTL of idempotency keys, or 0 if no client uses them. A day outlasts all jumps of clocks."""
    stores_trees_late: bool = False
    """Whether each process keeps its Merkle trees in memory for a while, so that faults meet the conversion of a state
    that has keys, as after an upgrade from 0.5.0.
    """
    disk_bytes: tuple[int, ...] = ()
    """The size of each node's disk, if the disks are so small that clients fill them."""
    hides_full_disks: bool = True
    """Whether a fault fills a disk as a quota does: writes fail, although the node measures enough free space."""
    mid_entry_pauses: float = 0.0
    """The probability that a replica pauses for a checkpoint where an entry allows one, as if its disk were full."""
    wal: WalConfig = WAL
    faults: tuple[Fault, ...] = ()
    safety_ms: int = SAFETY_MS

    def cluster_settings(self) -> ClusterSettings:
        """Returns the cluster's settings, in which the balancer either reacts within a second or is off."""
        settings = ClusterSettings(
            read_leases=self.read_leases,
            jobs_moves_max=self.moves_max,
            split_retention_ms=self.split_retention_ms,
            jobs_bytes_per_second=self.copy_bytes_per_second,
            client_cache_delegation_ms=self.delegation_ms,
            client_cache_copies_max=self.copies_max,
        )
        if self.planner or self.has_sender:
            return replace(settings, heal_after_ms=1_000, balance_after_ms=300, balance_pin_ms=0, split=self.auto_split)
        return replace(settings, heal=False, balance=False, balance_leaders=False, split=False)

    def engine_profile(self) -> EngineProfile:
        """Returns when the simulated storage engine asks for its rare steps."""
        profile = EngineProfile(
            verifies_quickly=not self.verification_ms_max,
            waste_bytes_min=4 << 10 if self.compacts else 1 << 60,
            map_bytes_min=4 << 10 if self.grows else 1 << 60,
            closes_when_idle=self.closes_when_idle,
            has_spare_memory=self.has_spare_memory,
        )
        if not self.disk_bytes:
            return replace(profile, sync_every_bytes=1 << 10)
        waste_bytes_min = LmdbConfig().waste_bytes_min // SMALL_DISK_SCALE
        return replace(profile, database=TreeDatabase, waste_bytes_min=waste_bytes_min, waste_per_live_byte=2)

    def site_of(self, node: int) -> Locality:
        """Returns the node's zone and host. In plans with the balancer, the last spare shares the first node's host."""
        host = 1 if node == self.nodes + self.spares else node
        return Locality(zone="abc"[host % self.zones], host=f"h{host}") if self.planner else Locality()

    def drift_percent_of(self, *, node: int = 0, drawn: int) -> int:
        """Returns by how many per cent the clock of a node, or without one of a client, is fast. That is the `drawn`
        value unless the plan has a `fast_clock_node`.
        """
        if not self.fast_clock_node:
            return drawn
        return self.clock_drift_percent if node == self.fast_clock_node else -self.clock_drift_percent

    def may_refuse(self) -> bool:
        """Returns whether the damage may be so bad that a node rightly refuses to start."""
        return self.budget == "beyond"

    def only(self, chosen: list[int]) -> Plan:
        """Returns this plan with only the faults at the `chosen` positions."""
        return replace(self, faults=tuple(self.faults[place] for place in sorted(set(chosen))))


@dataclass(slots=True)
class _Script:
    """Collects a plan's faults, drawing the times for one kind after the other."""

    draw: random.Random
    safety_ms: int
    faults: list[Fault] = field(default_factory=list)

    def every(self, mean_ms: int, make: Callable[[int], Fault]) -> None:
        if not mean_ms:
            return
        at_ms = self.draw.randrange(2 * mean_ms)
        while at_ms < self.safety_ms:
            self.faults.append(make(at_ms))
            at_ms += 1 + self.draw.randrange(2 * mean_ms)


def draw_plan(
    seed: int,
    *,
    safety_ms: int = SAFETY_MS,
    budget: str | None = None,
    planner: bool = False,
    splits: bool = False,
    caches: bool = False,
    small_disks: bool = False,
) -> Plan:
    """Returns the plan of a seed. Unless `budget` or `planner` is given, about a third of the seeds draw disk damage, a
    fifth the balancer, and a tenth each the plans for lease reads, reads at followers and checkpoints. Two fifths of all
    these also split shards, and with `splits` all do. Three tenths have caching clients, and with `caches` all have; a
    third of those get the plan of one of the `CACHE_SCENARIOS`.

    These shares leave out the seeds that get one of the `TARGETED_PLANS`, which is used only if it fits the arguments,
    and the few that fill small disks. With `small_disks` all seeds do that.
    """
    is_ordinary = seed >= FIRST_FRESH_SEED and budget is None and not (planner or splits or caches)
    if small_disks or (is_ordinary and random.Random(f"has small disks {seed}").random() < SMALL_DISK_SHARE):
        return filling_disks(seed)
    draw = random.Random(f"is targeted {seed}")
    if seed >= FIRST_FRESH_SEED and draw.random() < TARGETED_SHARE:
        plan = targeted(seed, draw.choice(list(TARGETED_PLANS)))
        fits = (
            (plan.planner or not planner)
            and (plan.split_every_ms or not splits)
            and (plan.caching_clients or not caches)
        )
        if fits and budget in (None, plan.budget) and plan.safety_ms <= safety_ms:
            return plan
    draw = random.Random(f"caches {seed}")
    caches |= draw.random() < CACHE_SHARE and seed >= FIRST_FRESH_SEED
    if caches and budget is None and not planner and draw.random() < 1 / 3:
        plan = _for_caches(seed, safety_ms, draw.choice(list(CACHE_SCENARIOS)))
    else:
        plan = _draw_without_splits(seed, safety_ms, budget, planner=planner)
    drawn = seed >= FIRST_FRESH_SEED and random.Random(f"splits {seed}").random() < SPLIT_SHARE
    plan = with_splits(plan) if splits or drawn else plan
    may_lose_writes = seed >= FIRST_FRESH_SEED and (plan.flips_node or plan.budget == "minority")
    plan = with_state_damage(plan) if may_lose_writes and random.Random(f"loses {seed}").random() < 0.6 else plan
    draw = random.Random(f"lasting {seed}")
    if seed >= FIRST_FRESH_SEED and draw.random() < LASTING_SHARE:
        plan = _with_lasting_fault(plan, draw.choice(LASTING_FAULTS))
    if seed >= FIRST_FRESH_SEED and random.Random(f"all shards {seed}").random() < ALL_SHARDS_SHARE:
        plan = replace(plan, calls_all_shards=True)
    if seed >= FIRST_FRESH_SEED and random.Random(f"no room {seed}").random() < NO_ROOM_SHARE:
        plan = replace(plan, no_room_until_ms=plan.safety_ms)
    if seed >= FIRST_FRESH_SEED and random.Random(f"is cold {seed}").random() < COLD_SHARE:
        plan = with_cold_pages(plan)
    draw = random.Random(f"idempotency {seed}")
    if seed >= FIRST_FRESH_SEED and draw.random() < IDEMPOTENCY_SHARE:
        plan = replace(plan, idempotency_ttl_ms=draw.choice([1_000, 4_000, DAY_MS, DAY_MS]))
    if seed >= FIRST_FRESH_SEED and random.Random(f"pauses {seed}").random() < MID_ENTRY_SHARE:
        plan = with_mid_entry_checkpoints(plan)
    plan = _with_shutdowns(plan) if seed >= FIRST_FRESH_SEED else plan
    return with_caches(plan) if caches else plan


def _draw_without_splits(seed: int, safety_ms: int, budget: str | None, *, planner: bool) -> Plan:
    if budget is None and not planner and seed >= FIRST_FRESH_SEED and seed % 10 == 0:
        return leased(seed, safety_ms)
    if budget is None and not planner and seed >= FIRST_FRESH_SEED and seed % 10 == 5:
        return reading_at_followers(seed, safety_ms)
    if budget is None and not planner and seed >= FIRST_FRESH_SEED and seed % 10 == 3:
        return checkpointing(seed, safety_ms)
    if budget is None and not planner and seed >= FIRST_DAMAGED_SEED:
        budget = random.Random(f"budget {seed}").choice([*BUDGETS, *[""] * 6])
        planner = not budget and random.Random(f"planner {seed}").random() < 0.3
    if planner and not budget and seed >= FIRST_FRESH_SEED and seed % 3 == 0:
        return changing_replica_count(seed, safety_ms)
    plan = _with_planner(_draw_plan(seed, 2 * safety_ms)) if planner else _draw_plan(seed, safety_ms)
    plan = _with_damage(plan, budget) if budget else plan
    plan = _with_varied_states(plan) if seed >= FIRST_VARIED_STATE_SEED else plan
    return (
        with_quiescing(plan) if seed >= FIRST_DAMAGED_SEED and random.Random(f"sleep {seed}").random() < 0.3 else plan
    )


def _with_shutdowns(plan: Plan) -> Plan:
    """Returns the plan with a clean shutdown before some of its crashes."""
    draw = random.Random(f"shutdowns {plan.seed}")
    # Damage and copies count on a crash that happens at once, even if the node is paused.
    share = 0 if plan.budget or plan.clones or plan.flips_node else draw.choice([0, 0.5])
    faults = [
        replace(each, kind=each.kind.replace("crash", "shut down"))
        if each.kind in ("crash", "crash all", "crash leader") and draw.random() < share
        else each
        for each in plan.faults
    ]
    return replace(plan, faults=tuple(faults))


def with_mid_entry_checkpoints(plan: Plan) -> Plan:
    """Returns the plan with checkpoints inside entries, and with replicas that restart from them."""
    draw = random.Random(f"mid-entry {plan.seed}")
    script = _Script(draw, plan.safety_ms, list(plan.faults))
    _aim_at_mid_entry_checkpoints(script, 1_000, with_snapshots=False)
    faults = tuple(sorted(script.faults, key=lambda fault: fault.at_ms))
    return replace(plan, faults=faults, mid_entry_pauses=draw.choice([0.02, 0.2]))


def _aim_at_mid_entry_checkpoints(script: _Script, mean_ms: int, *, with_snapshots: bool) -> None:
    """Adds faults after which a replica loads such a checkpoint. `with_snapshots` needs a plan with a `flips_node`."""
    draw = script.draw
    kinds = ["crash", "crash all", "shut down", "lose state", *["refuse other state"] * 2 * with_snapshots]
    script.every(
        mean_ms,
        lambda t: Fault(t, draw.choice(kinds), for_ms=10, how=draw.choice(ENDS), number=1, step="mid-entry checkpoint"),
    )


def filling_disks(seed: int, workload: str = "") -> Plan:
    """Returns a plan in which one of `workloads.small_disks` fills the disks of three nodes, which crash and shut down."""
    draw = random.Random(f"small disks {seed}")
    drawn = draw.choice(["large calls"] * 4 + ["backlog", "large values"])
    workload, plan, script = workload or drawn, targeted(seed, "failovers"), _Script(draw, 12_000)
    kinds = ["crash", "crash all", "crash leader", "crash at write", "shut down", "shut down all", "isolate"]
    kinds = draw.sample([*kinds, "slow disk", "lose state", "transfer leader"], 4)

    def fault(at_ms: int, step: str = "") -> Fault:
        node, for_ms = 0 if step else draw.randint(1, 3), draw.choice([10, 200, 2_000])
        return Fault(at_ms, draw.choice(kinds), node, 0, for_ms, draw.choice(ENDS), draw.randrange(400), step)

    script.every(draw.choice([0, 3_000, 8_000]), fault)
    script.every(draw.choice([0, 5_000]), partial(fault, step="large call"))
    _aim_at_mid_entry_checkpoints(script, draw.choice([0, 3_000, 6_000]), with_snapshots=True)
    settings = _scaled_down(with_settings(plan.settings, quiesce_after_ticks=draw.choice([0, 20])))
    smallest = int(settings.storage.disk_free_bytes_min * draw.choice([3, 4, 5]))
    factors = draw.sample(draw.choice([[1, 1, 1], [1, 1, 1], [1, 1.1, 1.2], [1, 1, 2], [1, 1.5, 1.5]]), 3)
    if draw.random() < 0.3:
        # This node returns to a full cluster, and needs a snapshot.
        script.faults.append(Fault(draw.randrange(3_000, 9_000), "crash", draw.randint(1, 3), for_ms=5_000, how="cut"))
    return replace(
        plan,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        safety_ms=script.safety_ms,
        settings=settings,
        wal=WalConfig(*[size // SMALL_DISK_SCALE for size in astuple(WalConfig())]),
        disk_bytes=tuple(int(smallest * factor) >> 12 << 12 for factor in factors),
        hides_full_disks=False,
        flips_node=draw.randint(1, 3),
        features=(*draw.choice([(), (), ("watch",), ("ttl",), ("lease",)]), workload),
        shards=draw.choice([1, 1, 2]) if workload == "large calls" else 1,
        delay_ms_max=1,
        sync_ms_max=draw.choice([2, 10]),
        task_ms_max=draw.choice([0, 5, 50]),
        has_spare_memory=draw.random() < 0.7,
        clients=1,
        counters=draw.choice([0, 1]),
        pause_ms_max=400,
    )


def _scaled_down(settings: EngineSettings) -> EngineSettings:
    """Divides the settings that decide about disk space by `SMALL_DISK_SCALE`. An entry may still have thousands of
    commands, which stands for a busy cluster with deeper trees.
    """
    names = (
        (settings, "apply_bytes_per_turn retained_bytes_min backlog_bytes_max"),
        (settings.storage, "disk_free_bytes_min segment_bytes memtable_bytes"),
        (settings.storage, "log_bytes_max log_bytes_per_checkpoint trailing_log_bytes"),
        (settings.raft, "uncommitted_bytes_max"),
        (settings.limits, "step_records"),
    )
    sizes = {name: getattr(section, name) // SMALL_DISK_SCALE for section, words in names for name in words.split()}
    return with_settings(settings, **sizes)


def _with_lasting_fault(plan: Plan, fault: str) -> Plan:
    # Without a trailing log, a follower needs a snapshot once it has missed a single entry.
    settings = with_settings(plan.settings, trailing_log_bytes=0) if fault.endswith("snapshots") else plan.settings
    if fault == "hanging disk":
        # A sync on the loop takes no simulated time, so the disk would begin to hang only after the status was read.
        settings = with_settings(settings, sync_inline_below_us=-1)
    return replace(plan, lasting_fault=fault, settings=settings)


def impaired(seed: int, fault: str) -> Plan:
    """Returns a plan with little else than the tolerance phase, under this one of the `LASTING_FAULTS`."""
    return _with_lasting_fault(
        replace(targeted(seed, "snapshots"), faults=(), clients=0, counters=0, safety_ms=0), fault
    )


def changing_replica_count(seed: int, safety_ms: int = SAFETY_MS) -> Plan:
    """Returns a plan with the balancer in which the replica count changes. It has five or six hosts, mostly in three
    zones.
    """
    draw = random.Random(f"replica count {seed}")
    plan = _with_varied_states(_with_planner(_draw_plan(seed, 2 * safety_ms), nodes=draw.choice([4, 5, 5])))
    plan = replace(plan, changes_replica_count=True, shards=2, zones=draw.choice([1, 2, 3, 3, 3]))
    return with_quiescing(plan) if draw.random() < 0.3 else plan


def leased(seed: int, safety_ms: int = SAFETY_MS) -> Plan:
    """Returns a plan for lease reads: a fast network, leaders that are replaced without noticing, and few other
    faults.
    """
    draw, plan = random.Random(f"leased {seed}"), _draw_plan(seed, safety_ms)
    script = _Script(draw, safety_ms)
    script.every(1_500, lambda t: Fault(t, "isolate leader", for_ms=1_500, number=draw.getrandbits(8)))
    script.every(2_000, lambda t: Fault(t, "pause leader", for_ms=2_000, how="cut", number=draw.getrandbits(8)))
    script.every(3_000, lambda t: Fault(t, "crash", draw.randint(1, plan.nodes), for_ms=10, how=draw.choice(ENDS)))
    return replace(
        plan,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        read_leases=True,
        settings=with_settings(plan.settings, election_timeout_ticks=draw.choice([5, 5, 10]), heartbeat_ticks=1),
        clones=False,
        flips_node=0,
        features=(),
        loss=min(plan.loss, 0.02),
        sync_ms_max=min(plan.sync_ms_max, 5),
        delay_ms_max=min(plan.delay_ms_max, 5),
        pause_ms_max=40,
        reads=0.5,
        counters=0,
        pipelines=0,
    )


def reading_at_followers(seed: int, safety_ms: int = SAFETY_MS) -> Plan:
    """Returns a plan for reads at followers: a network that is fast enough for them, many reads, keys with a TTL, and
    leaders and members that change often.
    """
    draw, plan = random.Random(f"followers {seed}"), _draw_plan(seed, safety_ms)
    script = _Script(draw, safety_ms)
    script.every(1_200, lambda t: Fault(t, "isolate leader", for_ms=1_200, number=draw.getrandbits(8)))
    script.every(1_000, lambda t: Fault(t, "transfer", draw.randint(1, 4), number=draw.getrandbits(8)))
    script.every(2_000, lambda t: Fault(t, "pause", draw.randint(1, 4), for_ms=draw.choice([150, 1_200])))
    script.every(2_000, lambda t: Fault(t, "slow disk", draw.randint(1, 4), for_ms=300))
    return replace(
        plan,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        settings=with_settings(
            plan.settings, election_timeout_ticks=5, heartbeat_ticks=1, sync_inline_below_us=-1, push_commits=False
        ),
        nodes=3,
        spares=1,
        shards=1,
        operate_every_ms=draw.choice([150, 600]),
        clones=False,
        flips_node=0,
        degraded="",
        one_at_a_time=True,
        features=("ttl",),
        loss=min(plan.loss, 0.02),
        sync_ms_max=draw.choice([5, 40]),
        delay_ms_max=draw.choice([10, 30]),
        clients=6,
        client_timeout_ms=400,
        faithful=False,
        pause_ms_max=40,
        reads=0.8,
        value_bytes_max=1,
        counters=0,
        pipelines=0,
    )


def with_cold_pages(plan: Plan) -> Plan:
    """Returns the plan with records that soon leave the memtable, and pages that soon leave the page cache."""
    draw = random.Random(f"cold {plan.seed}")
    return replace(
        plan,
        settings=with_settings(plan.settings, memtable_bytes=draw.choice([1, 1, 1_000])),
        cached_pages=draw.choice([2, 16, 1_000]),
        drop_pages_ticks=draw.choice([1, 5, 20]),
    )


def reading_cold_pages(seed: int) -> Plan:
    """Returns a plan in which many reads, pipelined ones too, wait for pages at leaders and followers."""
    return with_cold_pages(replace(reading_at_followers(seed, 4_000), pipelines=2))


def checkpointing(seed: int, safety_ms: int = SAFETY_MS) -> Plan:
    """Returns a plan for checkpoints: many commits and checkpoints, crashes in the middle of them, and one node whose
    states are damaged and refused.
    """
    draw, plan = random.Random(f"checkpointing {seed}"), _with_varied_states(_draw_plan(seed, safety_ms))
    script, victim = _Script(draw, safety_ms), draw.randint(1, 3)

    def crash(at_ms: int, kind: str, node: int, number: int = 0) -> Fault:
        return Fault(at_ms, kind, node, for_ms=draw.choice([10, 500]), how=draw.choice(ENDS), number=number)

    script.every(1_500, lambda t: crash(t, "crash at write", draw.randint(1, 3), draw.randrange(40)))
    script.every(1_500, lambda t: crash(t, "crash", victim))
    script.every(1_500, lambda t: Fault(t, "failed manifest sync", draw.randint(1, 3), number=draw.randrange(2)))
    script.every(3_000, lambda t: Fault(t, "isolate", draw.randint(1, 3), for_ms=1_000))
    script.every(3_000, lambda t: Fault(t, "lose state", draw.randint(1, 3), number=draw.getrandbits(8)))
    script.every(2_500, lambda t: Fault(t, "refuse state", victim, number=draw.getrandbits(8)))
    script.every(700, lambda t: Fault(t, "flip", victim, how="checkpoint", number=draw.getrandbits(30)))
    settings = with_settings(
        plan.settings,
        election_timeout_ticks=5,
        heartbeat_ticks=1,
        log_bytes_per_checkpoint=draw.choice([2_000, 20_000]),
        memtable_bytes=draw.choice([1, 1, 3_000]),
    )
    return replace(
        plan,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        settings=settings,
        nodes=3,
        spares=0,
        shards=draw.choice([1, 2]),
        flips_node=victim,
        compacts=draw.random() < 0.7,
        task_ms_max=draw.choice([20, 200]),
        left_out=draw.choice(["down", "cut"]),
        one_at_a_time=False,
        operate_every_ms=0,
        clones=False,
        degraded="",
        features=(),
        loss=min(plan.loss, 0.01),
        sync_ms_max=min(plan.sync_ms_max, 20),
        delay_ms_max=min(plan.delay_ms_max, 10),
        clients=2,
        counters=1,
        pipelines=0,
        pause_ms_max=60,
        reads=0.2,
    )


def splitting(seed: int) -> Plan:
    """Returns a short plan with many splits for its CPU time: a fast cluster, and no faults but those aimed at them."""
    draw, plan = random.Random(f"mostly splits {seed}"), _draw_plan(seed, 5_000)
    settings = with_settings(
        EngineSettings(),
        election_timeout_ticks=5,
        heartbeat_ticks=1,
        quiesce_after_ticks=draw.choice([0, 3]),
        log_bytes_per_checkpoint=draw.choice([2_000, 1 << 20, 1 << 20]),
        sync_inline_below_us=-1,
    )
    plan = replace(
        plan,
        faults=(),
        settings=settings,
        nodes=draw.choice([3, 3, 4]),
        spares=0,
        shards=1,
        delay_ms_max=draw.choice([1, 10]),
        sync_ms_max=draw.choice([2, 20]),
        turn_us_max=0,
        operate_every_ms=0,
        clones=False,
        flips_node=0,
        degraded="",
        restless=False,
        features=(),
        clients=2,
        counters=1,
        pipelines=draw.choice([0, 1]),
        pause_ms_max=120,
        value_bytes_max=1,
    )
    return replace(with_splits(plan), split_every_ms=300, calls_all_shards=False)


def with_splits(plan: Plan) -> Plan:
    """Returns the plan with an operator who splits shards, and with faults that wait for the steps of those splits."""
    draw = random.Random(f"splitting {plan.seed}")
    # A split takes dozens of round trips and needs all nodes of its shards, so most plans get fewer other faults. Those
    # with damage or copies keep all, because those depend on each other.
    share = 1 if plan.budget or plan.clones else draw.choice([0.1, 0.3, 1])
    script = _Script(
        draw, plan.safety_ms, [each for each in plan.faults if each.kind == "lose" or draw.random() < share]
    )
    kinds = [
        "crash",
        "crash",
        "crash all",
        "crash leader",
        "crash at write",
        "isolate",
        "pause",
        "full disk",
        "slow disk",
    ]
    kinds = draw.sample([*kinds, "transfer", "lose state", "silence catalog", "cancel splits", "cancel splits"], 4)

    def aimed(at_ms: int) -> Fault:
        kind, node = draw.choice(kinds), draw.choice([0, 0, draw.randint(1, plan.nodes)])
        for_ms = draw.choice([1_000, 3_000] if kind == "silence catalog" else [10, 200, 1_200])
        number = {"crash at write": draw.randrange(8), "full disk": 0}.get(kind, draw.getrandbits(8))
        how = draw.choice(ENDS) if kind.startswith("crash") else ""
        return Fault(at_ms, kind, node, for_ms=for_ms, how=how, number=number, step=draw.choice(SPLIT_STEPS))

    script.faults += [aimed(0) for _ in range(draw.choice([0, 2, 4]))]
    script.every(draw.choice([700, 2_000]), aimed)
    if draw.random() < 0.4:
        # From then on, the time of the first shards is an hour behind all wall clocks.
        at_ms = draw.randrange(500, 2_500)
        script.faults += [Fault(at_ms, "clock", node + 1, number=HOUR_MS) for node in range(plan.nodes + plan.spares)]
    auto_split = plan.seed >= FIRST_FRESH_SEED and plan.planner and plan.seed % 2 == 0
    return replace(
        plan,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        settings=replace(plan.settings, split_batch_bytes=draw.choice([2 << 10, 8 << 10, 512 << 10])),
        split_every_ms=draw.choice([300, 1_500]),
        auto_split=auto_split,
        calls_all_shards=plan.seed >= FIRST_FRESH_SEED,
        # The balancer must wait until a closed shard has left a node.
        split_retention_ms=draw.choice([1_000, 3_000] if plan.planner else [1_000, 1_000, plan.split_retention_ms]),
        copy_bytes_per_second=draw.choice([0, 0, 20_000]),
        # Two shards have a replica for each of six nodes, so the cluster would split neither.
        shards=1 if auto_split else min(plan.shards, 2),
        loss=min(plan.loss, draw.choice([0.0, 0.01, 0.05])),
        delay_ms_max=min(plan.delay_ms_max, draw.choice([1, 10, 10, 100])),
        sync_ms_max=min(plan.sync_ms_max, draw.choice([2, 20, 20, 100])),
        operate_every_ms=plan.operate_every_ms and max(plan.operate_every_ms, draw.choice([600, 3_000])),
        clients=min(plan.clients, 3),
        pause_ms_max=max(plan.pause_ms_max, 40),
    )


def with_state_damage(plan: Plan, kind: str = "") -> Plan:
    """Returns the plan with damage to the databases of running replicas. `kind` is one of `STATE_DAMAGE`, and is drawn
    if it is empty. Lost writes need a `flips_node`, which then has all damage, or the budget "minority".
    """
    draw = random.Random(f"lost writes {plan.seed}")
    kind = kind or random.Random(f"state damage {plan.seed}").choice(STATE_DAMAGE)
    script = _Script(draw, plan.safety_ms, list(plan.faults))
    script.every(
        draw.choice([200, 700]),
        lambda t: Fault(t, kind, plan.flips_node or draw.randint(1, plan.nodes), number=draw.getrandbits(30)),
    )
    # Records must leave the memtable to be damaged, and only the scrub finds those that nobody reads.
    settings = with_settings(
        plan.settings, memtable_bytes=draw.choice([1, 1, 1, 3_000]), scrub_bytes_per_second=16 << 20
    )
    return replace(plan, settings=settings, faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)))


def caching(seed: int, scenario: str = "mixed") -> Plan:
    """Returns a plan with many cache hits and recalls for its CPU time, and without other feature workloads."""
    return with_caches(replace(_for_caches(seed, SAFETY_MS, scenario), features=()))


def _for_caches(seed: int, safety_ms: int, scenario: str) -> Plan:
    """Returns a plan with a fast cluster and few writes, in which a leader is replaced sooner than a delegation ends."""
    draw = random.Random(f"mostly caches {seed}")
    script = _Script(draw, safety_ms)

    def fault(kind: str, at_ms: int) -> Fault:
        if kind == "transfer leader":
            return Fault(at_ms, kind, number=draw.getrandbits(8))
        how = draw.choice(ENDS) if kind.startswith("crash") else "cut" if kind == "pause leader" else ""
        for_ms = 10 if kind.startswith("crash") else draw.choice([800, 3_000])
        return Fault(at_ms, kind, for_ms=for_ms, how=how, number=draw.getrandbits(8))

    for kind, mean_ms in CACHE_SCENARIOS[scenario].leader_faults.items():
        script.every(mean_ms, partial(fault, kind))
    # After an outage, the shard time jumps by what the wall clocks say. They are set just before it.
    outages_ms = [max(0, each.at_ms - 1) for each in script.faults if each.kind == "crash all"]
    script.faults += [Fault(at_ms, "clock", node, number=30_000) for at_ms in outages_ms for node in (1, 2, 3)]
    return replace(
        _draw_plan(seed, safety_ms),
        faults=tuple(script.faults),
        cache_scenario=scenario,
        settings=with_settings(
            EngineSettings(),
            election_timeout_ticks=5,
            heartbeat_ticks=1,
            quiesce_after_ticks=draw.choice([0, 3]),
            sync_inline_below_us=-1,
        ),
        nodes=3,
        spares=0,
        shards=draw.choice([1, 1, 2]),
        loss=0.0,
        delay_ms_max=draw.choice([1, 10]),
        sync_ms_max=draw.choice([2, 40]),
        turn_us_max=draw.choice([0, 1_000]),
        one_at_a_time=False,
        operate_every_ms=0,
        clones=False,
        flips_node=0,
        degraded="",
        clients=0 if CACHE_SCENARIOS[scenario].is_bursty else 1,
        client_timeout_ms=3_000,
        counters=0,
        pipelines=0,
        pause_ms_max=1_000,
        value_bytes_max=1,
    )


def with_caches(plan: Plan) -> Plan:
    """Returns the plan with caching clients and their faults, and mostly with clocks that are as wrong as they may be."""
    draw = random.Random(f"caching {plan.seed}")
    script, clients = _Script(draw, plan.safety_ms, list(plan.faults)), draw.choice([3, 5])
    scenario = CACHE_SCENARIOS[plan.cache_scenario]
    # Leaders give a slow client no copies for a minute, so every plan replaces clients.
    kinds = [*draw.choices(scenario.client_faults, k=draw.choice([2, 4])), "close"]

    def fault(at_ms: int) -> Fault:
        for_ms = draw.choice([30, 700, 2_500, 5_000])
        return Fault(at_ms, "caching client", for_ms=for_ms, how=draw.choice(kinds), number=draw.randrange(clients))

    script.every(draw.choice([200, 600]), fault)
    if not plan.read_leases or draw.random() < 0.5:
        # Reads by lease tolerate less drift.
        plan = replace(plan, read_leases=False, clock_drift_percent=CACHE_DRIFT_PERCENT)
    return replace(
        plan,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        caching_clients=clients,
        delegation_ms=draw.choice(scenario.delegations_ms),
        copies_max=40 if draw.random() < 0.1 else plan.copies_max,
    )


def targeted(seed: int, name: str) -> Plan:
    """Returns the seed's variant of the named one of the `TARGETED_PLANS`, on three fast nodes with few clients."""
    draw = random.Random(f"targeted {seed}")
    plan = replace(
        _draw_plan(seed, 5_000),
        faults=(),
        settings=with_settings(
            EngineSettings(),
            election_timeout_ticks=5,
            heartbeat_ticks=1,
            quiesce_after_ticks=0,
            sync_inline_below_us=-1,
        ),
        nodes=3,
        spares=0,
        shards=1,
        loss=0.0,
        delay_ms_max=draw.choice([1, 10]),
        sync_ms_max=draw.choice([2, 20]),
        turn_us_max=0,
        one_at_a_time=False,
        left_out="none",
        operate_every_ms=0,
        clones=False,
        flips_node=0,
        degraded="",
        read_leases=False,
        features=(),
        clients=2,
        client_timeout_ms=400,
        faithful=False,
        counters=0,
        pipelines=0,
        pause_ms_max=120,
        reads=0.2,
        value_bytes_max=1,
    )
    script = _Script(draw, plan.safety_ms)
    plan = TARGETED_PLANS[name](plan, script)
    return replace(plan, faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)))


def _stateless_voter(plan: Plan, script: _Script) -> Plan:
    """One node falls behind, and another loses its state just before the liveness phase. If the third is left out, the
    replica with the longest log cannot lead.
    """
    lagging, stateless = script.draw.sample([1, 2, 3], 2)
    script.faults += [
        Fault(script.draw.randrange(2_500, 3_500), "isolate", lagging, for_ms=plan.safety_ms),
        Fault(plan.safety_ms - 1, "refuse state", stateless, number=1),
    ]
    return replace(plan, flips_node=stateless, left_out=script.draw.choice(["down", "cut"]))


def _damaged_node(plan: Plan, script: _Script, *, target: str, kinds: tuple[str, ...]) -> Plan:
    """One node crashes again and again under load, and each time a file of `target` gets one of the `kinds` of damage."""
    draw, node = script.draw, script.draw.randint(1, 3)
    for at_ms in range(draw.randrange(1_500, 2_000), plan.safety_ms, draw.choice([500, 800])):
        script.faults += [
            Fault(at_ms - 1, "crash", node, for_ms=10, how=draw.choice(ENDS)),
            Fault(at_ms, f"damage {target}", node, how=draw.choice(kinds), number=draw.getrandbits(30)),
        ]
    return replace(plan, budget="minority", shards=draw.choice([2, 3]), value_bytes_max=700)


def _lost_writes(plan: Plan, script: _Script, *, features: tuple[str, ...]) -> Plan:
    """One node after the other loses writes of its databases while one of the `features` runs."""
    settings = with_settings(plan.settings, log_bytes_per_checkpoint=script.draw.choice([2_000, 1 << 20]))
    plan = with_state_damage(replace(plan, settings=settings, budget="minority"), "lost state write")
    script.faults += plan.faults
    return replace(plan, features=(script.draw.choice(features),), clients=0)


def _flipped_records(plan: Plan, script: _Script) -> Plan:
    """Bits flip in different records of all nodes at once, while clients overwrite those records and nodes fall behind or
    crash. So the replicas that repair each other are at different log positions.
    """
    draw = script.draw
    script.every(2_000, lambda t: Fault(t, "isolate", draw.randint(1, 3), for_ms=draw.choice([300, 1_200])))
    script.every(2_500, lambda t: Fault(t, "crash", draw.randint(1, 3), for_ms=200, how=draw.choice(ENDS)))
    script.every(300, lambda t: Fault(t, "checkpoint", draw.randint(1, 3), number=draw.getrandbits(30)))
    plan = with_state_damage(replace(plan, stores_trees_late=False), "flipped record")
    script.faults += plan.faults
    features = draw.choice(
        [(), ("hash",), ("queue",), ("ttl",), ("evict",), ("lease", "lock"), ("backup",), ("range",)]
    )
    return replace(plan, features=features, counters=1)


def _damaged_cluster(plan: Plan, script: _Script) -> Plan:
    """All nodes crash at once and lose different parts of their logs, so that none can lead before a repair."""
    draw, at_ms = script.draw, plan.safety_ms - 200
    script.faults.append(Fault(at_ms - 1, "crash all", for_ms=50, how=draw.choice(ENDS)))
    script.faults += [
        Fault(at_ms, "damage log", node, how="lost write", number=draw.getrandbits(30)) for node in [1, 2, 3] * 3
    ]
    return replace(plan, budget="scattered")


def _failovers(plan: Plan, script: _Script) -> Plan:
    """Leaders are cut off with writes in flight, and nodes restart from checkpoints and from logs that were truncated."""
    draw = script.draw
    script.every(900, lambda t: Fault(t, "isolate leader", for_ms=draw.choice([700, 1_200]), number=1))
    script.every(700, lambda t: Fault(t, "checkpoint", draw.randint(1, 3), number=1))
    script.faults.append(Fault(plan.safety_ms - 1, "crash all", for_ms=10, how=draw.choice(ENDS)))
    return replace(plan, clients=4, client_timeout_ms=3_000, counters=1, reads=0.5, delay_ms_max=10, sync_ms_max=40)


def _returning_leaders(plan: Plan, script: _Script) -> Plan:
    """Deposed leaders return with uncommitted entries, and get reads before those are replaced. The leader has changed
    once more by then, so it needs several round trips to find where the logs differ.
    """
    for at_ms in (1_000, 3_000):
        script.faults += [
            Fault(at_ms, "isolate leader", for_ms=1_700, number=1),
            Fault(at_ms + 1_300, "transfer leader", number=1),
        ]
    plan = replace(plan, delay_ms_max=30, sync_ms_max=40, reorder=True)
    return replace(plan, clients=8, client_timeout_ms=150, pause_ms_max=40, reads=0.8)


def _reads_during_transfers(plan: Plan, script: _Script) -> Plan:
    """Followers serve reads while the leadership keeps moving to replicas that do not know of the latest commit."""
    script.every(300, lambda t: Fault(t, "transfer leader", number=1))
    settings = replace(plan.settings, push_commits=False)
    return replace(plan, settings=settings, sync_ms_max=40, clients=8, client_timeout_ms=100, reads=0.7)


def _reads_during_moves(plan: Plan, script: _Script) -> Plan:
    """Followers serve many reads while an operator moves replicas, and slow syncs prolong the joint configurations."""
    plan = replace(plan, spares=1, shards=2, operate_every_ms=150, cancels=0.0, sync_ms_max=40)
    return replace(plan, clients=4, pause_ms_max=40, reads=0.9)


def _membership_changes(plan: Plan, script: _Script, *, kind: str) -> Plan:
    """An operator keeps changing the members, and faults of this `kind` cut off the leaders in the middle of that."""
    script.faults += [Fault(at_ms, kind, for_ms=3_000) for at_ms in (0, 3_500)]
    return replace(plan, spares=1, shards=2, operate_every_ms=150, delay_ms_max=30)


def _lagging_candidate(plan: Plan, script: _Script) -> Plan:
    """A node that has missed entries returns just when the leader crashes."""
    draw = script.draw
    for at_ms in range(1_000, plan.safety_ms - 700, 1_500):
        script.faults += [
            Fault(at_ms, "isolate", draw.randint(1, 3), for_ms=700),
            Fault(at_ms + 690, "crash leader", for_ms=200, how=draw.choice(ENDS), number=1),
        ]
    return plan


def _retried_pipelines(plan: Plan, script: _Script) -> Plan:
    """A session has several commands in flight while messages get lost. One replica keeps restarting from a new
    checkpoint, so that the first command that it applies is sometimes a late duplicate.
    """
    node = script.draw.randint(1, 3)
    for at_ms in range(1_500, plan.safety_ms, 200):
        script.faults += [Fault(at_ms, "checkpoint", node, number=1), Fault(at_ms + 80, "lose state", node, number=1)]
    return replace(plan, clients=0, pipelines=1, pipeline_window=4, pause_ms_max=20, delay_ms_max=30, loss=0.05)


def _busy_senders(plan: Plan, script: _Script) -> Plan:
    """Leaders take a checkpoint after nearly every write while they send snapshots."""
    plan = _snapshots(plan, script)
    return replace(plan, settings=with_settings(plan.settings, log_bytes_per_checkpoint=100, memtable_bytes=1))


def _snapshots(plan: Plan, script: _Script) -> Plan:
    """One node keeps losing its state and gets snapshots, while clients write under sessions."""
    node = script.draw.randint(1, 3)
    script.faults += [Fault(at_ms, "refuse state", node, number=1) for at_ms in (2_000, 4_000)]
    return replace(
        plan, settings=with_settings(plan.settings, log_bytes_per_checkpoint=2_000), flips_node=node, counters=1
    )


def _no_room(plan: Plan, script: _Script) -> Plan:
    """One node falls behind the leader's log, and never has room for two states. It may crash at any step of making
    room and receiving, and the sender dies during the transfer.
    """
    draw = script.draw
    behind, compacting = draw.sample([1, 2, 3], 2)
    step = draw.choice(["offered", "receiving"])
    script.faults += [
        Fault(1_000, "crash", behind, for_ms=2_200, how="cut"),
        *[Fault(at_ms, "checkpoint", compacting, number=at_ms // 100) for at_ms in range(2_600, 3_200, 100)],
        Fault(3_000, "crash", compacting, for_ms=draw.choice([10, 3_000]), how=draw.choice(ENDS), step="receiving"),
        Fault(3_001, "crash at write", for_ms=10, how=draw.choice(ENDS), number=draw.randrange(30), step=step),
    ]
    operated = draw.random() < 0.3
    return replace(
        plan,
        settings=with_settings(plan.settings, trailing_log_bytes=0),
        no_room_until_ms=HOUR_MS,
        shards=draw.choice([1, 3]),
        spares=int(operated),
        operate_every_ms=1_000 * operated,
        task_ms_max=draw.choice([0, 50]),
        left_out=draw.choice(["down", "cut"]),
    )


def _no_room_for_repairs(plan: Plan, script: _Script) -> Plan:
    """One or two nodes lose their states, and have no room for a second one."""
    nodes = script.draw.sample([1, 2, 3], script.draw.choice([1, 2]))
    script.faults += [Fault(2_000, "refuse state", node, number=1) for node in nodes]
    return replace(plan, no_room_until_ms=plan.safety_ms)


def _lagging_follower(plan: Plan, script: _Script, *, feature: str) -> Plan:
    """Two nodes cannot reach each other, so one lags in the shards that the other leads, while a feature workload uses
    both.
    """
    node, to = script.draw.sample([1, 2, 3], 2)
    script.faults.append(Fault(1_200, "cut", node, to, for_ms=plan.safety_ms))
    settings = replace(plan.settings, push_commits=False)
    return replace(plan, settings=settings, features=(feature,), shards=2, clients=0)


def _resumed_backups(plan: Plan, script: _Script) -> Plan:
    """Backups are interrupted, and resumed after a shard that they have saved was split."""
    return replace(
        plan, features=("backup",), interrupts_backups=True, split_every_ms=1_500, clients=0, safety_ms=3_500
    )


def _conversions(plan: Plan, script: _Script) -> Plan:
    """A node is cut off or paused just when the copy of a database gets its name."""
    for kind in script.draw.choices(["isolate", "isolate", "pause"], k=4):
        script.faults.append(Fault(0, kind, script.draw.choice([0, 4, 4]), for_ms=900, step="renaming"))
    return replace(plan, features=("namespace",), nodes=4, shards=script.draw.choice([1, 2]), clients=0)


def _conversions_and_backups(plan: Plan, script: _Script) -> Plan:
    """A database is converted while it is saved, and is restored from those backups."""
    return replace(plan, features=("namespace", "backup"), shards=3, clients=0)


def _broken_link(plan: Plan, script: _Script) -> Plan:
    """A database is flushed while one link stays broken."""
    node, to = script.draw.sample([1, 2, 3], 2)
    script.faults.append(Fault(1_000, "cut", node, to=to))
    return replace(plan, features=("namespace",), shards=3, clients=0, safety_ms=7_900, must_serve=True)


def _many_splits(plan: Plan, script: _Script) -> Plan:
    """Many splits race with deletes. A node pauses as each shard closes, so the children that it leads open late."""
    script.faults += [Fault(0, "pause", script.draw.randint(1, 3), for_ms=300, step="closed") for _ in range(4)]
    settings = replace(plan.settings, split_batch_bytes=2 << 10)
    plan = replace(plan, settings=settings, shards=2, delay_ms_max=10, sync_ms_max=20, reorder=True)
    return replace(plan, split_every_ms=150, clients=0, safety_ms=3_500)


def _late_cancels(plan: Plan, script: _Script) -> Plan:
    """Splits are cancelled just when their shards close."""
    script.faults += [Fault(0, "cancel splits", step=script.draw.choice(["closing", "closed"])) for _ in range(3)]
    return replace(plan, split_every_ms=300, safety_ms=2_500)


def _repeated_imports(plan: Plan, script: _Script) -> Plan:
    """Keys are overwritten while splits copy them slowly, and the children get the old values once more."""
    settings = replace(plan.settings, split_batch_bytes=2 << 10)
    plan = replace(plan, settings=settings, copy_bytes_per_second=10_000, value_bytes_max=2_000)
    return replace(plan, repeats_imports=True, split_every_ms=1_000, safety_ms=2_500)


def _restarted_children(plan: Plan, script: _Script) -> Plan:
    """The children of splits take checkpoints while they are filled, and all nodes restart before the children open."""
    script.faults.append(Fault(0, "crash all", for_ms=10, how=script.draw.choice(ENDS), step="comparing"))
    plan = _repeated_imports(plan, script)
    settings = with_settings(plan.settings, log_bytes_per_checkpoint=500)
    return replace(plan, settings=settings, repeats_imports=False, safety_ms=3_500)


def _deposed_leaseholders(plan: Plan, script: _Script, *, kind: str) -> Plan:
    """Faults of this `kind` cut off leaders that serve reads under a lease, until others have been elected."""
    for at_ms in (1_200, 3_200):
        script.faults.append(Fault(at_ms, kind, for_ms=1_500, how="cut", number=script.draw.choice([1, 3])))
    return replace(plan, read_leases=True, clients=4, client_timeout_ms=100, delay_ms_max=1, sync_ms_max=2)


def _direct_reads_by_lease(plan: Plan, script: _Script) -> Plan:
    """Redis clients read from leaders that are cut off while they hold a lease."""
    return replace(_deposed_leaseholders(plan, script, kind="isolate leader"), features=("reads",), clients=0)


def _copied_directory(plan: Plan, script: _Script) -> Plan:
    """A node's data directory is copied, the node restarts, and then a process starts on the copy in its place."""
    node = script.draw.randint(1, 3)
    script.faults += [
        Fault(1_000, "copy", node),
        Fault(1_300, "crash", node, for_ms=200, how=script.draw.choice(ENDS)),
        Fault(3_000, "clone", node, for_ms=2_000),
    ]
    return replace(plan, clones=True)


def _shared_host(plan: Plan, script: _Script) -> Plan:
    """The balancer runs, and a fourth node joins on the host of the first. Those two cannot get equally many replicas."""
    # The balancer rightly moves nothing to a node whose ticks are late.
    return replace(plan, planner=True, slow_node_ticks=0, spares=1, shards=2, clients=0, safety_ms=2_500)


def _lost_node(plan: Plan, script: _Script) -> Plan:
    """A node with a voter of every shard and of the catalog is lost, and a new node on its host must replace it."""
    script.faults.append(Fault(script.draw.randrange(300, 1_000), "lose", 1))
    return replace(_shared_host(plan, script), shards=1, left_out="down")


def _slow_learner(plan: Plan, script: _Script) -> Plan:
    """The balancer moves a replica to a new node that gets all its messages late."""
    script.faults += [Fault(0, "slow link", node, 4, for_ms=plan.safety_ms, number=200) for node in (1, 2, 3)]
    return replace(_shared_host(plan, script), safety_ms=plan.safety_ms)


def _shrinking_shards(plan: Plan, script: _Script) -> Plan:
    """The replica count changes on five hosts in three zones, and no fault keeps shards from growing and shrinking."""
    plan = replace(plan, planner=True, changes_replica_count=True, nodes=5, spares=1, zones=3, shards=3)
    return replace(plan, slow_node_ticks=0, cancels=0.0, clients=0, delay_ms_max=1, sync_ms_max=2)


def _one_sender(plan: Plan, script: _Script) -> Plan:
    """Each node leads one shard, and the only client stays at one node."""
    return replace(
        plan, has_sender=True, shards=3, clients=0, counters=0, pipelines=0, slow_node_ticks=0, sync_ms_max=2
    )


def _failing_sender(plan: Plan, script: _Script) -> Plan:
    """A leader follows its requests, while other clients work and nodes are cut off."""
    draw = script.draw
    script.every(2_000, lambda t: Fault(t, "isolate", draw.randint(1, 3), for_ms=draw.choice([300, 1_200])))
    return replace(_one_sender(plan, script), clients=1, pause_ms_max=400)


def _late_copies(plan: Plan, script: _Script) -> Plan:
    """New caching clients read keys with a TTL long after the last log entry, while the clocks drift apart."""
    script.faults += [Fault(2_400 + 200 * each, "caching client", how="close", number=each) for each in range(5)]
    plan = replace(plan, caching_clients=5, cache_scenario="idle", clock_drift_percent=CACHE_DRIFT_PERCENT)
    return replace(plan, clients=0, shards=3, fast_clock_node=script.draw.randint(1, 3))


def _one_feature(plan: Plan, script: _Script, *, feature: str) -> Plan:
    """One feature workload runs alone, while leaders crash and nodes are cut off."""
    draw = script.draw
    script.every(2_000, lambda t: Fault(t, "isolate", draw.randint(1, 3), for_ms=draw.choice([300, 1_200])))
    script.every(1_500, lambda t: Fault(t, "crash leader", for_ms=200, how=draw.choice(ENDS), number=1))
    return replace(plan, features=(feature,), shards=2, clients=0, delay_ms_max=draw.choice([10, 30]))


def _interrupted_entries(plan: Plan, script: _Script) -> Plan:
    """Replicas restart from checkpoints inside entries and send them as snapshots, while feature workloads run."""
    draw = script.draw
    _aim_at_mid_entry_checkpoints(script, 600, with_snapshots=True)
    features = draw.choice([("hash",), ("queue",), ("watch", "ttl"), ("lease", "lock"), ("backup", "evict")])
    plan = replace(plan, features=features, counters=1, pipelines=1, sync_ms_max=20, task_ms_max=draw.choice([0, 5]))
    return replace(plan, mid_entry_pauses=0.1, flips_node=draw.randint(1, 3))


def evicting_by_samples(seed: int) -> Plan:
    """Returns the seed's targeted plan for eviction, on nodes that have no memory for an eviction order."""
    plan = targeted(seed, "evict")
    return replace(plan, settings=replace(plan.settings, eviction_bytes_max=0))


def _expiry_index(plan: Plan, script: _Script) -> Plan:
    """Segments of the expiry index are damaged, while leaders crash and nodes are cut off."""
    if script.draw.random() < 0.3:
        plan = replace(plan, settings=with_settings(plan.settings, scrub_bytes_per_second=64 << 20))
    return _one_feature(plan, script, feature="expiry index")


TARGETED_PLANS: dict[str, Callable[[Plan, _Script], Plan]] = {
    "stateless voter": _stateless_voter,
    "log gaps": partial(_damaged_node, target="log", kinds=("lost write", "missing block")),
    "flipped log bits": partial(_damaged_node, target="log", kinds=("flipped bit",)),
    "misplaced segments": partial(_damaged_node, target="log", kinds=("doubled file", "swapped files")),
    "lost log ends": partial(_damaged_node, target="log", kinds=("short file",)),
    "damaged hard state": partial(_damaged_node, target="hard state", kinds=("flipped bit", "missing file")),
    "gaps in all logs": _damaged_cluster,
    "outdated pages": partial(_lost_writes, features=("hash", "queue")),
    "outdated keys": partial(_lost_writes, features=("evict", "ttl", "lease", "lock", "backup", "flush", "range")),
    "flipped records": _flipped_records,
    "failovers": _failovers,
    "returning leaders": _returning_leaders,
    "reads during transfers": _reads_during_transfers,
    "reads during moves": _reads_during_moves,
    "truncated changes": partial(_membership_changes, kind="isolate on change"),
    "learners": partial(_membership_changes, kind="alone with learner"),
    "lagging candidate": _lagging_candidate,
    "retried pipelines": _retried_pipelines,
    "snapshots": _snapshots,
    "busy senders": _busy_senders,
    "no room": _no_room,
    "no room for repairs": _no_room_for_repairs,
    "lagging watches": partial(_lagging_follower, feature="watch"),
    "lagging backups": partial(_lagging_follower, feature="backup"),
    "many splits": _many_splits,
    "late cancels": _late_cancels,
    "repeated imports": _repeated_imports,
    "paused leaseholders": partial(_deposed_leaseholders, kind="pause leader"),
    "isolated leaseholders": partial(_deposed_leaseholders, kind="isolate leader"),
    "direct reads by lease": _direct_reads_by_lease,
    "copied directory": _copied_directory,
    "resumed backups": _resumed_backups,
    "conversions": _conversions,
    "conversions and backups": _conversions_and_backups,
    "broken link": _broken_link,
    "shared host": _shared_host,
    "lost node": _lost_node,
    "slow learner": _slow_learner,
    "restarted children": _restarted_children,
    "shrinking shards": _shrinking_shards,
    "one sender": _one_sender,
    "failing sender": _failing_sender,
    "late copies": _late_copies,
    "interrupted entries": _interrupted_entries,
    "expiry index": _expiry_index,
    **{name: partial(_one_feature, feature=name) for name in ("quota", "evict", "ttl", "watch", "lease", "lock")},
    **{name: partial(_one_feature, feature=name) for name in ("queue", "pop", "groups")},
}
"""Short plans that each provoke one situation which independent random faults seldom produce. Each function adds its
faults to the script, and returns the plan with the settings that they need.
"""


def _with_varied_states(plan: Plan) -> Plan:
    """Returns the plan with states that may be slow to sync and to verify, and may take their rare steps often."""
    draw = random.Random(f"states {plan.seed}")
    task_ms_max = draw.choice([0, 5, 50, 300])
    return replace(
        plan,
        settings=replace(plan.settings, retained_bytes_min=draw.choice([8 << 10, 64 << 10, 32 << 20])),
        task_ms_max=task_ms_max,
        verification_ms_max=draw.choice([0, 50, 1_500]) if task_ms_max else 0,
        compacts=draw.random() < 0.3,
        grows=draw.random() < 0.3,
        closes_when_idle=draw.random() < 0.2,
        has_spare_memory=draw.random() < 0.7,
    )


def with_quiescing(plan: Plan) -> Plan:
    """Returns the plan changed so that groups quiesce at once, and clients pause long enough for faults to hit quiesced
    groups.
    """
    draw = random.Random(f"sleepy {plan.seed}")
    # No group quiesces between frequent faults, so drop most. Plans with damage or copies keep all, because those
    # depend on each other.
    faults = [
        fault
        for fault in plan.faults
        if plan.budget or plan.clones or fault.kind == "lose" or (fault.at_ms > 3_000 and draw.random() < 0.2)
    ]
    kind, (node, to) = draw.choice(["isolate", "isolate", "cut one way"]), draw.sample(range(1, plan.nodes + 1), 2)
    faults.append(Fault(draw.randrange(2_500, 4_000), kind, node, to=to, for_ms=5_000))
    return replace(
        plan,
        settings=with_settings(plan.settings, quiesce_after_ticks=draw.choice([1, 1, 3])),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
        features=draw.choice([(), (), plan.features]),
        operate_every_ms=5 * plan.operate_every_ms,
        loss=min(plan.loss, 0.05),
        sync_ms_max=min(plan.sync_ms_max, 100),
        delay_ms_max=min(plan.delay_ms_max, 50),
        pause_ms_max=draw.choice([2_000, 6_000]),
        clients=2,
        counters=draw.choice([0, 0, 1]),
        pipelines=0,
    )


def _with_planner(plan: Plan, nodes: int = 0) -> Plan:
    """Returns the plan with the balancer on, few clients, two spares, and usually a lost node. Faults also hit the
    spares and the catalog's leader. `nodes` is the number of founding nodes; with 0 it is drawn.
    """
    draw = random.Random(f"steered {plan.seed}")
    plan = replace(plan, nodes=nodes or draw.choice([3, 3, 4, 5]), spares=2, flips_node=0, operate_every_ms=1)
    share = draw.choice([0.2, 0.5, 1])
    script = _Script(draw, plan.safety_ms, [fault for fault in _faults(plan, draw) if draw.random() < share])
    script.every(8_000, lambda t: Fault(t, "crash leader", for_ms=draw.choice([200, 3_000]), how=draw.choice(ENDS)))
    if draw.random() < 0.8:
        script.faults.append(Fault(draw.randrange(plan.safety_ms), "lose", draw.randint(1, plan.nodes + plan.spares)))
    return replace(
        plan,
        planner=True,
        has_sender=plan.seed >= FIRST_FRESH_SEED and random.Random(f"sender {plan.seed}").random() < 0.5,
        faults=tuple(sorted(script.faults, key=lambda fault: fault.at_ms)),
        shards=draw.choice([2, 4]),
        zones=draw.choice([1, 2, 3]),
        moves_max=draw.choice([1, 8]),
        # A move takes a dozen round trips and syncs.
        loss=min(plan.loss, 0.05),
        delay_ms_max=min(plan.delay_ms_max, draw.choice([10, 100])),
        sync_ms_max=min(plan.sync_ms_max, draw.choice([20, 100])),
        clients=2,
        counters=1,
        pipelines=0,
        pause_ms_max=400,
        operate_every_ms=0,
        clones=False,
        degraded="",
        slow_node_ticks=0,
        left_out="down",
    )


def _with_damage(plan: Plan, budget: str) -> Plan:
    """Returns the plan with rounds of disk damage added. The damaged nodes are down meanwhile, crash soon after, or run
    on.
    """
    draw = random.Random(f"damage {plan.seed}")
    faults = [fault for fault in plan.faults if fault.kind not in ("flip", "copy", "clone")]
    if draw.random() < 0.7:
        # Damage tells little where nothing gets written.
        faults = [fault for fault in faults if fault.at_ms > 2_500 and draw.random() < 0.4]
        plan = replace(plan, loss=min(plan.loss, 0.01), delay_ms_max=10, sync_ms_max=20)
    kinds = draw.sample(sorted(DAMAGE), draw.choice([2, 5, len(DAMAGE)]))
    targets = draw.choice([["log"], ["log", "log", "log", "hard state", "checkpoint"]])
    for at_ms in range(plan.safety_ms - 200, 3_000, -draw.choice([900, 2_500, 4_000])):
        stop_ms = draw.choice([-1, -1, 100, None])
        victims = {"minority": 1, "beyond": draw.randint(1, plan.nodes)}.get(budget, plan.nodes)
        for node in draw.sample(range(1, plan.nodes + 1), victims):
            if stop_ms is not None:
                faults.append(Fault(at_ms + stop_ms, "crash", node, for_ms=50, how=draw.choice(ENDS)))
            faults += [
                Fault(
                    at_ms, f"damage {draw.choice(targets)}", node, how=draw.choice(kinds), number=draw.getrandbits(30)
                )
                for _ in range(draw.choice([1, 2, 4]))
            ]
    if budget == "scattered":
        # An operator might remove the replica that has the last copy.
        plan = replace(plan, operate_every_ms=0)
    return replace(
        plan,
        budget=budget,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_ms)),
        settings=with_settings(plan.settings, scrub_bytes_per_second=draw.choice([16 << 20, 64 << 20])),
        pause_ms_max=120,
        clients=2,
        counters=1,
        pipelines=0,
        flips_node=0,
        one_at_a_time=False,
        # A repair may need every other node, and a new shard has no other node at first.
        left_out="none",
        degraded="",
    )


def _draw_plan(seed: int, safety_ms: int) -> Plan:
    draw = random.Random(f"plan {seed}")
    more = random.Random(f"more {seed}")
    """A second source for choices that were added later, so that those of `draw` stay the same for a seed."""
    operated = draw.random() < 0.6
    spares = draw.choice([1, 2]) if operated else 0
    nodes = more.choice([3, 3, 3, 5, 7])
    delay_ms_max = draw.choice([1, 1, 10, 100, 400])
    sync_ms_max = draw.choice([2, 20, 100, 500])
    flips = not operated and draw.random() < 0.45
    plan = Plan(
        seed=seed,
        nodes=nodes,
        spares=spares,
        shards=draw.choice([1, 2, 2, 3]),
        loss=draw.choice([0.0, 0.0, 0.01, 0.05, 0.2]),
        duplicate=draw.choice([0.0, 0.0, 0.02, 0.2]),
        delay_ms_max=delay_ms_max,
        reorder=draw.random() < 0.4,
        sync_ms_max=sync_ms_max,
        turn_us_max=draw.choice([0, 0, 1_000, 20_000]),
        slow_node_ticks=draw.choice([0, 0, 5, 20]),
        operate_every_ms=draw.choice([150, 600]) if operated else 0,
        cancels=more.choice([0.2, 0.2, 0.7]),
        degraded=more.choice(["", "", "" if flips else "hanging disk", "slow disk", "" if flips else "full disk"]),
        restless=more.random() < 0.5,
        clients=draw.choice([2, 4, 6]),
        client_timeout_ms=draw.choice([400, 1_000, 3_000]),
        faithful=draw.random() < 0.5,
        counters=draw.choice([1, 3]),
        pipelines=more.choice([0, 1, 2]),
        pipeline_window=more.choice([2, 8]),
        pause_ms_max=draw.choice([5, 40, 120]),
        reads=draw.choice([0.2, 0.5, 0.8]),
        value_bytes_max=draw.choice([1, 700, 6_000]),
        extremes=draw.random() < 0.5,
        left_out=draw.choice(["down", "cut", "cut", "none"]),
        one_at_a_time=draw.random() < 0.6,
        flips_node=draw.randint(1, nodes) if flips else 0,
        settings=_settings(draw, slow=max(delay_ms_max, sync_ms_max) > 200),
        safety_ms=safety_ms,
    )
    if seed >= FIRST_FRESH_SEED:
        fresh = random.Random(f"level {seed}")
        is_late = fresh.random() < UNCONVERTED_SHARE
        plan = replace(plan, stores_trees_late=is_late, hides_full_disks=fresh.random() < 0.5)
    # The second budget has space for an order of about ten keys, so that caches switch between orders and sampling.
    budget = random.Random(f"eviction budget {seed}").choice([0, 2_600, EngineSettings().eviction_bytes_max])
    plan = replace(plan, settings=replace(plan.settings, eviction_bytes_max=budget))
    if plan.degraded:
        # A sync on the loop takes no simulated time. And where the disk stays full, or hangs, the others must be a majority.
        settings = with_settings(plan.settings, sync_inline_below_us=-1)
        left_out = plan.left_out if plan.degraded == "slow disk" else "none"
        plan = replace(plan, settings=settings, left_out=left_out)
    faults = list(_faults(plan, draw))
    if plan.operate_every_ms:
        # Responses of learners must not count: for a while, the leader hears only a learner.
        script = _Script(more, plan.safety_ms, faults)
        script.every(
            more.choice([500, 1_500]), lambda t: Fault(t, "alone with learner", for_ms=more.choice([3_000, 4_500]))
        )
    clones = random.Random(f"clones {seed}")
    if not operated and clones.random() < 0.5:
        plan = replace(plan, clones=True)
        for at_ms in range(500, plan.safety_ms - 3_000, 2_500):
            # The node restarts once between the copy and its use, so that counting starts cannot reveal the copy.
            node = clones.randint(1, nodes)
            faults += [
                Fault(at_ms, "copy", node),
                Fault(at_ms + 1 + clones.choice([0, 300]), "crash", node, for_ms=200, how=clones.choice(ENDS)),
                Fault(at_ms + clones.choice([2_000, 3_000]), "clone", node, for_ms=clones.choice([0, 2_000, 2_000])),
            ]
    leases = random.Random(f"leases {seed}")
    plan = replace(
        plan,
        read_leases=leases.random() < 0.5,
        clock_drift_percent=leases.choice([0, CLOCK_DRIFT_PERCENT_MAX // 2]),
    )
    if plan.read_leases:
        # A lease matters when its leader is cut off and does not know whether it was replaced.
        script = _Script(leases, plan.safety_ms, faults)
        script.every(1_500, lambda t: Fault(t, "isolate leader", for_ms=1_500, number=leases.getrandbits(8)))
    return replace(plan, faults=tuple(sorted(faults, key=lambda fault: (fault.at_ms, str(fault)))))


def _settings(draw: random.Random, *, slow: bool) -> EngineSettings:
    leader_timeout_ms = draw.choice([300, 1_000])
    # An election timeout below the round-trip time elects no leader, and the seed would test nothing.
    election_timeout_ticks = 10 if slow else draw.choice([5, 5, 10])
    return with_settings(
        EngineSettings(),
        leader_timeout_ms=leader_timeout_ms,
        election_timeout_ticks=election_timeout_ticks,
        heartbeat_ticks=election_timeout_ticks // 5,
        quiesce_after_ticks=0,
        log_bytes_per_checkpoint=draw.choice([2_000, 20_000, 1 << 20]),
        trailing_log_bytes=draw.choice([0, 1_000]),
        log_bytes_max=draw.choice([200 << 10, 1 << 30]),
        memtable_bytes=draw.choice([1, 3_000, 32 << 20]),
        batches_in_flight_max=draw.choice([1, 2, 4]),
        read_rounds_in_flight_max=draw.choice([1, 1, 3]),
        entry_commands_max=draw.choice([1, 3, 100]),
        sync_inline_below_us=draw.choice([-1, -1, 1_000]),
        append_bytes_max=draw.choice([1, 200, 1 << 20]),
        inflight_messages_max=draw.choice([1, 3, 256]),
        committed_bytes_max_per_ready=(page_bytes := draw.choice([1, 500, 4 << 20])),
        # One command in a turn: everything else then happens in the middle of entries.
        apply_bytes_per_turn=1 if page_bytes == 500 else 8 << 20,
        uncommitted_bytes_max=draw.choice([500, 64 << 20]),
        reads_pending_max=draw.choice([2, 1024]),
        snapshots_out_max=draw.choice([1, 2]),
        learner_lag_entries_max=draw.choice([0, 64]),
        push_commits=draw.choice([True, False]),
    )


def _faults(plan: Plan, draw: random.Random) -> tuple[Fault, ...]:
    script = _Script(draw, plan.safety_ms)
    last = plan.nodes + plan.spares

    def node() -> int:
        return draw.randint(1, last)

    def pair() -> tuple[int, int]:
        a, b = draw.sample(range(1, last + 1), 2)
        return a, b

    calm = draw.choice([0.5, 0.7, 0.85])
    """The share of the kinds of fault that are off in this seed. A cluster that makes no progress proves little."""

    def rate(*means_ms: int) -> int:
        return 0 if draw.random() < calm else draw.choice(means_ms)

    def down() -> int:
        return draw.choice([10, 200, 1_000, 3_000])

    ends = draw.sample(ENDS, draw.randint(1, 3))

    def end() -> str:
        return draw.choice(ends)

    def linked(at_ms: int, kind: str, for_ms: int, number: int = 0) -> Fault:
        a, b = pair()
        return Fault(at_ms, kind, a, b, for_ms, number=number)

    # Ends of processes and machines.
    script.every(rate(500, 2_000, 5_000), lambda t: Fault(t, "crash", node(), for_ms=down(), how=end()))
    script.every(rate(4_000, 8_000), lambda t: Fault(t, "crash all", for_ms=down(), how=end()))
    script.every(
        rate(500, 2_000),
        lambda t: Fault(t, "crash at write", node(), for_ms=down(), how=end(), number=draw.randrange(8)),
    )
    script.every(
        rate(500, 2_000),
        lambda t: Fault(
            t, f"crash on {draw.choice(PROMISES)}", node(), for_ms=down(), how=end(), number=draw.randrange(3)
        ),
    )
    # Disks.
    script.every(rate(3_000, 8_000), lambda t: Fault(t, "failed sync", node()))
    script.every(
        rate(6_000), lambda t: Fault(t, "failed call", node(), how=draw.choice(["pwrite", "pread", "rename", "create"]))
    )
    script.every(
        rate(2_000, 6_000),
        lambda t: Fault(t, "full disk", node(), for_ms=draw.choice([200, 2_000]), number=draw.choice([0, 50_000])),
    )
    script.every(rate(2_000, 6_000), lambda t: Fault(t, "slow disk", node(), for_ms=draw.choice([100, 1_000, 3_000])))
    if plan.flips_node:
        what = ["checkpoint", "checkpoint", "hard state"]
        script.every(
            3_000,
            lambda t: Fault(t, "flip", plan.flips_node, how=draw.choice(what), number=draw.getrandbits(30)),
        )
        if draw.random() < 0.9:
            # Damage to the log is found when the log is read again, so a crash follows it.
            at_ms = draw.randrange(plan.safety_ms // 2, plan.safety_ms - 1_000)
            script.faults += [
                Fault(at_ms, "flip", plan.flips_node, how="log", number=draw.getrandbits(30)),
                Fault(at_ms + 1 + draw.choice([0, 50, 999]), "crash", plan.flips_node, for_ms=down(), how=end()),
            ]
    # The network.
    script.every(rate(1_000, 4_000), lambda t: Fault(t, "isolate", node(), for_ms=draw.choice([300, 1_500, 4_000])))
    script.every(rate(1_000, 4_000), lambda t: linked(t, "cut", draw.choice([300, 1_500, 4_000])))
    script.every(rate(1_000, 4_000), lambda t: linked(t, "cut one way", draw.choice([300, 1_500, 4_000])))
    script.every(
        rate(2_000), lambda t: linked(t, "slow link", draw.choice([300, 2_000]), number=draw.choice([50, 500, 2_000]))
    )
    # Leaders, whose faults reveal more than those of other replicas.
    script.every(
        rate(1_000, 3_000),
        lambda t: Fault(t, "isolate leader", for_ms=draw.choice([700, 1_500, 3_000]), number=draw.getrandbits(8)),
    )
    script.every(
        draw.choice([0, 2_500, 2_500, 5_000]),
        lambda t: Fault(
            t,
            "pause leader",
            # Long enough for another to be elected and to commit; seldom enough that there is another.
            for_ms=draw.choice([1_500, 3_000, 4_500, 4_500]),
            # If it is cut off too, it resumes without hearing that it was replaced.
            how=draw.choice(["", "cut", "cut"]),
            number=draw.getrandbits(8),
        ),
    )
    script.every(
        rate(1_000, 3_000),
        lambda t: Fault(t, "crash leader", for_ms=down(), how=end(), number=draw.getrandbits(8)),
    )
    if plan.operate_every_ms:
        # A membership change that only its leader has, so that the next leader truncates it.
        script.every(
            draw.choice([0, 1_000, 2_000]),
            lambda t: Fault(t, "isolate on change", for_ms=draw.choice([2_000, 3_500])),
        )
    # Processes and clocks.
    script.every(rate(2_000, 6_000), lambda t: Fault(t, "pause", node(), for_ms=draw.choice([150, 1_200, 3_000])))
    script.every(
        rate(1_000, 4_000),
        lambda t: Fault(t, "clock", node(), number=draw.choice([-3_600_000, -5_000, 5_000, 3_600_000])),
    )
    # Legal at any moment.
    script.every(rate(1_000, 4_000), lambda t: Fault(t, "campaign", node(), number=draw.getrandbits(8)))
    script.every(rate(1_000, 4_000), lambda t: Fault(t, "checkpoint", node(), number=draw.getrandbits(8)))
    script.every(rate(1_000, 4_000), lambda t: Fault(t, "lose state", node(), number=draw.getrandbits(8)))
    script.every(rate(1_000, 4_000), lambda t: Fault(t, "disconnect", node(), number=draw.getrandbits(8)))
    script.every(rate(2_000), lambda t: Fault(t, "transfer", node(), number=draw.getrandbits(8)))
    return tuple(script.faults)
