"""Load and latency for the console: each node records windows of 5 s, and the node that serves the console combines
them.

Rules of this file:
- The nodes keep ten minutes (`load_history`), so a page that is opened after an incident still shows it.
- Each node subtracts its own counters, so a restart or a new leader causes no false peak.
- Rates are summed over the nodes. Percentiles cannot be summed, so the cluster's is that of its slowest node.
- Every replica records its shard's keys, so the loss of a node does not look like a loss of keys.
"""

from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate, zip_longest
from typing import Generic, TypeVar

from raftcache.clock import NS_PER_SECOND
from raftcache.model.ids import CATALOG_SHARD, NodeId, ReplicaId
from raftcache.node.admin.model import NODE_LOAD, LoadHistory, NodeLoad
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.node.status import disk_used_bytes
from raftcache.server.http.console.cluster import Document, is_connecting
from raftcache.server.http.console.load_history import WINDOW_SECONDS, WINDOWS_MAX, LoadReplicator, fill_gaps
from raftcache.server.http.console.text import abbreviated
from raftcache.shard.routing.hot_keys import KeySampler, NamespacedKey
from raftcache.shard.state.headroom import key_room_bytes, room_in_files
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.model.slots import SLOT_COUNT, slot_in
from raftcache.telemetry.metrics import Metrics

HOT_KEYS_MAX = 10
NAMESPACE_WINDOWS = 12
"""The number of time windows over which a namespace's rates are averaged. They span a minute, so that even a rarely
used namespace has a hit ratio.
"""

_Counted = TypeVar("_Counted")
_RATE = "operations_per_second"
_KEYS = "keys/"
"""The series `keys/SHARD/SLOTS` of a node's history counts the keys of a shard that has this many slots."""
_ACTIVITIES = ("hits", "misses", "evictions", "expirations")


class WindowedCounts(Generic[_Counted]):
    """Records the increase of a set of counters in each of the last `windows_max` time windows."""

    def __init__(self, windows_max: int) -> None:
        self._totals = Counter[_Counted]()
        self._windows: deque[tuple[float, Counter[_Counted]]] = deque(maxlen=windows_max)

    def end_window(self, totals: Mapping[_Counted, int], seconds: float) -> Counter[_Counted]:
        """Ends a window that has lasted `seconds`, with the counters now at `totals`. Returns their increase in it."""
        before, self._totals = self._totals, Counter(totals)
        increase = self._totals - before
        self._windows.append((seconds, increase))
        return increase

    def increase(self) -> Counter[_Counted]:
        """Returns how much each counter has increased in all kept windows together."""
        total = Counter[_Counted]()
        for _, increase in self._windows:
            total.update(increase)
        return total

    def latest_rates(self) -> dict[_Counted, float]:
        """Returns the increase per second of each counter in the latest window."""
        if not self._windows:
            return {}
        seconds, increase = self._windows[-1]
        return {counted: count / seconds for counted, count in increase.items()}

    def rates(self) -> dict[_Counted, float]:
        """Returns the mean increase per second of each counter in the kept windows."""
        seconds = sum(each for each, _ in self._windows)
        return {counted: count / seconds for counted, count in self.increase().items()}


class LoadRecorder:
    """Records this node's load in windows, and reports it for the console and `raftcache cluster top`."""

    def __init__(self, node: Node, metrics: Metrics, sampler: KeySampler, memory_used: Callable[[], int]) -> None:
        """Starts the first window. `memory_used` returns the bytes of memory that the process uses."""
        self._memory_used = memory_used
        self._node = node
        self._metrics = metrics
        self._sampler = sampler
        # The counters when the present window began.
        self._began_ns = node.clock.monotonic_ns()
        self._cpu_ns = node.env.cpu_ns()
        self._operations = WindowedCounts[str](1)
        self._errors = WindowedCounts[tuple[str, str]](WINDOWS_MAX)
        self._activity = WindowedCounts[tuple[int, str]](NAMESPACE_WINDOWS)
        self._requests_received: dict[ReplicaId, int] = {}
        self._buckets: dict[str, list[int]] = {}
        self.history = LoadReplicator(node)
        self._latest = NodeLoad()
        node.env.rpc.serve(NODE_LOAD, self._report)

    def end_window(self) -> None:
        """Ends the current window and adds it to the history. Call it every `WINDOW_SECONDS`. If a pause of the process
        has skipped windows, each of them gets the mean load since the last call.
        """
        now_ns, cpu_ns = self._node.clock.monotonic_ns(), self._node.env.cpu_ns()
        seconds = (now_ns - self._began_ns) / NS_PER_SECOND
        windows = min(round(seconds / WINDOW_SECONDS), WINDOWS_MAX)
        if not windows:
            return
        _, hot = self._sampler.end_window()
        engine = self._node.engine
        point = {
            **self._rates(seconds),
            **self._latencies(),
            "disk_used_bytes": disk_used_bytes(engine) if engine else 0,
        }
        self.history.add({name: [value] * windows for name, value in (point | self._count_keys()).items()})
        self._latest = NodeLoad(
            figures=point
            | self._resources()
            | {"cpu_cores": round((cpu_ns - self._cpu_ns) / (now_ns - self._began_ns), 3)},
            shards=self._shard_rates(seconds),
            namespaces=[(*counted, rate) for counted, rate in self._activity.latest_rates().items()],
            room_in_files=room_in_files(engine.registry) if engine else [],
            hot_keys=[(namespace, key, count / seconds) for (namespace, key), count in hot.items()],
        )
        self._began_ns, self._cpu_ns = now_ns, cpu_ns

    def _count_keys(self) -> dict[str, int]:
        """Returns the keys of each open replica, by the name of its series in the history."""
        replicas = self._node.engine.replicas.values() if self._node.engine is not None else ()
        counts = {}
        for each in replicas:
            if (
                each.machine
                and each.is_open
                and each.shard != CATALOG_SHARD
                and not (each.stopped or each.is_replaying)
            ):
                slots = sum(hi - lo for lo, hi in each.machine.ranges)
                counts[f"{_KEYS}{each.shard}/{slots}"] = each.machine.namespaces.total_usage().keys
        return counts

    def _rates(self, seconds: float) -> dict[str, float]:
        """Returns this node's rates per second, by name, over the `seconds` since the previous call."""
        counts = dict.fromkeys(_ACTIVITIES, 0)
        activity = self._node.env.activity.by_namespace
        # Reads of the cluster metadata are counted too, in a namespace that is not listed.
        listed = self._node.engine.metadata.namespaces.by_name.values() if self._node.engine is not None else ()
        used = [each.number for each in listed if each.number in activity]
        totals = {(number, what): getattr(activity[number], what) for number in used for what in _ACTIVITIES}
        for (_, what), count in self._activity.end_window(totals, seconds).items():
            counts[what] += count
        counts["operations"] = self._operations.end_window(self._metrics.operations(), seconds).total()
        counts["errors"] = self._errors.end_window(self._metrics.errors(), seconds).total()
        return {f"{what}_per_second": round(count / seconds, 2) for what, count in counts.items()}

    def _resources(self) -> dict[str, float]:
        """Returns this node's number of client connections, its used and free memory, and its free disk space."""
        env, engine = self._node.env, self._node.engine
        return {
            "connections": self._metrics.count_connections(),
            "memory_used_bytes": self._memory_used(),
            "memory_free_bytes": env.memory_free(),
            "disk_free_bytes": env.disk_free(),
            "disk_room_bytes": key_room_bytes(env, engine.registry, log_bytes=engine.log.wal.log_bytes)
            if engine
            else 0,
        }

    def _latencies(self) -> dict[str, float | None]:
        """Returns the p50 and p99 in milliseconds of requests, gets, puts, fsyncs and loop lag since the last call."""
        metrics = self._metrics
        histograms = {
            "request": metrics.request_seconds(),
            "get": metrics.rpc_seconds("Get", "redis.get"),
            "put": metrics.rpc_seconds("Put", "redis.set"),
            "fsync": metrics.wal_fsync_seconds,
            "loop_lag": metrics.loop_lag,
        }
        latencies = {}
        for name, histogram in histograms.items():
            window = [
                now - then for now, then in zip_longest(histogram.counts, self._buckets.get(name, ()), fillvalue=0)
            ]
            self._buckets[name] = histogram.counts.copy()
            for percent in (50, 99):
                latencies[f"{name}_p{percent}_ms"] = percentile_ms(histogram.bounds, window, percent)
        return latencies

    def _shard_rates(self, seconds: float) -> list[tuple[int, float]]:
        """Returns (shard, requests per second) for each local replica that got requests in the last `seconds`."""
        replicas = self._node.engine.replicas if self._node.engine is not None else {}
        before, self._requests_received = (
            self._requests_received,
            {number: each.requests_received for number, each in replicas.items()},
        )
        counts = ((each.shard, each.requests_received - before.get(number, 0)) for number, each in replicas.items())
        return [(shard, count / seconds) for shard, count in counts if count > 0]

    def _report(self, with_details: bool) -> NodeLoad:
        """Returns this node's load for the RPC `NODE_LOAD`. `with_details` adds what only the console shows."""
        if not with_details:
            return replace(self._latest, hot_keys=[])
        return replace(
            _with_history(self._latest, self.history.own()),
            absent_histories=self.history.absent(),
            namespaces_last_minute=[(*counted, rate) for counted, rate in self._activity.rates().items()],
            errors=[(*kind, count) for kind, count in self._errors.increase().items()],
        )


def _with_history(load: NodeLoad, series: LoadHistory) -> NodeLoad:
    """Returns `load` with the series of a node's history, divided into its `history` and its `key_history`."""
    key_history = []
    for name, values in series.items():
        if name.startswith(_KEYS):
            shard, slots = map(int, name.removeprefix(_KEYS).split("/"))
            key_history.append((shard, slots, [None if value is None else int(value) for value in values]))
    history = {name: values for name, values in series.items() if not name.startswith(_KEYS)}
    return replace(load, history=history, key_history=key_history)


def percentile_ms(bounds: Sequence[float], counts: Sequence[int], percent: int) -> float | None:
    """Returns a percentile in milliseconds from a histogram with bucket `bounds` in seconds, or None if it is empty. It
    interpolates linearly within a bucket, as Prometheus does.
    """
    totals = list(accumulate(counts))
    if not any(totals):
        return None
    rank = totals[-1] * percent / 100
    at = bisect_left(totals, rank)
    lo, hi = (0.0, *bounds, bounds[-1])[at : at + 2]
    return round(1000 * (hi - (hi - lo) * (totals[at] - rank) / counts[at]), 3)


async def fetch_cluster_load(node: Node) -> Document:
    """Returns the document of /api/v1/load: hot keys, rates and latencies of all nodes that respond. The hot keys are
    bytes, which JSON cannot encode, so pass the document through `with_key_names` before serving it.

    Raises: `Unavailable` if the node belongs to no cluster; `UnsupportedVersion`.
    """
    members = node.require_engine().metadata.nodes
    reports = await PeerClient(node).call_all(members, NODE_LOAD, True, retry=is_connecting(node))
    shards: defaultdict[int, float] = defaultdict(float)
    keys: defaultdict[NamespacedKey, float] = defaultdict(float)
    activity: defaultdict[tuple[int, str], float] = defaultdict(float)
    errors = Counter[tuple[str, str]]()
    for report in reports.values():
        for namespace, what, rate in report.namespaces_last_minute:
            activity[namespace, what] += rate
        for method, code, count in report.errors:
            errors[method, code] += count
        for shard, rate in report.shards:
            shards[shard] += rate
        for namespace, key, rate in report.hot_keys:
            keys[namespace, key] += rate
    engine = node.require_engine()
    namespaces = {each.number: name for name, each in engine.metadata.namespaces.by_name.items()}
    return {
        "window_seconds": WINDOW_SECONDS,
        "hot_keys": [
            {
                "key": key,
                "namespace": namespaces.get(namespace),
                "shard": engine.owner(slot_in(namespace, key)),
                _RATE: rate,
            }
            for (namespace, key), rate in _busiest_first(keys)[:HOT_KEYS_MAX]
        ],
        "namespaces": [
            {"name": name, **{f"{what}_per_second": round(activity[number, what], 3) for what in _ACTIVITIES}}
            for number, name in namespaces.items()
        ],
        "errors": [{"method": method, "code": code, "count": count} for (method, code), count in errors.most_common()],
        "shards": [{"shard": shard, "requests_per_second": rate} for shard, rate in _busiest_first(shards)],
        "nodes": [
            {"node": str(node_id), **report.figures} for node_id, report in sorted(reports.items()) if report.figures
        ],
        "history": _cluster_history(reports),
    }


def _cluster_history(reports: Mapping[NodeId, NodeLoad]) -> LoadHistory:
    """Returns the cluster's history. Each node counts once, by its own report and the copies that others have of it."""
    histories = {node: report.history for node, report in reports.items()}
    copies = [
        (node, _with_history(NodeLoad(), series))
        for report in reports.values()
        for node, series in report.absent_histories.items()
    ]
    for node, copy in copies:
        histories[node] = fill_gaps(histories.get(node, {}), copy.history)
    keys = total_keys([*reports.values(), *(copy for _, copy in copies)])
    return merge_histories(list(histories.values())) | {"keys": keys}


def with_key_names(document: Document, is_visible: Callable[[str, bytes], bool]) -> Document:
    """Returns the document of /api/v1/load for one viewer. Each hot key is converted to text if `is_visible(namespace,
    key)`, and otherwise replaced by None. For a key of a dropped namespace, `namespace` is "".
    """
    hot_keys = [
        each
        | {
            "key": abbreviated(each["key"], PLAIN_KEY_BYTES_MAX)
            if is_visible(each["namespace"] or "", each["key"])
            else None
        }
        for each in document["hot_keys"]
    ]
    return document | {"hot_keys": hot_keys}


def merge_histories(histories: Sequence[LoadHistory]) -> LoadHistory:
    """Merges the nodes' histories into the cluster's, window by window."""
    cluster: LoadHistory = {}
    for name in sorted({name for history in histories for name in history}):
        windows = zip_longest(*(history.get(name, ()) for history in histories))
        known = ([value for value in window if value is not None] for window in windows)
        is_rate = name.endswith("_per_second")
        cluster[name] = [round(sum(values), 2) if is_rate else max(values, default=None) for values in known]
    return cluster


def total_keys(reports: Iterable[NodeLoad]) -> list[float | None]:
    """Returns the cluster's keys in each window, or None where the reported shards do not have each slot once."""
    shards: dict[tuple[int, int], list[int | None]] = {}
    for report in reports:
        for shard, slots, counts in report.key_history:
            known = shards.setdefault((shard, slots), counts)
            if None in known or len(known) < len(counts):
                shards[shard, slots] = [
                    other if count is None else count for count, other in zip_longest(known, counts)
                ]
    totals: list[float | None] = []
    for window in zip_longest(*shards.values()):
        covered = sum(slots for (_, slots), count in zip(shards, window, strict=True) if count is not None)
        totals.append(sum(filter(None, window)) if covered == SLOT_COUNT else None)
    return totals


def _busiest_first(rates: Mapping[_Counted, float]) -> list[tuple[_Counted, float]]:
    return [(each, round(rate, 1)) for each, rate in sorted(rates.items(), key=lambda item: -item[1])]
