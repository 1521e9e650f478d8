"""One run of the scenario, on three nodes with the default settings.

A fault lasts until every worker of every client has made progress. So no client passes by waiting for the healing, or by
finishing before a fault.
"""

import asyncio
import contextlib
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random

from faults.checkers.verdict import Verdict, combine, unknown
from faults.context import NemesisContext
from faults.history import Op, write_history
from faults.languages.drivers import running
from faults.languages.load import Load
from faults.languages.programs import Program
from faults.languages.schedule import FAULTS, SCHEDULE
from faults.languages.verdicts import check_errors, judge
from faults.report import write_report
from faults.report.facts import NemesisEvent, RunFacts, write_facts
from faults.runner import FACTS, HARNESS_ERRORS, HISTORY, Progress, compare_replicas
from faults.system.cluster import LAG_UNDER_LOAD, REPLICAS, Cluster
from faults.system.processes import Node


@dataclass(frozen=True, slots=True)
class LanguagesPlan:
    """The parameters of one run."""

    programs: Sequence[Program]
    seed: int
    folder: Path
    grpc_server: str = "http2"
    increments: int = 10_000
    faults: Sequence[str] = SCHEDULE


class _ProxiedCluster(Cluster):
    """A cluster whose nodes advertise their proxies, so that a client that routes directly meets the same faults."""

    async def add_node(self) -> Node:
        node = await super().add_node()
        node.settings["listen.advertise"] = f"client={self.network.client_address(node.name)}"
        return node


class _DataLeaders(NemesisContext):
    """Aims the faults at the leaders of data shards. Clients hardly notice the loss of the catalog's leader."""

    async def leader(self) -> Node:
        info = await self.cluster.until(
            lambda info: all(each.leader_node for each in info.shards if each.ranges), "leaders"
        )
        leader = self.random.choice([each.leader_node for each in info.shards if each.ranges])
        return self.cluster.node(next(each.name for each in info.nodes if each.node == leader))


async def run_languages(plan: LanguagesPlan, progress: Progress) -> RunFacts:
    """Performs a run, writes its files, and returns its data. A run that cannot finish is never ok."""
    history: list[Op] = []
    events: list[NemesisEvent] = []
    verdicts: list[Verdict] = []
    settings = {"grpc.server": plan.grpc_server, "storage.disk_free_bytes_min": "16MiB"}
    async with asyncio.TaskGroup() as tasks:
        cluster = _ProxiedCluster(plan.folder, Random(plan.seed), tasks, nodes=REPLICAS, shards=1, settings=settings)
        context = _DataLeaders(cluster, Random(f"{plan.seed}/nemesis"))
        try:
            await _run_clients(plan, context, history, events, progress)
            verdicts += [await compare_replicas(cluster), *judge(history, plan.programs, plan.increments)]
        except* (OSError, *HARNESS_ERRORS) as errors:
            verdicts.append(unknown("run", f"it did not finish: {_first(errors)}"))
            verdicts += [found for each in plan.programs if not (found := check_errors(history, each)).ok]
        finally:
            await cluster.close()
    history.sort(key=lambda op: op.start_ns)
    counts = {"operations": len(history), **context.counts}
    facts = RunFacts("languages", "schedule", plan.seed, settings, history, events, verdicts, counts, [HISTORY, FACTS])
    write_history(plan.folder / HISTORY, history)
    write_facts(plan.folder / FACTS, facts)
    write_report(plan.folder, facts)
    shutil.rmtree(plan.folder / "drivers")
    for node in cluster.nodes if combine(verdicts).ok else ():
        shutil.rmtree(node.data)
    return facts


async def _run_clients(
    plan: LanguagesPlan, context: NemesisContext, history: list[Op], events: list[NemesisEvent], progress: Progress
) -> None:
    commands = {each: each.command(context.cluster.root / "drivers" / each.name) for each in plan.programs}
    await context.cluster.start()
    addresses = ",".join(map(context.network.client_address, context.names))
    async with contextlib.AsyncExitStack() as stack:
        drivers = [
            await stack.enter_async_context(running(each, [*command, addresses], plan.folder))
            for each, command in commands.items()
        ]
        load = Load(drivers, history, Random(f"{plan.seed}/load"), increments=plan.increments, faults=len(plan.faults))
        async with asyncio.TaskGroup() as workers:
            await load.start(workers)
            for name in plan.faults:
                await load.wait_for_progress()
                start_ns = time.monotonic_ns()
                async with FAULTS[name](context) as detail:
                    progress(f"{name}: {detail}")
                    events.append(NemesisEvent(start_ns, None, name, detail))
                    await load.wait_for_progress()
                events[-1] = events[-1]._replace(end_ns=time.monotonic_ns())
                await context.cluster.wait_serving(lag_max=LAG_UNDER_LOAD)
                load.faults_healed += 1
        await load.finish()


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error
