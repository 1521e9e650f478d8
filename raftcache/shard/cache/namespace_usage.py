"""What a node tells of the namespaces of its replicas (`KIND_NAMESPACES`): for the division of limits, and for statistics."""

import json
from dataclasses import dataclass
from typing import Any, Final

from raftcache.clock import Clock
from raftcache.ids import ShardId
from raftcache.shard.raft_groups.registry import Places
from raftcache.statemachine.tables.namespaces import Allotment, Namespaces, Share, read_allotment

WANTED_FOR_MS: Final = 10_000
"""Room is kept for a refused write for so long: its client may try again."""


@dataclass(slots=True)
class Holding:
    """One namespace at one replica; see `Usage` and `Activity`."""

    share: Share
    used_bytes: int = 0
    keys: int = 0
    hits: int = 0
    misses: int = 0
    evictions: int = 0
    expirations: int = 0
    wanted_bytes: int = 0
    wanted_keys: int = 0
    exhausted: int = 0


@dataclass(slots=True)
class Report:
    """Of one replica."""

    shard: ShardId
    applied_index: int
    allotment: Allotment
    holdings: dict[int, Holding]
    """By the namespace's number."""


def write_reports(places: Places, clock: Clock, payload: bytes) -> dict[str, Any]:
    """The answer: the epoch of this node's list, and its replicas that own slots, or only the `leaders` among them."""
    leaders_only, now_ns = json.loads(payload)["leaders"], clock.monotonic_ns()
    reports = []
    for replica in places.replicas.values():
        machine = replica.machine
        if machine is not None and machine.ranges and not replica.stopped and (replica.leads or not leaders_only):
            namespaces, now_ms = machine.namespaces, replica.time.now_ms(now_ns)
            rows = [_row(namespaces, number, now_ms) for number in namespaces.shares]
            reports.append([replica.shard, machine.applied_index, namespaces.allotment.encode().hex(), rows])
    return {"epoch": places.directory.namespaces.epoch, "reports": reports}


def _row(namespaces: Namespaces, number: int, now_ms: int) -> list[int]:
    used, of = namespaces.usage(number), namespaces.activity[number]
    wanted = [of.wanted_bytes, of.wanted_keys] if now_ms - of.wanted_ms < WANTED_FOR_MS else [0, 0]
    return [used.record_bytes, used.keys, of.hits, of.misses, of.evictions, of.expirations, *wanted, int(of.exhausted)]


def read_reports(document: dict[str, Any]) -> list[Report]:
    """The inverse of `write_reports`. Raises: `ValueError`, `KeyError`, `TypeError`, `struct.error`."""
    reports = []
    for shard, applied_index, encoded, rows in document["reports"]:
        allotment, _ = read_allotment(bytes.fromhex(encoded), 0)
        pairs = zip(allotment.shares, rows, strict=True)
        holdings = {share.namespace.number: Holding(share, *map(int, row)) for share, row in pairs}
        reports.append(Report(ShardId(int(shard)), int(applied_index), allotment, holdings))
    return reports


def newest_by_shard(reports: list[Report]) -> dict[ShardId, Report]:
    """Of each shard the report of the replica that has applied most."""
    return {report.shard: report for report in sorted(reports, key=lambda report: report.applied_index)}
