"""Runs a campaign: three nodes under load, and one round after another. A round has these steps:

    fault ─► healthy again by itself ─► the victim leads and serves every key ─► replicas equal? ─► results saved

After a failed round, the cluster's files and logs are kept, and the campaign continues with a new cluster.
"""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from faults.campaigns.ledger import Ledger, Writer
from faults.campaigns.results import EVENTS, WRITES, Results, Round
from faults.context import NemesisContext
from faults.incident import SCRUBBING
from faults.preload import check_preloaded, preload
from faults.runner import HARNESS_ERRORS, compare_replicas
from faults.system.cluster import REPLICAS, Cluster
from faults.system.processes import wait_until
from raftcache import AsyncClient, RaftCacheError
from raftcache.version import BUILD, VERSION

WRITERS = 4
BULK_WRITERS = 6
"""The writers that only fill one shard beyond 1 MiB, so that a child process verifies it. The others stay below."""
FAILED_ROUNDS_MAX = 5
PROBLEMS_KEPT = 5
BUGS = ("request_failed", "replies_lost", "unknown_event")
ALARMS = ("log_damaged", "data_quarantined")
STATE_ALARMS = ("damage_found", "state_lost")
SETTINGS = {
    "log.level": "debug",  # Checkpoints are counted from the log.
    # Small, so that a light load fills segments, takes checkpoints and reaches LMDB within seconds.
    "storage.segment_bytes": "1MiB",
    "storage.log_bytes_max": "8MiB",
    "storage.log_bytes_per_checkpoint": "256KiB",
    "storage.trailing_log_bytes": "64KiB",
    "storage.memtable_bytes": "64KiB",
    "storage.disk_free_bytes_min": "16MiB",
    # These limits must fit into so small a segment.
    "limits.frame_bytes_max": "1MiB",
    "limits.value_bytes_max": "64KiB",
    **{f"limits.{what}_bytes_max": "256KiB" for what in ("batch", "scan", "transaction")},
    **{f"raft.{what}_bytes_max": "256KiB" for what in ("append", "entry")},
}


@dataclass(slots=True)
class LoadedCluster:
    """A running cluster, and the writers that keep it under load."""

    context: NemesisContext
    writers: list[Writer]

    def set_full_speed(self, full_speed: bool) -> None:
        """Makes the writers run without pauses, or with them again."""
        for writer in self.writers:
            writer.full_speed = full_speed

    async def audit(self) -> None:
        """Reads every key of every writer, and checks its value."""
        for writer in self.writers:
            await writer.audit()

    async def after_writes(self, count: int) -> None:
        """Waits until `count` more writes are acknowledged."""
        goal = self.context.counts[WRITES] + count
        await wait_until(lambda: self.context.counts[WRITES] >= goal, f"{count} writes")


RoundScript = Callable[[LoadedCluster, Round], Awaitable[None]]
"""A function that runs one round: it injects a fault, waits for the recovery, and records the outcome in the
`Round`.
"""


@dataclass(frozen=True, slots=True)
class Campaign:
    """The definition of a campaign: its name, its rounds and the disks that it needs."""

    name: str
    schedule: Callable[[int, random.Random, Results], Iterator[RoundScript]]
    """Yields the rounds for a requested number of faults. It may look at the results so far."""
    volume: str = ""
    request_seconds: float = 5.0
    """The timeout of the writers' requests. The default is that of the Python client."""
    settings: Mapping[str, object] = field(default_factory=lambda: SCRUBBING)
    """Node settings in addition to those of all campaigns."""
    shards: int = 2
    """The number of data shards. A round damages each database at most once, so more shards give them more places."""


async def run_campaign(
    campaign: Campaign, count: int, *, seed: int, folder: Path, bug: str = "", keys: int = 0
) -> Results:
    """Runs a campaign with `count` faults, and returns its results.

    It ends early after `FAILED_ROUNDS_MAX` failed rounds, or after the first one if the nodes have a deliberate `bug`.
    Each cluster is preloaded with `keys` keys, which a last round checks.
    """
    command = f"make {campaign.name} N={count} SEED={seed}" + (f" BUG={bug}" if bug else "")
    command += f" KEYS={keys}" if keys else ""
    results = Results(f"`{command}`, release {VERSION}, {BUILD}, {time.strftime('%Y-%m-%d')}")
    scripts = campaign.schedule(count, random.Random(f"{seed}/schedule"), results)
    scripts = itertools.chain(scripts, [_check_preloaded] if keys else [])
    for number in range(1, 2 if bug else FAILED_ROUNDS_MAX + 1):
        async with _loaded_cluster(campaign, folder / f"cluster-{number}", f"{seed}/{number}", bug, keys) as loaded:
            ever_damaged: set[str] = set()
            for script in scripts:
                round_ = await _run_round(script, loaded, ever_damaged)
                results.rounds.append(round_)
                results.save(folder / "results.jsonl")
                print(f"{len(results.rounds):4}  {round_}", flush=True)
                if round_.problems:
                    break
            else:
                break
    return results


@contextlib.asynccontextmanager
async def _loaded_cluster(
    campaign: Campaign, folder: Path, seed: str, bug: str, keys: int
) -> AsyncIterator[LoadedCluster]:
    async with asyncio.TaskGroup() as tasks, contextlib.AsyncExitStack() as stack:
        cluster = Cluster(
            folder,
            random.Random(f"{seed}/network"),
            tasks,
            nodes=REPLICAS,
            shards=campaign.shards,
            settings={**SETTINGS, **campaign.settings},
            volume=campaign.volume,
            bug=bug,
            preloaded_keys=keys,
        )
        stack.push_async_callback(cluster.close)
        await cluster.start()
        await preload(cluster)
        context = NemesisContext(cluster, random.Random(f"{seed}/nemesis"))
        client = AsyncClient([node.address for node in cluster.nodes], timeout=campaign.request_seconds)
        await stack.enter_async_context(client)
        ledger = Ledger(context.counts, context.problems)
        writers = [Writer(client, ledger, each, random.Random(f"{seed}/{each}")) for each in range(WRITERS)]
        bulk = [Writer(client, ledger, each, random.Random(each), bulk=True) for each in range(BULK_WRITERS)]
        for writer in (*bulk, *writers):
            await writer.fill()
        for writer in writers:
            stack.callback(tasks.create_task(writer.work(), name="writer").cancel)
        yield LoadedCluster(context, writers + bulk)


async def _check_preloaded(loaded: LoadedCluster, round_: Round) -> None:
    context, began = loaded.context, time.monotonic()
    round_.situation = "check of the preloaded keys"
    context.problems += await check_preloaded(context.cluster, context.counts)
    round_.seconds = time.monotonic() - began


async def _run_round(script: RoundScript, loaded: LoadedCluster, ever_damaged: set[str]) -> Round:
    """Runs one round, then checks all keys, the replicas' hashes and the nodes' logs. Returns the round's record.

    It adds the names of the nodes that it damages to `ever_damaged`.
    """
    context, round_ = loaded.context, Round()
    logged = {node: node.log.stat().st_size for node in context.nodes}
    with _recording_errors(context.problems):
        await loaded.after_writes(WRITERS)
        await script(loaded, round_)
    # Also after a failure: that is when losses are to be counted.
    with _recording_errors(context.problems):
        await loaded.audit()
        async with contextlib.AsyncExitStack() as quiet:
            for writer in loaded.writers:
                await quiet.enter_async_context(writer.request_lock)
            if not (verdict := await compare_replicas(context.cluster)).ok:
                context.problems.append(verdict.reason)
    ever_damaged |= context.damaged
    for node, since in logged.items():
        context.counts.update(event["event"] for event in node.events(*EVENTS, since=since))
        # A node that nobody has damaged must not say that it is.
        forbidden = BUGS if node.name in context.damaged else (*BUGS, *ALARMS)
        # Damage to a state may show in a later round, when a page that the scrub has passed is next used.
        said = node.events(*forbidden, *(() if node.name in ever_damaged else STATE_ALARMS), since=since)
        context.problems += [f"{node.name} says {event}" for event in said if event not in context.cut_off]
    round_.counts = dict(context.counts)
    round_.problems = [each.replace(f"{context.cluster.root}/", "") for each in context.problems[:PROBLEMS_KEPT]]
    context.counts.clear()
    context.damaged.clear()
    return round_


@contextlib.contextmanager
def _recording_errors(problems: list[str]) -> Iterator[None]:
    """Catches errors of the harness and of the client, and appends them to `problems`."""
    try:
        yield
    except* (*HARNESS_ERRORS, RaftCacheError) as errors:
        problems += [f"{type(error).__name__}: {error}" for error in errors.exceptions]
