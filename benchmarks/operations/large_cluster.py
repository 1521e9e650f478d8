"""What a large cluster costs each of its nodes: `python -m benchmarks.operations.large_cluster`.

Whole nodes with all their Raft groups run in one process, on simulated disks, in simulated time and without sockets.
200 nodes with 4,000 shards take about 3 GB and ten minutes. Times are CPU time, without the garbage collector. A step
is one callback of a node's event loop, which serves no request meanwhile.
"""

import argparse
import gc
import statistics
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from types import SimpleNamespace, coroutine
from typing import TypeVar

from benchmarks.run import say
from raftcache.catalog.metadata import ClusterMetadata
from raftcache.catalog.namespaces import NamespaceChange
from raftcache.config.settings import Config, LimitsSection, RedisSection
from raftcache.errors import OutcomeUnknown
from raftcache.gateway.gateway import Gateway, GatewaySettings
from raftcache.gateway.grpc.admin.cluster import cluster_message
from raftcache.gateway.grpc.kv.service import _encode_shard_map
from raftcache.gateway.listener import ClientLimiter, ClientListener
from raftcache.gateway.redis.server import RedisServer
from raftcache.gateway.redis.state.topology import POLL_INTERVAL_MS
from raftcache.model.ids import NodeId, ShardId
from raftcache.server.listeners import build_routes
from raftcache.server.metric_samples import sample_node
from raftcache.statemachine.model.watch_position import WatchPosition
from raftcache.telemetry.metrics import NodeCollector, new_registry, render
from raftcache.telemetry.samples import PeerSample
from tests.framework.gateway.redis_servers import Wire
from tests.framework.nodes.cluster import CATALOG, InProcessCluster, InProcessNode, administer

TICKS_PER_SECOND = 10
TICKS_MAX = 3_000
CHANGES = 200

Result = TypeVar("Result")


class TimedCluster(InProcessCluster):
    """An in-process cluster in three zones that charges the CPU time of each callback to its node."""

    def __init__(self, count: int, shards: int) -> None:
        self.cpu_ms: Counter[NodeId] = Counter()
        self.longest_ms = 0.0
        self.ticks = 0
        super().__init__(count, init=False)
        for node in self:
            node.kill()
            node.labels = {"zone": f"zone-{node.node % 3}"}
            node.start()
        self.init(shards)

    def timed(self, node: InProcessNode, step: Callable[[], Result]) -> Result:
        """Runs `step` as a callback of `node`."""
        began = time.process_time()
        try:
            return step()
        finally:
            took_ms = 1_000 * (time.process_time() - began)
            self.cpu_ms[node.node] += took_ms
            self.longest_ms = max(self.longest_ms, took_ms)

    def administer(self, node: InProcessNode, call: Coroutine[object, object, Result]) -> Result:
        """Runs an admin call of `node` to its end, and charges each of its steps."""

        @coroutine
        def in_steps() -> Generator[object, None, Result]:
            try:
                while True:
                    yield self.timed(node, partial(call.send, None))
            except StopIteration as end:
                return end.value

        async def run() -> Result:
            return await in_steps()

        return administer(self, run())

    def running(self) -> list[InProcessNode]:
        return [node for node in self if node.server is not None and node.server.engine is not None]

    def run(self) -> None:
        """Delivers all mail before it runs any callback. The inherited order is too slow for so many nodes."""
        busy = True
        while busy:
            for node in self.running():
                while node.scheduler.soon or node.scheduler.blocking:
                    self.timed(node, node.scheduler.step)
            busy = bool(self.mail)
            while self.mail:
                _, target, deliver = self.mail.popleft()
                if self[target].server is not None:
                    self.timed(self[target], partial(deliver, self[target]))

    def tick(self, count: int = 1) -> None:
        for _ in range(count):
            self.ticks += 1
            for node in self:
                node.clock.advance_ns(self.settings.raft.tick_ns)
            for node in self.running():
                self.timed(node, node.engine.tick)
                node.network.sent.clear()
            for call in self.calls:
                if not call.over and call.deadline_ns <= call.origin.clock.monotonic_ns():
                    call.answer(OutcomeUnknown(f"node {call.target} did not respond"))
            self.calls = [call for call in self.calls if not call.over]
            self.run()

    def rest(self) -> None:
        """Ticks until nine in ten replicas are quiesced. Periodic checks keep some of the others active."""

        def is_quiet() -> bool:
            registries = [node.engine.registry for node in self.running()]
            return 10 * sum(len(each.active) for each in registries) <= sum(len(each.replicas) for each in registries)

        self.until(is_quiet, "the shards to quiesce", TICKS_MAX)

    @contextmanager
    def report(self, name: str) -> Iterator[None]:
        """Prints the CPU time that the block has cost the nodes."""
        self.cpu_ms, self.longest_ms, self.ticks = Counter(), 0.0, 0
        yield
        spent = [self.cpu_ms[node.node] for node in self.running()]
        usual, most, unit = statistics.median(spent), max(spent), "ms"
        if seconds := self.ticks / TICKS_PER_SECOND:
            usual, most, unit = usual / seconds, most / seconds, f"ms a second for {seconds:.1f} s"
        say(f"{name}: median node {usual:,.1f}, busiest {most:,.1f} {unit}; longest step {self.longest_ms:,.1f} ms")


def measure_idle(nodes: TimedCluster) -> None:
    with nodes.report("idle"):
        nodes.tick(10 * TICKS_PER_SECOND)


def measure_change(nodes: TimedCluster) -> None:
    """Measures a node that applies, saves and acts on changes of the metadata, each to the entry of one shard."""
    node = next(each for each in nodes if each.engine.local(CATALOG) is None)
    document, took_ms = nodes.lead(CATALOG).engine.topology.replicated_metadata, []
    for number in islice(cycle(node.engine.metadata.shards), CHANGES):
        document.update(partial(_with_followers_swapped, number), _ignore)
        nodes.run()
        changes = document.changes_since(node.engine.metadata.epoch)
        nodes.cpu_ms.clear()
        nodes.timed(node, partial(node.engine.topology.replicated_metadata.apply_changes, changes))
        nodes.run()
        took_ms.append(nodes.cpu_ms[node.node])
    say(f"a change of the metadata: {statistics.mean(took_ms):.2f} ms on each node, at most {max(took_ms):.1f} ms")
    nodes.tick()
    nodes.rest()


def _with_followers_swapped(number: ShardId, metadata: ClusterMetadata) -> ClusterMetadata:
    """Returns the metadata with a change to the shard's entry that has no effect on its Raft group."""
    shard = metadata.shards[number]
    return metadata.with_shard(replace(shard, replicas=(shard.replicas[0], *shard.replicas[:0:-1])))


def measure_status(nodes: TimedCluster, name: str = "status") -> None:
    node = nodes.running()[-1]
    with nodes.report(name):
        info = nodes.administer(node, node.administration.cluster())
        size = nodes.timed(node, lambda: len(cluster_message(info).SerializeToString()))
    say(f"    {size:,} bytes")


def measure_clients(nodes: TimedCluster) -> None:
    """Measures what clients fetch, and what Prometheus scrapes."""
    node = nodes.running()[-1]
    routes = build_routes(node.server, "")
    with nodes.report("shard map"):
        size = nodes.timed(node, lambda: len(_encode_shard_map(routes.table())))
    say(f"    {size:,} bytes")
    ranges = node.engine.metadata.shard_slots()
    token = WatchPosition(1, [(lo, hi, 1) for each in ranges for lo, hi in each]).encode()
    position = WatchPosition.decode(token)
    with nodes.report("dividing the position of a watch of all shards"):
        nodes.timed(node, lambda: [position.within(each) for each in ranges])
    say(f"    {len(token):,} bytes")
    sample = sample_node(node.server, SimpleNamespace(status=list), 0)
    sample.peers = [PeerSample(str(each.node), connected=True) for each in nodes if each is not node]
    registry = new_registry(process=False)
    registry.register(NodeCollector(lambda: sample, version="", build="", shard_metrics_max=256))
    with nodes.report("metrics of shards, peers and the node's state"):
        _, page = nodes.timed(node, partial(render, registry))
    say(f"    {sum(not line.startswith(b'#') for line in page.splitlines()):,} series, {len(page):,} bytes")


def measure_redis(nodes: TimedCluster) -> None:
    """Measures the polls by which the cluster ports learn the topology, and the commands that return it."""
    servers = {}
    for node in nodes:
        gateway = Gateway(node.server, build_routes(node.server, ""), node.clock, LimitsSection(), GatewaySettings())
        limiter = ClientLimiter(Config(), node.clock, on_ended=_ignore, on_refused=_ignore, on_bug=print)
        loop = SimpleNamespace(call_soon=node.scheduler.call_soon, call_later=_ignore)
        servers[node] = RedisServer(gateway, node.server, limiter, RedisSection(), loop)
        gateway.routes.table()
    with nodes.report(f"the poll of the Redis topology that each node makes every {POLL_INTERVAL_MS} ms"):
        for node, server in servers.items():
            nodes.timed(node, partial(server.services.topology.advertise, node.address))
        nodes.run()
    node, server = servers.popitem()
    for command in ("CLUSTER SLOTS", "CLUSTER SHARDS"):
        wire = Wire(None, server.connect_cluster(ClientListener(server.env.limiter, server.connect_cluster)))
        wire.write = wire.received.extend
        with nodes.report(command):
            nodes.timed(node, partial(wire.send, command))
            nodes.run()
        say(f"    {len(wire.received):,} bytes")


def measure_quotas(nodes: TimedCluster, namespaces: int) -> None:
    """Creates namespaces with a limit, and measures the rounds of quota allocation."""
    node = nodes.running()[-1]

    def create(number: int) -> None:
        change = NamespaceChange(bytes_max=1 << 40)
        nodes.administer(node, node.administration.namespaces.create(f"namespace-{number}", change))

    for number in range(namespaces - 1):
        create(number)
    with nodes.report(f"creating namespace {namespaces} with a limit"):
        create(namespaces)
    nodes.rest()
    with nodes.report("idle with these limits"):
        nodes.tick(30 * TICKS_PER_SECOND)


def measure_healing(nodes: TimedCluster) -> None:
    leader = nodes.lead(CATALOG)
    lost = next(each for each in nodes if each.engine.local(CATALOG) is None)
    administer(nodes, leader.administration.change_setting("heal.after", "5s"))
    epoch, replicas = leader.engine.metadata.epoch, len(lost.engine.replicas)
    lost.crash()
    with nodes.report(f"healing the {replicas} replicas of a lost node"):
        nodes.until(lambda: not leader.engine.metadata.shards_on((lost.node,)), "the healing", TICKS_MAX)
    say(f"    {leader.engine.metadata.epoch - epoch} changes of the metadata")


def measure_lost_zone(nodes: TimedCluster) -> None:
    leader = nodes.lead(CATALOG)
    administer(nodes, leader.administration.change_setting("heal", "off"))
    for node in nodes.running():
        if node.node % 3 == (leader.node + 1) % 3:
            node.crash()
    with nodes.report("a zone is lost"):
        nodes.tick(5 * TICKS_PER_SECOND)
    measure_status(nodes, "status without that zone")


def _ignore(*_: object) -> None:
    """Does nothing."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=200)
    parser.add_argument("--shards", type=int, default=4_000)
    parser.add_argument("--namespaces", type=int, default=4, help="namespaces with a limit (default 4)")
    options = parser.parse_args()
    gc.disable()
    nodes = TimedCluster(options.nodes, options.shards)
    with nodes.report("first elections"):
        nodes.rest()
    nodes.tick(3 * TICKS_PER_SECOND)
    for measure in (measure_idle, measure_change, measure_status, measure_clients, measure_redis):
        measure(nodes)
        gc.collect()
    measure_quotas(nodes, options.namespaces)
    measure_healing(nodes)
    measure_lost_zone(nodes)


if __name__ == "__main__":
    main()
