"""A node's Prometheus metrics: those that are updated as things happen, and those that are read at each scrape.

Rules of this file:
- Every name, help text and bucket comes from `names`.
- What is observed for each batch or call goes into a `FastHistogram`, at a tenth of the cost of the library's
  histogram, and is converted at scrape time. Rare events go to the library's counters.
- The state of shards, peers and queues is read through a callback at scrape time.
- The registry is a parameter, so that several nodes can run in one process, as they do in tests.
"""

import platform
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate

from prometheus_client import CollectorRegistry, Counter
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.exposition import choose_encoder
from prometheus_client.gc_collector import GCCollector
from prometheus_client.metrics_core import Metric as MetricFamily
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.utils import floatToGoString

from raftcache.model.ids import CATALOG_SHARD
from raftcache.telemetry import names
from raftcache.telemetry.names import Metric, MetricKind
from raftcache.telemetry.samples import NamespaceSample, NodeSample, PeerSample, ShardSample

NS_PER_SECOND = 1_000_000_000


class FastHistogram:
    """A histogram without locks. Only the event loop's thread, which also serves the scrapes, may use it."""

    __slots__ = ("_sum", "bounds", "counts")

    def __init__(self, bounds: Iterable[float]) -> None:
        """`bounds` are the buckets' inclusive upper bounds, ascending. One more bucket takes all higher values."""
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self._sum = 0.0

    def observe(self, amount: float, count: int = 1) -> None:
        """Records the value `amount`, `count` times."""
        self.counts[bisect_left(self.bounds, amount)] += count
        self._sum += amount * count

    def merge(self, other: "FastHistogram") -> None:
        """Adds all observations of `other`, which must have the same bounds, to this histogram."""
        self.counts = [own + more for own, more in zip(self.counts, other.counts, strict=True)]
        self._sum += other._sum

    def add_to(self, family: HistogramMetricFamily, labels: list[str]) -> None:
        """Adds this histogram to a Prometheus metric family, as the series with these label values."""
        bounds = [
            floatToGoString(bound)  # type: ignore[no-untyped-call] # the package leaves it untyped
            for bound in (*self.bounds, float("inf"))
        ]
        counts = [float(count) for count in accumulate(self.counts)]
        family.add_metric(labels, list(zip(bounds, counts, strict=True)), self._sum)


class Metrics:
    """The Prometheus collector for the counters and histograms that a node updates as things happen."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        """Registers the metrics in `registry`, or in a new one that also has the process's own metrics."""
        self.registry = registry = new_registry() if registry is None else registry
        self._histograms: list[tuple[Metric, FastHistogram]] = []
        self.wal_fsync_seconds = self._add_histogram(names.WAL_FSYNC_SECONDS)
        self.wal_fsync_entries = self._add_histogram(names.WAL_FSYNC_ENTRIES)
        self.wal_fsync_commands = self._add_histogram(names.WAL_FSYNC_COMMANDS)
        self.wal_write_bytes = 0
        self.apply_seconds = self._add_histogram(names.APPLY_SECONDS)
        self.raft_commit_seconds = self._add_histogram(names.RAFT_COMMIT_SECONDS)
        self.read_index_seconds = self._add_histogram(names.READ_INDEX_SECONDS)
        self.lmdb_commit_seconds = self._add_histogram(names.LMDB_COMMIT_SECONDS)
        self.cache_recall_seconds = self._add_histogram(names.CACHE_RECALL_SECONDS)
        self.cache_grace_seconds = self._add_histogram(names.CACHE_GRACE_SECONDS)
        self.loop_lag = self._add_histogram(names.LOOP_LAG)
        self.split_pause_seconds = self._add_histogram(names.SPLIT_PAUSE_SECONDS)
        self.splits = _labeled_counters(names.SPLITS, registry, "ok", "aborted")
        self.checkpoints = _labeled_counters(names.CHECKPOINTS, registry, "ok", "failed")
        self.snapshots_sent = _labeled_counters(names.SNAPSHOTS_SENT, registry, "ok", "failed")
        self.snapshots_received = _labeled_counters(names.SNAPSHOTS_RECEIVED, registry, "ok", "refused")
        self.count_blocked_clients: Callable[[], int] = lambda: 0
        """A function that returns the number of blocked Redis clients. It is set when the client ports are built."""
        self.count_connections: Callable[[], int] = lambda: 0
        """A function that returns the number of open client connections. It is set when the client ports are built."""
        self.grpc_operations = 0
        self._batch_errors: dict[str, int] = {}
        self._events = _labeled_counters(names.EVENTS_TOTAL, registry, *names.EVENTS)
        self._rpc_handled: dict[tuple[str, str], int] = {}
        self._rpc_seconds: dict[str, FastHistogram] = {}
        registry.register(self)

    def event(self, name: str) -> None:
        """Counts one occurrence of the event `name`, which must be in `names.EVENTS`."""
        self._events[name].inc()

    def rpc(self, method: str, code: str, took_ns: int, count: int = 1) -> None:
        """Records `count` finished calls. `method` and `code` become labels, so they must come from fixed sets."""
        labels = (method, code)
        self._rpc_handled[labels] = self._rpc_handled.get(labels, 0) + count
        seconds = self._rpc_seconds.get(method)
        if seconds is None:
            seconds = self._rpc_seconds[method] = FastHistogram(names.RPC_SECONDS.buckets)
        seconds.observe(took_ns / NS_PER_SECOND, count)

    def batch_error(self, code: str, count: int) -> None:
        """Counts `count` operations that have failed inside a gRPC batch or pipeline with the gRPC status `code`."""
        self._batch_errors[code] = self._batch_errors.get(code, 0) + count

    def operations(self) -> dict[str, int]:
        """Returns how many gRPC operations and Redis commands this node's clients have sent so far, by protocol."""
        commands = sum([count for labels, count in self._rpc_handled.items() if labels[0].startswith("redis.")])
        return {"grpc": self.grpc_operations, "redis": commands}

    def errors(self) -> dict[tuple[str, str], int]:
        """Returns the number of failed calls and Redis commands so far, by method and gRPC status. An operation that has
        failed inside a batch or pipeline counts for the method `Batch`.
        """
        errors = {labels: count for labels, count in self._rpc_handled.items() if labels[1] != "OK"}
        for code, count in self._batch_errors.items():
            errors["Batch", code] = errors.get(("Batch", code), 0) + count
        return errors

    def request_seconds(self) -> FastHistogram:
        """Returns a histogram of the durations of all Redis commands, and of all gRPC calls on keys, so far."""
        commands = [method for method in self._rpc_seconds if method.startswith("redis.")]
        return self.rpc_seconds(*names.TIMED_METHODS, *commands)

    def rpc_seconds(self, *methods: str) -> FastHistogram:
        """Returns a histogram of the durations of all calls of these methods so far."""
        total = FastHistogram(names.RPC_SECONDS.buckets)
        for method in methods:
            if method in self._rpc_seconds:
                total.merge(self._rpc_seconds[method])
        return total

    def describe(self) -> Iterator[MetricFamily]:
        """Returns the metric families, so that the registry can reserve their names."""
        return self.collect()

    def collect(self) -> Iterator[MetricFamily]:
        """Yields the metric families for one scrape."""
        for metric, histogram in self._histograms:
            family = _histogram_family(metric)
            histogram.add_to(family, [])
            yield family
        yield CounterMetricFamily(names.WAL_WRITE_BYTES.name, names.WAL_WRITE_BYTES.help, self.wal_write_bytes)
        handled = CounterMetricFamily(names.RPC_HANDLED.name, names.RPC_HANDLED.help, labels=names.RPC_HANDLED.labels)
        for labels, count in self._rpc_handled.items():
            handled.add_metric(labels, count)
        yield handled
        yield _counter_family(names.OPERATIONS, self.operations())
        yield _counter_family(names.BATCH_ERRORS, self._batch_errors)
        seconds = _histogram_family(names.RPC_SECONDS)
        for method, histogram in self._rpc_seconds.items():
            histogram.add_to(seconds, [method])
        yield seconds

    def _add_histogram(self, metric: Metric) -> FastHistogram:
        """Creates and returns an empty histogram for `metric`, which every scrape then exports."""
        histogram = FastHistogram(metric.buckets)
        self._histograms.append((metric, histogram))
        return histogram


def _histogram_family(metric: Metric) -> HistogramMetricFamily:
    assert metric.kind is MetricKind.HISTOGRAM, metric
    return HistogramMetricFamily(metric.name, metric.help, labels=metric.labels)


def _counter_family(metric: Metric, counts: dict[str, int]) -> CounterMetricFamily:
    """Returns the Prometheus family of a counter with one label, with a series for each label value in `counts`."""
    family = CounterMetricFamily(metric.name, metric.help, labels=metric.labels)
    for label, count in counts.items():
        family.add_metric([label], count)
    return family


def _labeled_counters(metric: Metric, registry: CollectorRegistry, *values: str) -> dict[str, Counter]:
    """Registers a counter with one label, and returns its series for each of `values`. They exist from the start, so
    that `rate()` sees the first increment.
    """
    counter = _counter(metric, registry)
    return {value: counter.labels(value) for value in values}


def _counter(metric: Metric, registry: CollectorRegistry) -> Counter:
    assert metric.kind is MetricKind.COUNTER, metric
    return Counter(metric.name, metric.help, metric.labels, registry=registry)


# --- What is collected at scrape time -----------------------------------------------------------------------------

_SHARD_METRICS: tuple[tuple[Metric, Callable[[ShardSample], float]], ...] = (
    (names.RAFT_HAS_LEADER, lambda sample: sample.has_leader),
    (names.RAFT_IS_LEADER, lambda sample: sample.role == "leader"),
    (names.RAFT_TERM, lambda sample: sample.term),
    (names.RAFT_COMMIT_INDEX, lambda sample: sample.commit_index),
    (names.RAFT_APPLIED_INDEX, lambda sample: sample.applied_index),
    (names.RAFT_LAST_INDEX, lambda sample: sample.last_index),
    (names.RAFT_LEADER_CHANGES, lambda sample: sample.leader_changes),
    (names.RAFT_ELECTIONS, lambda sample: sample.elections),
    (names.RAFT_PROPOSALS_APPLIED, lambda sample: sample.proposals_applied),
    (names.RAFT_PROPOSALS_FAILED, lambda sample: sample.proposals_failed),
    (names.RAFT_PROPOSALS_PENDING, lambda sample: sample.proposals_pending),
    (names.RAFT_FOLLOWER_LAG, lambda sample: sample.follower_lag_entries),
    (names.STATE_RECORDS, lambda sample: sample.records),
    (names.STATE_BYTES, lambda sample: sample.state_bytes),
)

_NAMESPACE_METRICS: tuple[tuple[Metric, Callable[[NamespaceSample], float]], ...] = (
    (names.NAMESPACE_BYTES, lambda sample: sample.used_bytes),
    (names.NAMESPACE_KEYS, lambda sample: sample.keys),
    (names.NAMESPACE_QUOTA_BYTES, lambda sample: sample.bytes_max),
    (names.NAMESPACE_QUOTA_KEYS, lambda sample: sample.keys_max),
    (names.NAMESPACE_SPACE_LIMITED, lambda sample: sample.space_limited),
    (names.NAMESPACE_EVICTION_SAMPLED, lambda sample: sample.eviction_sampled),
    (names.NAMESPACE_HITS, lambda sample: sample.hits),
    (names.NAMESPACE_MISSES, lambda sample: sample.misses),
    (names.NAMESPACE_EVICTIONS, lambda sample: sample.evictions),
    (names.NAMESPACE_EXPIRATIONS, lambda sample: sample.expirations),
)

_PEER_METRICS: tuple[tuple[Metric, Callable[[PeerSample], float]], ...] = (
    (names.PEER_CONNECTED, lambda sample: sample.connected),
    (names.PEER_ROUND_TRIP, lambda sample: sample.round_trip_seconds),
    (names.PEER_SEND_FAILURES, lambda sample: sample.send_failures),
    (names.PEER_QUEUE_BYTES, lambda sample: sample.queue_bytes),
    (names.PEER_SENT_BYTES, lambda sample: sample.sent_bytes),
    (names.PEER_RECEIVED_BYTES, lambda sample: sample.received_bytes),
)

_NODE_METRICS: tuple[tuple[Metric, Callable[[NodeSample], float]], ...] = (
    (names.NODE_LEADERS, lambda node: sum(sample.role == "leader" for sample in node.shards if sample.owns_slots)),
    (names.NODE_LEADERLESS, lambda node: sum(not sample.has_leader for sample in node.shards)),
    (names.SHARDS, lambda node: node.cluster_shards),
    (names.NODE_STOPPED, lambda node: sum(sample.role == "stopped" for sample in node.shards)),
    (names.NODE_LOG_INCOMPLETE, lambda node: sum(sample.log_incomplete for sample in node.shards)),
    (names.NODE_VERIFYING, lambda node: sum(sample.verifying for sample in node.shards)),
    (names.NODE_STATE_LOST, lambda node: sum(sample.state_lost for sample in node.shards)),
    (names.NODE_RETAINED_BYTES, lambda node: sum(sample.retained_bytes for sample in node.shards)),
    (names.NODE_FULL, lambda node: sum(sample.full for sample in node.shards)),
    (names.NODE_DISK_USED, lambda node: node.disk_used_bytes),
    (names.NODE_DISK_FREE, lambda node: node.disk_free_bytes),
    (names.NODE_MEMORY_LIMIT, lambda node: node.memory_limit_bytes),
    (names.NODE_MEMORY_FREE, lambda node: node.memory_free_bytes),
    (names.NODE_DISK_LACKING, lambda node: node.disk_lacking_bytes),
    (names.NODE_DISK_FULL, lambda node: int(node.disk_full)),
    (names.NODE_MEMORY_FULL, lambda node: int(node.memory_full)),
    (names.EVICTION_STALLS, lambda node: node.eviction_stalls),
    (names.DISK_READS, lambda node: node.disk_reads),
    (names.DISK_READ_BYTES, lambda node: node.disk_read_bytes),
    (names.DISK_READ_WAIT, lambda node: node.disk_read_wait_seconds),
    (names.LOOP_MAJOR_FAULTS, lambda node: node.loop_major_faults),
    (names.NODE_WAL_BYTES, lambda node: node.wal_bytes),
    (names.NODE_MEMTABLE_BYTES, lambda node: node.memtable_bytes),
    (names.RPC_INFLIGHT, lambda node: node.in_flight_requests),
    (names.RPC_INFLIGHT_BYTES, lambda node: node.in_flight_bytes),
    (names.LEASES, lambda node: node.leases),
    (names.REPLICAS_QUIESCED, lambda node: node.replicas_quiesced),
    (names.LOCKS, lambda node: node.locks),
    (names.LOCK_WAITS, lambda node: node.lock_waits),
    (names.CLIENT_CONNECTIONS, lambda node: node.connections),
    (names.REDIS_BLOCKED_CLIENTS, lambda node: node.blocked_clients),
    (names.JOBS_OPEN, lambda node: node.jobs_open),
    (names.JOBS_STALLED, lambda node: node.jobs_stalled),
    (names.READS_REDIRECTED, lambda node: node.reads_redirected),
    (names.RPC_FORWARDED, lambda node: node.forwarded),
    (names.RPC_REFUSED, lambda node: node.overloaded),
    (names.IDEMPOTENCY_BYTES, lambda node: node.idempotency_bytes),
    (names.CACHE_CLIENTS, lambda node: node.cache_clients),
    (names.CACHE_COPIES, lambda node: node.cache_copies),
    (names.CACHE_SLOTS, lambda node: node.cache_slots),
    (names.CACHE_RECALLS, lambda node: node.cache_recalls),
    (names.CACHE_REVOCATIONS, lambda node: node.cache_revocations),
    (names.WATCHERS, lambda node: node.watchers),
    (names.WATCHERS_TOO_SLOW, lambda node: node.watchers_too_slow),
    (names.WATCHERS_COMPACTED, lambda node: node.watchers_compacted),
    (names.WATCH_HISTORY_BYTES, lambda node: node.watch_history_bytes),
    (names.BACKUP_SENT_BYTES, lambda node: node.backup_sent_bytes),
    (names.BACKUP_LAST_SUCCESS, lambda node: node.backup_last_success_ms / 1000),
    (names.BACKUP_INTERVAL, lambda node: node.backup_interval_ms / 1000),
    (names.BACKUP_UNCONFIGURED, lambda node: node.backup_unconfigured),
    (names.BACKUPS_UNDELETED, lambda node: node.backups_undeleted),
    (names.BACKUP_DEADLINE, lambda node: node.backup_deadline_ms / 1000),
    (names.LOG_LINES_LOST, lambda node: node.log_lines_lost),
    (names.AUTH_ENABLED, lambda node: int(node.auth_enabled)),
    (names.AUTH_TABLE_AGE, lambda node: node.auth_table_age_seconds),
    (names.AUDIT_LINES_LOST, lambda node: node.audit_lines_lost),
)

ROLES = ("leader", "follower", "candidate", "pre-candidate", "learner", "stopped")


class NodeCollector:
    """Collects the state of a node for Prometheus. It calls `sample` at each scrape, on the event loop's thread."""

    def __init__(self, sample: Callable[[], NodeSample], *, version: str, build: str, shard_metrics_max: int) -> None:
        self._sample = sample
        self._version = version
        self._build = build
        self._shard_metrics_max = shard_metrics_max

    def describe(self) -> Iterable[MetricFamily]:
        """Returns the metric families without values, so that registering the collector does not sample the node."""
        return [_family(metric) for metric in names.METRICS if metric.kind in _SCRAPED]

    def collect(self) -> Iterator[MetricFamily]:
        """Samples the node and yields its metric families. It omits the per-shard series if the node has more than
        `shard_metrics_max` replicas.
        """
        node = self._sample()
        build = _family(names.BUILD_INFO)
        build.add_metric([self._version, platform.python_version(), self._build], 1)
        yield build
        for metric, read in _NODE_METRICS:
            family = _family(metric)
            family.add_metric([], read(node))
            yield family
        replicas = _family(names.NODE_REPLICAS)
        for role in ROLES:
            replicas.add_metric([role], sum(sample.role == role for sample in node.shards if sample.owns_slots))
        yield replicas
        for metric, shards in (
            (names.SHARDS_WITHOUT_QUORUM, node.shards_without_quorum),
            (names.SHARDS_UNDER_REPLICATED, node.shards_under_replicated),
        ):
            catalog = shards.count(CATALOG_SHARD)
            yield _labeled_family(metric, {"data": len(shards) - catalog, "catalog": catalog})
        yield _labeled_family(names.READS_SERVED, node.reads_served)
        yield _labeled_family(names.CACHE_REFUSALS, node.cache_refusals)
        yield _labeled_family(names.AUDIT_RECORDS, node.audit_records)
        yield _labeled_family(names.CERTIFICATE_EXPIRY, node.certificate_expiries)
        for peer_metric, read_peer in _PEER_METRICS:
            family = _family(peer_metric)
            for peer in node.peers:
                family.add_metric([peer.peer], read_peer(peer))
            yield family
        for namespace_metric, read_namespace in _NAMESPACE_METRICS:
            family = _family(namespace_metric)
            for name, namespace in node.namespaces.items():
                family.add_metric([name], read_namespace(namespace))
            yield family
        # With very many shards only the node's sums are exported, because every series costs Prometheus memory.
        if len(node.shards) <= self._shard_metrics_max:
            for shard_metric, read_shard in _SHARD_METRICS:
                family = _family(shard_metric)
                for shard in node.shards:
                    family.add_metric([str(shard.shard)], read_shard(shard))
                yield family


_SCRAPED = (MetricKind.SCRAPED_GAUGE, MetricKind.SCRAPED_COUNTER)


def _family(metric: Metric) -> GaugeMetricFamily | CounterMetricFamily:
    """Returns an empty Prometheus gauge or counter family for a metric that is read at scrape time."""
    assert metric.kind in _SCRAPED, metric
    if metric.kind is MetricKind.SCRAPED_GAUGE:
        return GaugeMetricFamily(metric.name, metric.help, labels=metric.labels)
    return CounterMetricFamily(metric.name, metric.help, labels=metric.labels)


def _labeled_family(metric: Metric, values: Mapping[str, float]) -> GaugeMetricFamily | CounterMetricFamily:
    """Returns the Prometheus family of a metric with one label, with a series for each label value in `values`."""
    family = _family(metric)
    for label in values:
        family.add_metric([label], values[label])
    return family


def new_registry(*, process: bool = True) -> CollectorRegistry:
    """Returns a Prometheus registry. `process` adds memory, CPU time, open files and garbage collections."""
    registry = CollectorRegistry(auto_describe=False)
    if process:
        ProcessCollector(registry=registry)
        GCCollector(registry=registry)
    return registry


def render(registry: CollectorRegistry, accept: str = "") -> tuple[str, bytes]:
    """Returns the content type and body of `/metrics`, as OpenMetrics if the `accept` header asks for that."""
    encode, content_type = choose_encoder(accept)
    return content_type, encode(registry)
