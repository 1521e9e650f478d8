"""Load and latency for the console: each node records windows of 5 s, and the node that serves the console combines
them.

Rules of this file:
- A node keeps ten minutes in memory, so a page that is opened after an incident still shows it.
- Windows of different nodes are matched by their age, because wall clocks may differ.
- Rates are summed over the nodes. Percentiles cannot be summed, so the cluster's is that of its slowest node.
"""

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, zip_longest
from typing import TypeVar

from msgspec import Struct, structs

from raftcache.clock import NS_PER_SECOND
from raftcache.ids import ReplicaId
from raftcache.node.admin.peer_client import PeerClient
from raftcache.node.node import Node
from raftcache.server.http.console.cluster import Document
from raftcache.shard.routing.hot_keys import KeySampler, NamespacedKey
from raftcache.shard.rpc.declaration import Rpc
from raftcache.statemachine.model.long_keys import PLAIN_KEY_BYTES_MAX
from raftcache.statemachine.model.slots import slot_in
from raftcache.telemetry.metrics import Metrics

WINDOW_SECONDS = 5
WINDOWS_MAX = 120
HOT_KEYS_MAX = 10

LoadHistory = dict[str, list[float | None]]
"""Time series by name, with one value for each window, newest first. None means that a window had no samples."""

_Counted = TypeVar("_Counted")
_RATE = "operations_per_second"


class NodeLoad(Struct):
    """One node's report to the web console: its load in the latest window of 5 s, and the history of earlier windows."""

    node: dict[str, float | None] = {}
    """The node's request rate, latencies and CPU use by name. It is empty before the first window has ended."""
    shards: list[tuple[int, float]] = []
    """`(shard, requests per second)` for each replica that got requests."""
    hot_keys: list[tuple[int, bytes, float]] = []
    """`(namespace, key, operations per second)` for the most used keys."""
    history: LoadHistory = {}


CONSOLE_LOAD = Rpc(79, None, NodeLoad, timeout_ms=1500)
"""The RPC that returns the receiver's load for the web console."""


class LoadRecorder:
    """Records this node's request rate, latencies, CPU use and hot keys in windows of 5 s, and reports them to the node
    that serves the console.
    """

    def __init__(self, node: Node, metrics: Metrics, sampler: KeySampler) -> None:
        self._node = node
        self._metrics = metrics
        self._sampler = sampler
        # The counters when the present window began.
        self._began_ns = node.clock.monotonic_ns()
        self._cpu_ns = node.env.cpu_ns()
        self._offered: dict[ReplicaId, int] = {}
        self._buckets: dict[str, list[int]] = {}
        self._history: dict[str, deque[float | None]] = {}
        self._latest = NodeLoad()
        node.env.rpc.serve(CONSOLE_LOAD, self._report)

    def end_window(self) -> None:
        """Ends the current window and adds it to the history. Call it every `WINDOW_SECONDS`. If the process was
        paused, the mean is recorded for every window that the pause covered.
        """
        now_ns, cpu_ns = self._node.clock.monotonic_ns(), self._node.env.cpu_ns()
        seconds = (now_ns - self._began_ns) / NS_PER_SECOND
        windows = min(round(seconds / WINDOW_SECONDS), WINDOWS_MAX)
        if not windows:
            return
        operations, hot = self._sampler.end_window()
        point = {_RATE: round(operations / seconds, 1), **self._latencies()}
        for name, value in point.items():
            self._history.setdefault(name, deque(maxlen=WINDOWS_MAX)).extendleft([value] * windows)
        self._latest = NodeLoad(
            node=point | {"cpu_cores": round((cpu_ns - self._cpu_ns) / (now_ns - self._began_ns), 3)},
            shards=self._shard_rates(seconds),
            hot_keys=[(namespace, key, count / seconds) for (namespace, key), count in hot.items()],
        )
        self._began_ns, self._cpu_ns = now_ns, cpu_ns

    def _latencies(self) -> dict[str, float | None]:
        """Returns the p50 and p99 in milliseconds of gets, puts, fsyncs and event-loop lag since the previous call."""
        metrics = self._metrics
        histograms = {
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
        before, self._offered = self._offered, {number: each.requests_received for number, each in replicas.items()}
        counts = ((each.shard, each.requests_received - before.get(number, 0)) for number, each in replicas.items())
        return [(shard, count / seconds) for shard, count in counts if count > 0]

    def _report(self, _: None) -> NodeLoad:
        """Serves the RPC with which the web console asks for this node's load: returns the latest window's figures and
        the history of earlier ones.
        """
        return structs.replace(self._latest, history={name: list(values) for name, values in self._history.items()})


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
    """Returns the document of /api/v1/load: hot keys, rates and latencies of all nodes that respond. Its keys are
    bytes, which JSON cannot encode, so it must pass `with_key_names` before anybody sees it.

    Raises: `Unavailable` if the node belongs to no cluster; `UnsupportedVersion`.
    """
    reports = await PeerClient(node).call_all(node.require_engine().metadata.nodes, CONSOLE_LOAD, None)
    shards: defaultdict[int, float] = defaultdict(float)
    keys: defaultdict[NamespacedKey, float] = defaultdict(float)
    for report in reports.values():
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
        "shards": [{"shard": shard, "requests_per_second": rate} for shard, rate in _busiest_first(shards)],
        "nodes": [{"node": str(node_id), **report.node} for node_id, report in sorted(reports.items()) if report.node],
        "history": merge_histories([report.history for report in reports.values()]),
    }


def with_key_names(document: Document, is_visible: Callable[[str, bytes], bool]) -> Document:
    """Returns a console document with its hot keys, if it has any, as one viewer may see them: as text if
    `is_visible(namespace, key)`, and otherwise as None. For a key of a dropped namespace, `is_visible` gets "" as the
    namespace.
    """
    if "hot_keys" not in document:
        return document
    hot_keys = [
        each | {"key": _key_name(each["key"]) if is_visible(each["namespace"] or "", each["key"]) else None}
        for each in document["hot_keys"]
    ]
    return document | {"hot_keys": hot_keys}


def merge_histories(histories: Sequence[LoadHistory]) -> LoadHistory:
    """Merges the nodes' histories into the cluster's, window by window. Rates are summed, and latencies take the
    maximum.
    """
    cluster: LoadHistory = {}
    for name in sorted({name for history in histories for name in history}):
        windows = zip_longest(*(history.get(name, ()) for history in histories))
        known = ([value for value in window if value is not None] for window in windows)
        cluster[name] = [round(sum(values), 1) if name == _RATE else max(values, default=None) for values in known]
    return cluster


def _key_name(key: bytes) -> str:
    """Returns the stored key of a hot key as text.
    Of a long key only the beginning is known, followed by an ellipsis.
    """
    return printable(key[:PLAIN_KEY_BYTES_MAX]) + ("…" if len(key) > PLAIN_KEY_BYTES_MAX else "")


def printable(key: bytes) -> str:
    """Returns a key as text. Backslashes, bytes that are not UTF-8, and control characters, which could disguise a key,
    become `\\xNN`.
    """
    return "".join(
        each if each.isprintable() and each != "\\" else _escape(each) for each in key.decode(errors="surrogateescape")
    )


def _escape(character: str) -> str:
    """Returns the UTF-8 bytes of a character as hexadecimal escapes, to show an unprintable part of a key."""
    return "".join(f"\\x{byte:02x}" for byte in character.encode(errors="surrogateescape"))


def _busiest_first(rates: Mapping[_Counted, float]) -> list[tuple[_Counted, float]]:
    """Returns the (item, rate) pairs with the highest rate first, each rounded to one decimal."""
    return [(each, round(rate, 1)) for each, rate in sorted(rates.items(), key=lambda item: -item[1])]
