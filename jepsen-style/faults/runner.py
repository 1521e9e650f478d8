"""One run: a cluster, clients, a nemesis; then healing, final reads, a comparison of the replicas, and the verdict.

    start ─► prepare ─► clients + ballast + nemesis, for some seconds ─► heal ─► final reads ─► replicas equal? ─► checkers

Rules of this file:
- everything random comes from the seed, in streams of their own (clients, nemesis, network, settings); what a run does is
  still not a replay: processes and the kernel are not deterministic;
- a run is ok only if it had enough operations and faults, the cluster came back, every key could be read, all replicas
  are equal, and every checker says ok;
- all that a run leaves behind is in its folder.
"""

import asyncio
import shutil
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Any

import uvloop

from faults.checkers import Verdict, combine
from faults.checkers.access import check_access
from faults.clients import Client, Gateway, Recorder
from faults.context import NemesisContext
from faults.history import Json, Op, write_history
from faults.incident import MAPPED_FILE_DEATHS
from faults.nemeses import NEMESES, Nemesis
from faults.preload import check_preloaded, preload
from faults.report import write_report
from faults.report.facts import NemesisEvent, RunFacts, write_facts
from faults.system.cluster import REPLICAS, Cluster, ClusterUnavailable
from faults.system.disks import DiskFailed
from faults.system.network import REDIS_CLIENTS
from faults.system.processes import CommandFailed
from faults.system.users import APPLICATION
from faults.workloads import WORKLOADS
from faults.workloads.workload import Workload
from raftcache.v1 import kv_pb2

CHAOS = "chaos"
NONE = "none"
GRPC_SERVERS = ("grpcio", "http2")
"""The values of the setting `grpc.server`. Proxies, clients and checkers work with either."""
CLIENTS = 12
THINK_SECONDS_MAX = 0.06
"""The longest pause between two operations of a client. It gives 200 to 300 operations a second in all, on two
cores.
"""
BALLAST_BYTES = 6_000
BALLAST_SECONDS = 0.05
"""The pause between two ballast writes. These large values grow the logs, so that checkpoints and snapshots happen in a
run.
"""
REST_SECONDS = (0.3, 2.0)
"""The range of the pause between healing one fault and injecting the next."""
ROUNDS_MAX = 6
"""How many times its planned duration a run may last, if the faults leave its workload too little to judge."""
OPERATIONS_MIN = 100
"""The fewest operations that must succeed from the first fault until the final reads. Most runs have thousands."""
CATCH_UP_SECONDS = 30.0
HISTORY, FACTS = "history.jsonl", "run.json"
KILLED = -9
FATAL = 70

Progress = Callable[[str], None]
HARNESS_ERRORS = (TimeoutError, RuntimeError, CommandFailed, DiskFailed, ClusterUnavailable)
"""The exceptions of a nemesis that are reported as a problem of the run, and do not end the program."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one run. They repeat its choices, but not its timing."""

    workload: str
    nemesis: str
    """A name of `NEMESES`, `chaos` or `none`."""
    seed: int
    seconds: float
    folder: Path
    nodes: int = 3
    bug: str = ""
    """The name of a deliberate bug from `tests/simulation/zoo.py` that the nodes run with, or empty."""
    grpc_server: str = ""
    """The gRPC server of all nodes, one of `GRPC_SERVERS`. If it is empty, the seed draws one."""
    splits: bool = False
    """Whether shards are split beside the nemesis. Chaos splits them in any case."""
    skipped: dict[str, str] = field(default_factory=dict)
    """Nemeses that cannot be done here, and why. Chaos leaves them out."""
    keys: int = 0
    """The number of preloaded keys."""

    def command(self) -> str:
        """Returns the `make` command that repeats this run."""
        words = [f"WORKLOAD={self.workload}", f"NEMESIS={self.nemesis}", f"SEED={self.seed}", "MINUTES=1"]
        words += [f"NODES={self.nodes}"] if self.nodes != REPLICAS else []
        words += [f"GRPC_SERVER={self.grpc_server}"] if self.grpc_server else []
        words += [f"BUG={self.bug}"] if self.bug else []
        words += ["SPLITS=1"] if self.splits else []
        words += [f"KEYS={self.keys}"] if self.keys else []
        return f"make jepsen {' '.join(words)}"


def settings_of(seed: int) -> dict[str, object]:
    """Returns node settings drawn from the seed, so that runs cover small logs, sync threads, fast ticks and so on."""
    random = Random(f"{seed}/settings")
    return {
        "raft.tick_ms": random.choice(["50ms", "100ms"]),
        "storage.segment_bytes": "8MiB",
        "storage.log_bytes_per_checkpoint": random.choice(["64KiB", "64KiB", "256KiB", "64MiB"]),
        "storage.trailing_log_bytes": random.choice(["0", "64KiB", "16MiB"]),
        "storage.sync_inline_below_us": random.choice(["0us", "1000us"]),
        "storage.memtable_bytes": random.choice(["64KiB", "32MiB"]),
        "storage.disk_free_bytes_min": "16MiB",
        "raft.entry_commands_max": random.choice([1, 64, 4096]),
        "raft.batches_in_flight_max": random.choice([1, 2, 8]),
        "raft.append_bytes_max": random.choice(["4KiB", "1MiB"]),
        "grpc.server": random.choice(GRPC_SERVERS),
        "redis.deadline_ms": random.choice(["1500ms", "4s"]),
        "limits.collection_page_bytes": random.choice(["64B", "200B", "900B"]),
        "limits.step_records": random.choice(["2", "2048"]),
    }


class Run:
    """One run: starts a cluster, runs a workload under a nemesis, heals the cluster, and checks the history."""

    def __init__(self, plan: Plan, progress: Progress) -> None:
        self.plan = plan
        self.recorder = Recorder()
        self.events: list[NemesisEvent] = []
        self.now: dict[str, str] = {}
        """The faults in force, by group: what the progress display shows."""
        self.workload: Workload = WORKLOADS[plan.workload](Random(f"{plan.seed}/workload"))
        self.shards = max(Random(f"{plan.seed}/shards").choice([1, 2, 3]), self.workload.shards_min)
        self.access_control = Random(f"{plan.seed}/access").choice([True, False])
        self.read_leases = Random(f"{plan.seed}/leases").choice(["on", "off"])
        self.settings = settings_of(plan.seed)
        if plan.nemesis in NEMESES:
            self.settings |= NEMESES[plan.nemesis].settings
            self.access_control |= NEMESES[plan.nemesis].access_control
        if plan.grpc_server:
            self.settings["grpc.server"] = plan.grpc_server
        if plan.keys:
            self.settings["raft.entry_commands_max"] = 4096  # With a sync for each key, preloading would take hours.
        self._progress = progress
        self._clients: list[Client] = []
        self._running = True
        self._context: NemesisContext
        self._started_at = time.strftime("%Y-%m-%d %H:%M:%S")
        self._verdicts: list[Verdict] = []

    async def run(self) -> RunFacts:
        """Performs the run, writes its files, and returns its data. It raises only if the harness itself fails."""
        plan = self.plan
        plan.folder.mkdir(parents=True, exist_ok=True)
        async with asyncio.TaskGroup() as tasks:
            cluster = Cluster(
                plan.folder,
                Random(f"{plan.seed}/network"),
                tasks,
                nodes=plan.nodes,
                shards=self.shards,
                settings=self.settings,
                volume=self._volume(),
                bug=plan.bug,
                preloaded_keys=plan.keys,
            )
            self._context = NemesisContext(cluster, Random(f"{plan.seed}/nemesis"), self.recorder)
            try:
                if await self._started(cluster):
                    async with self.workload.outlasting(self._client):
                        await self._run_load_and_faults()
                        await self._settle()
            finally:
                for client in self._clients:
                    await client.close()
                await cluster.close()
        return self._judge()

    async def _started(self, cluster: Cluster) -> bool:
        nemesis = NEMESES.get(self.plan.nemesis)
        try:
            await cluster.start()
            if not any(link.pairs for link in cluster.network.between()) and len(cluster.nodes) > 1:
                raise RuntimeError("the nodes reach each other past the proxies, so no fault of the network would act")
            await preload(cluster)
            await cluster.set("read-leases", self.read_leases)
            if self.access_control:
                await cluster.enable_access_control()
            # Nemeses that must run alone place replicas and leaders themselves.
            if nemesis is None or nemesis.chaos:
                await cluster.speed_up_balancer()
        except HARNESS_ERRORS as error:
            self._verdicts.append(Verdict("unknown", "cluster", f"it could not be started: {error}"))
            return False
        return True

    def _volume(self) -> str:
        if self.plan.nemesis == CHAOS:
            return "" if "power-cut-one" in self.plan.skipped else "loop"
        return NEMESES[self.plan.nemesis].volume if self.plan.nemesis != NONE else ""

    # --- While it lasts -----------------------------------------------------------------------------------------------

    def _client(self, name: str) -> Client:
        user = self._context.cluster.user(APPLICATION)
        client = Client(self.recorder, Random(f"{self.plan.seed}/client/{name}"), self._gateways, user)
        self._clients.append(client)
        return client

    def _gateways(self) -> list[Gateway]:
        """The nodes that clients may ask: those that listen, whatever else is wrong with them."""
        network, own = self._context.network, self._context.cluster.fully_replicated
        return [
            Gateway(
                node.name,
                network.client_address(node.name),
                node.starts if own else None,
                network.client_address(node.name, REDIS_CLIENTS),
                node.starts,
            )
            for node in self._context.nodes
            if node.listening or node.paused
        ]

    async def _run_load_and_faults(self) -> None:
        """Runs the clients and the nemeses for the plan's duration, and again if they have done too little."""
        plan, loop = self.plan, asyncio.get_running_loop()
        await self.workload.prepare(self._client("prepare"))
        async with self.workload.background(self._context), asyncio.TaskGroup() as tasks:
            for number in range(CLIENTS):
                tasks.create_task(self._work(self._client(str(number))), name=f"client {number}")
            tasks.create_task(self._write_ballast(self._client("ballast")), name="ballast")
            for _ in range(ROUNDS_MAX):
                until = loop.time() + plan.seconds
                display = tasks.create_task(self._display(until), name="display")
                await self._run_nemeses(until)
                display.cancel()
                coverage = check_coverage(plan.nemesis, self.recorder.ops, self.events, self._context.counts)
                if self._context.problems or (coverage.ok and self.workload.has_enough(self.recorder.ops)):
                    break
            self._verdicts.append(coverage)
            self._running = False

    async def _run_nemeses(self, until: float) -> None:
        """Runs the plan's nemeses, and their companions for as long as those take to finish."""
        loop = asyncio.get_running_loop()

        def is_late() -> bool:
            return loop.time() >= until

        async with asyncio.TaskGroup() as tasks:
            main = [tasks.create_task(self._inject_faults(each, is_late), name="nemesis") for each in self._choices()]
            main.append(tasks.create_task(asyncio.sleep(self.plan.seconds), name="duration"))
            for each in self._companions():
                faults = self._inject_faults([each], lambda: all(task.done() for task in main))
                tasks.create_task(faults, name=each.name)

    def _companions(self) -> list[Nemesis]:
        """Returns the nemeses that run beside those of `_choices`: splits, and the commands of the workload."""
        wanted = [each for each in NEMESES.values() if each.chaos and each.workload == self.plan.workload]
        wanted += [NEMESES["split"]] if self.plan.splits else []
        taken = {choices[0].group for choices in self._choices()}
        return [each for each in wanted if each.group not in taken]

    def _choices(self) -> list[list[Nemesis]]:
        """Returns, for each nemesis task, the nemeses that it draws from. A chaos run has one task for each group."""
        plan = self.plan
        if plan.nemesis != CHAOS:
            return [] if plan.nemesis == NONE else [[NEMESES[plan.nemesis]]]
        groups: dict[str, list[Nemesis]] = {}
        for each in NEMESES.values():
            if (
                each.chaos
                and not each.workload
                and each.name not in plan.skipped
                and each.volume in ("", self._volume())
            ):
                groups.setdefault(each.group, []).append(each)
        return [*groups.values()]

    async def _inject_faults(self, choices: list[Nemesis], is_over: Callable[[], bool]) -> None:
        context = self._context
        while True:
            await asyncio.sleep(context.between(*REST_SECONDS))
            if is_over():
                return
            nemesis = context.random.choice(choices)
            hold = context.between(*nemesis.hold)
            self.now[nemesis.group] = f"{nemesis.name} ..."
            start_ns, detail = time.monotonic_ns(), ""
            try:
                async with nemesis.inject(context) as detail:
                    self.now[nemesis.group] = f"{nemesis.name}: {detail}"
                    await asyncio.sleep(hold)
            except HARNESS_ERRORS as error:
                context.problems.append(f"{nemesis.name} ({detail}): {error}")
                return
            finally:
                self.now.pop(nemesis.group, None)
                self.events.append(NemesisEvent(start_ns, time.monotonic_ns(), nemesis.name, detail))
            context.counts["faults"] += 1

    async def _work(self, client: Client) -> None:
        while self._running:
            await self.workload.step(client)
            await asyncio.sleep(client.random.random() * THINK_SECONDS_MAX)

    async def _write_ballast(self, client: Client) -> None:
        while self._running:
            key = b"ballast%d" % client.random.randrange(64)
            await client.call("Put", kv_pb2.PutRequest(key=key, value=client.random.randbytes(BALLAST_BYTES)))
            await asyncio.sleep(BALLAST_SECONDS)

    async def _display(self, until: float) -> None:
        loop = asyncio.get_running_loop()
        while True:
            counts = self.recorder.statuses
            self._progress(
                f"{self.plan.workload} x {self.plan.nemesis}  {max(0, until - loop.time()):3.0f} s left  "
                f"{self.recorder.rate():4.0f} ops/s  ok {counts['ok']:,}  fail {counts['fail']:,}  "
                f"info {counts['info']:,}  {'; '.join(self.now.values())}"
            )
            await asyncio.sleep(1.0)

    # --- Afterwards ---------------------------------------------------------------------------------------------------

    async def _settle(self) -> None:
        """Heals, waits, reads everything, and compares the replicas."""
        context = self._context
        self._progress(f"{self.plan.workload} x {self.plan.nemesis}  healing, and reading everything")
        await context.network.heal()
        for node in context.nodes:
            if not node.running and node.exit_status not in (KILLED, FATAL):
                context.problems.append(f"{node.name} ended by itself with {node.exit_status}: {node.tail(5)}")
        try:
            await context.cluster.start_all()
            await context.cluster.wait_serving()
            context.counts["reads served by followers"] = await context.cluster.follower_reads()
            await self.workload.finish(self._client("final"))
        except HARNESS_ERRORS as error:
            context.problems.append(f"the cluster did not come back: {error}")
            return
        self._verdicts.append(await compare_replicas(context.cluster))
        context.problems += await check_preloaded(context.cluster, context.counts)
        if self.workload.has_collections:
            self._verdicts.append(await inspect_pages(context.cluster))

    def _judge(self) -> RunFacts:
        plan, context = self.plan, self._context
        everybody = (*context.nodes, *context.cluster.left)
        lost = context.damaged | {node.name for node in everybody if node.events("state_lost")}
        history = sorted(without_incarnations(self.recorder.ops, lost), key=lambda op: op.start_ns)
        write_history(plan.folder / HISTORY, history)
        self._progress(f"{plan.workload} x {plan.nemesis}  judging {len(history):,} operations")
        self._check_logs()
        verdicts = self._verdicts
        for problem in context.problems:
            verdicts.append(Verdict("violation", "cluster", problem))
        verdicts.extend(self.workload.check(history))
        if self.access_control:
            verdicts.append(check_access(history))
        counts = {
            "operations": len(history),
            **{status: self.recorder.statuses[status] for status in ("ok", "fail", "info")},
            **dict(sorted(context.counts.items())),
            **self.workload.count(history),
        }
        logs = [node.log for node in everybody]
        facts = RunFacts(
            workload=plan.workload,
            nemesis=plan.nemesis,
            seed=plan.seed,
            config=self._config(),
            history=history,
            nemesis_events=sorted(self.events),
            verdicts=verdicts,
            counts=counts,
            files=[HISTORY, FACTS, *(str(log.relative_to(plan.folder.resolve())) for log in logs)],
            skipped=plan.skipped,
            started_at=self._started_at,
        )
        write_facts(plan.folder / FACTS, facts)
        write_report(plan.folder, facts)
        if combine(verdicts).ok:
            shutil.rmtree(plan.folder / "backups", ignore_errors=True)
            for log in logs:
                shutil.rmtree(log.parent / "data", ignore_errors=True)
        return facts

    def _config(self) -> dict[str, Json]:
        plan = self.plan
        return {
            "nodes": plan.nodes,
            "shards": self.shards,
            "clients": CLIENTS,
            "seconds": round(plan.seconds, 1),
            "bug": plan.bug,
            "preloaded keys": plan.keys,
            **{name: str(value) for name, value in self.settings.items()},
            "read-leases": self.read_leases,
            "access control": "on" if self.access_control else "off",
            "errors": dict(self.recorder.reasons.most_common()),
        }

    def _check_logs(self) -> None:
        """Records a problem for each log event or exit status that the injected faults do not explain."""
        context = self._context
        disk_faults = bool(self._volume())
        for node in (*context.nodes, *context.cluster.left):
            # What is damaged stops a replica, or ends the process.
            damaged = node.name in context.damaged
            said: Counter[str] = Counter()
            for event in node.events("replica_stopped", "replies_lost", "unknown_event", "node_fatal"):
                if damaged and event["event"] in ("replica_stopped", "node_fatal"):
                    continue
                # A disk that fails stops the node, or a replica that was just about to read from it.
                if not (disk_faults and (event["event"] == "node_fatal" or "StateLost" in str(event.get("reason")))):
                    details = {name: event[name] for name in event if name not in ("ts", "level", "node_id", "node")}
                    said[", ".join(f"{name} {value}" for name, value in details.items())] += 1
            for words, times in said.items():
                context.problems.append(f"{node.name} logged: {words}" + (f" ({times} times)" if times > 1 else ""))
            for status in node.exits:
                of_damage = damaged and (status > 0 or status in MAPPED_FILE_DEATHS)
                if status not in (KILLED, 0) and not (disk_faults and status == FATAL) and not of_damage:
                    context.problems.append(f"a process of {node.name} ended with {status}")


def check_coverage(
    nemesis: str, history: Iterable[Op], faults: Collection[NemesisEvent], counts: Counter[str]
) -> Verdict:
    """Returns whether a run has done enough to prove something. If not, the verdict is unknown."""
    if not faults and nemesis != NONE:
        return Verdict("unknown", "coverage", "no fault was injected")
    if nemesis in NEMESES and (missing := [name for name in NEMESES[nemesis].reaches if not counts[name]]):
        return Verdict("unknown", "coverage", f"the run had no {' and no '.join(missing)}")
    first_ns = min((each.start_ns for each in faults), default=0)
    count = sum(op.ok and op.start_ns >= first_ns for op in history)
    said = f"{count:,} operations succeeded from the first fault on, and {OPERATIONS_MIN} are needed"
    return Verdict("ok" if count >= OPERATIONS_MIN else "unknown", "coverage", said)


async def compare_replicas(cluster: Cluster) -> Verdict:
    """Checks that all replicas of each shard reach the same index and have the same state hash there.

    The verdict is unknown if they do not respond or catch up in time.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + CATCH_UP_SECONDS
    said = "nobody was asked"
    while loop.time() < deadline:
        try:
            states = await cluster.states()
        except CommandFailed as error:
            said = str(error)
        else:
            at: dict[tuple[int, int], dict[str, Any]] = {}
            for state in states:
                first = at.setdefault((state["shard"], state["applied"]), state)
                if (first["hash"], first["records"]) != (state["hash"], state["records"]):
                    both = "; ".join(f"{each['node']} has {_state(each)}" for each in (first, state))
                    where = f"shard {state['shard']}, index {state['applied']}"
                    return Verdict("violation", "replicas", f"two replicas differ at one index: {where}: {both}")
            said = f"indexes {sorted(at)} of {len(states)} replicas"
            if len(at) == len({shard for shard, _ in at}) > cluster.shards:
                return Verdict(
                    "ok", "replicas", f"all {len(states)} replicas are equal", facts={"replicas": len(states)}
                )
        await asyncio.sleep(0.2)
    return Verdict("unknown", "replicas", f"they did not catch up in {CATCH_UP_SECONDS:.0f} s: {said}")


async def inspect_pages(cluster: Cluster) -> Verdict:
    """Checks that no replica lacks a page of a collection or has an orphaned one, and that unused pages get deleted."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + CATCH_UP_SECONDS
    verdict = Verdict("unknown", "pages", "nobody was asked")
    while loop.time() < deadline:
        try:
            replicas = [each for node in cluster.nodes for each in (await node.send_command("pages"))["pages"]]
        except CommandFailed as error:
            verdict = Verdict("unknown", "pages", str(error))
        else:
            if problems := [each["problem"] for each in replicas if each["problem"]]:
                return Verdict("violation", "pages", problems[0])
            if not any(each["garbage"] for each in replicas):
                return Verdict("ok", "pages", "every page of a collection belongs to a key")
            verdict = Verdict("violation", "pages", f"unused pages were not deleted in {CATCH_UP_SECONDS:.0f} s")
        await asyncio.sleep(0.2)
    return verdict


def _state(replica: dict[str, Any]) -> str:
    return f"{replica['records']} records, hash {replica['hash']}"


def without_incarnations(history: Iterable[Op], nodes: Collection[str]) -> list[Op]:
    """Returns the history without `extra.incarnation` on the operations of these nodes, so that their stale reads may
    go back.

    A replica that loses its state while its process runs starts over, as after a restart. Until it has a state again,
    its node forwards stale reads.
    """
    return [
        replace(op, extra={name: fact for name, fact in op.extra.items() if name != "incarnation"})
        if op.node in nodes and "incarnation" in op.extra
        else op
        for op in history
    ]


def run(plan: Plan, progress: Progress) -> RunFacts:
    """Performs one run on an event loop of its own, and returns its data."""
    return uvloop.run(Run(plan, progress).run())


def outcome(facts: RunFacts) -> Verdict:
    """The verdict on a run."""
    return combine(facts.verdicts)
