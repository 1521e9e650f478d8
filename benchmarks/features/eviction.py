"""Measures what eviction costs under full load: `python -m benchmarks.features.eviction`.

Two clusters that start with the same keys are sampled in alternation. One has no limit. The other is full, so each new
key evicts one. The columns are microseconds per operation without and with eviction, and their ratio: 1.25 means 0.8 of
the throughput.
"""

import argparse
from functools import partial
from random import Random

from benchmarks.cpu.pairs import BATCH_PUTS, BATCHES_OUTSTANDING, compare
from benchmarks.load.messages import framed
from benchmarks.measure.systems import BATCH, CALL_SECONDS, GET, PUT, Raftcache, raftcache_cluster
from benchmarks.run import TOP, say, scratch_directory
from benchmarks.suite.throughput import SEED, VALUE, Plan, unary
from raftcache.admin.v1 import admin_pb2
from raftcache.v1 import kv_pb2

OUTSTANDING = 64
SAMPLES_PER_FILL = 10
"""How many samples it takes to write as many keys as the cache holds."""


class Side:
    """One of the two compared clusters, filled with random keys. Its load methods return microseconds per operation."""

    def __init__(self, system: Raftcache, keys: int, settings: admin_pb2.NamespaceSettings) -> None:
        self._system = system
        self._admin = system.cluster.admin(system.leader_node())
        self._admin.ChangeNamespace(admin_pb2.ChangeNamespaceRequest(name="default", settings=settings), CALL_SECONDS)
        self._random = Random(SEED)
        self._count = keys // SAMPLES_PER_FILL
        self.written: list[bytes] = []
        for _ in range(SAMPLES_PER_FILL):
            self.batches()

    def gets(self) -> float:
        """Reads random written keys, and returns the microseconds per get. All are hits until something is evicted."""
        keys = self._random.choices(self.written, k=self._count)
        return self._time(GET, [self._system.get_message(key) for key in keys], OUTSTANDING)

    def puts(self) -> float:
        return self._time(PUT, [self._system.put_message(self._new(), VALUE) for _ in range(self._count)], OUTSTANDING)

    def batches(self) -> float:
        puts = [kv_pb2.Operation(put=kv_pb2.PutRequest(key=self._new(), value=VALUE)) for _ in range(self._count)]
        batches = [kv_pb2.BatchRequest(operations=puts[at : at + BATCH_PUTS]) for at in range(0, len(puts), BATCH_PUTS)]
        return self._time(BATCH, [batch.SerializeToString() for batch in batches], BATCHES_OUTSTANDING)

    def usage(self) -> admin_pb2.Namespace:
        return self._admin.ListNamespaces(admin_pb2.ListNamespacesRequest(name="default"), CALL_SECONDS).namespaces[0]

    def _new(self) -> bytes:
        self.written.append(b"benchmark/%016x" % self._random.getrandbits(64))
        return self.written[-1]

    def _time(self, path: str, messages: list[bytes], outstanding: int) -> float:
        plan = Plan(1, CALL_SECONDS, 0.0, self._system.cluster.root, lambda _: None)
        measured = unary(self._system, plan, "", path, iter([(0, framed(each)) for each in messages]), outstanding)
        if measured.problems or measured.operations != len(messages):
            raise RuntimeError(f"{measured.operations} of {len(messages)} requests succeeded: {measured.problems}")
        return 1e6 * measured.seconds / self._count


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--keys", type=int, default=100_000, help="number of keys that the cache holds (default 100,000)"
    )
    parser.add_argument("--pairs", type=int, default=12, help="pairs of samples for each measurement (default 12)")
    parser.add_argument("--policy", choices=["lru", "s3fifo"], default="s3fifo")
    options = parser.parse_args()
    limit = admin_pb2.NamespaceSettings(keys_max=options.keys, eviction=f"EVICTION_{options.policy.upper()}")
    with (
        scratch_directory(TOP / "build") as scratch,
        raftcache_cluster(scratch / "free") as first,
        raftcache_cluster(scratch / "full") as second,
    ):
        free, full = Side(first, options.keys, admin_pb2.NamespaceSettings()), Side(second, options.keys, limit)
        loads = {"get": Side.gets, "put of a new key": Side.puts, "put of a new key in a batch": Side.batches}
        for what, load in loads.items():
            compare(f"{what}, {options.policy}, us", options.pairs, partial(load, free), partial(load, full))
        usage = full.usage()
        say(f"of {len(full.written):,} keys, {usage.evictions:,} were evicted and {usage.keys:,} are left")


if __name__ == "__main__":
    main()
