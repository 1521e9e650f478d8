"""Divides each namespace's limits over the shards. It runs on the catalog's leader.

An allocation is what one shard gets: the settings of all namespaces, and its share of each limit. A shard's leader
also proposes one when the namespaces change (`NamespaceSync`), but only the allocator moves quota between shards.

    ask all nodes ──► usage reports of the shards' leaders ──► `SetNamespaces` to each shard whose allocation must change

Rules of this file:
- an allocation replaces exactly the one that was reported, and never one from a later term of the catalog. So old
  reports and deposed leaders do no harm;
- quota moves between shards only when every shard has confirmed the last allocation that was sent to it in this term,
  so that none is in flight. While a shard is unreachable no quota moves, but new settings still reach the other shards;
- a changed limit is divided again at once. It holds as soon as all shards have their new shares;
- the limits of a pinned namespace are not divided. Every shard is given all of them, since only one can hold its keys;
- a cluster without limits to divide sends nothing once its shards are up to date.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftcache.clock import NS_PER_MS
from raftcache.controller.quota_shares import QuotaClaim, ideal_shares, next_shares, scaled_share
from raftcache.errors import RaftCacheError
from raftcache.model.ids import NodeId, ShardId
from raftcache.shard.cache.namespace_usage import (
    ReplicaNamespaceUsage,
    ReplicaUsageReport,
    newest_by_shard,
    node_usage,
    read_reports,
)
from raftcache.shard.env import Env
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.request import CallbackSink, ReplySink, Request
from raftcache.shard.rpc.messages import NAMESPACE_USAGE, NamespaceUsageReport
from raftcache.statemachine.model.slots import SHARD_WIDE, SlotRanges, is_pinned
from raftcache.statemachine.operations import SetNamespaces
from raftcache.statemachine.tables.namespaces import (
    UNLIMITED,
    Eviction,
    Namespace,
    NamespaceStats,
    NamespaceTotals,
    QuotaAllocation,
    QuotaShare,
)

ROUND_TICKS: Final = 3
"""The number of ticks between two rounds of quota allocation. Moving quota to another shard takes two rounds: one to
lower a share, one to raise the other.
"""
HOLDINGS_PER_TICK: Final = 64
"""A holding is a pair of a shard and a namespace. The pause between two rounds of quota allocation grows by one tick
for this many holdings, which keeps the allocator's share of CPU time constant. With the default tick, moving quota
therefore takes about `0.6 s + 0.2 s * shards * namespaces / 64`.
"""
HOLDINGS_PER_STEP: Final = 1024
"""The allocator lets the event loop run after it has computed about this many quota shares, one for each shard and
namespace. It pauses only between namespaces.
"""
SHARDS_PER_STEP: Final = 128
"""The number of shards whose allocations are compared and sent in one event-loop iteration."""
RPC_TIMEOUT_NS: Final = 1_000 * NS_PER_MS


@dataclass(slots=True, eq=False)
class UsageRound:
    """One round in which the quota allocator asks all nodes how much of each namespace their shards use."""

    awaited: set[NodeId]
    """The nodes that have neither responded nor timed out yet."""
    reports: list[ReplicaUsageReport]
    shards: int
    """The number of shards that owned slots when the round began. A complete round has that many reports."""
    allocating: bool = False
    """Whether the allocator has begun to compute allocations. The round then accepts no more reports."""


class QuotaAllocator:
    """Sends each shard its allocation, which is its shares of the namespaces' limits, during one `term` of the catalog.
    Each round collects usage reports from all nodes, and computes new allocations from them.
    """

    def __init__(
        self, env: Env, registry: ReplicaRegistry, submit: Callable[[Sequence[Request], ReplySink], None], term: int
    ) -> None:
        self._env = env
        self._registry = registry
        self._submit = submit
        self._term = term
        self._sent: dict[ShardId, int] = {}
        """For each shard, the highest sequence number of the allocations that were sent to it in this term."""
        self._in_flight: set[ShardId] = set()
        """The shards for which a `SetNamespaces` proposal has not completed yet."""
        self._round: UsageRound | None = None
        self._timers = env.timers
        self._next_round_tick = 0
        self._seen_epoch = 0
        """The epoch of the cluster metadata at the last tick."""
        self._seen_inputs: tuple[int, Sequence[ShardId]] = 0, ()
        """The epoch of the list of namespaces, and the owner of each slot, at the last tick."""
        self._idle = False
        """Whether there is nothing to do until the cluster metadata changes."""

    def stop(self) -> None:
        """Abandons the round in progress, so that responses that arrive later change nothing."""
        self._round = None

    def tick(self) -> None:
        metadata = self._registry.metadata
        if metadata.epoch != self._seen_epoch:
            self._seen_epoch, self._idle = metadata.epoch, not metadata.namespaces.epoch
            # Moving replicas change the metadata several times a second, which must not shorten the pause.
            if (inputs := (metadata.namespaces.epoch, self._registry.slot_owners())) != self._seen_inputs:
                self._seen_inputs, self._next_round_tick = inputs, 0
        if not self._idle and self._round is None and self._timers.now >= self._next_round_tick:
            holdings = len(metadata.shards) * len(metadata.namespaces.by_name)
            self._next_round_tick = self._timers.now + ROUND_TICKS + holdings // HOLDINGS_PER_TICK
            self._begin_round()

    def _begin_round(self) -> None:
        """Asks all nodes for the namespace usage of the shards that they lead."""
        registry, clock = self._registry, self._env.clock
        others = sorted(node for node in registry.metadata.nodes if node != registry.node)
        own = read_reports(node_usage(self._env, registry, leaders_only=True))
        round_ = self._round = UsageRound(set(others), own, len(registry.owners))
        deadline_ns = clock.monotonic_ns() + RPC_TIMEOUT_NS
        for node in others:
            on_reply = partial(self._on_reply, round_, node)
            self._env.rpc.call(node, NAMESPACE_USAGE, True, on_reply, deadline_ns)
        self._maybe_end_round(round_)

    def _on_reply(self, round_: UsageRound, node: NodeId, usage: NamespaceUsageReport | RaftCacheError) -> None:
        """Adds a node's reports to the round. An error counts as a response without reports."""
        round_.awaited.discard(node)
        if not isinstance(usage, RaftCacheError):
            try:
                round_.reports += read_reports(usage)
            except ValueError as error:
                self._env.observer.event("bad_request_from_node", from_node=node, error=repr(error))
        self._maybe_end_round(round_)

    def _maybe_end_round(self, round_: UsageRound) -> None:
        """Ends the round and allocates quota, once all shards have reported or all nodes have responded."""
        if round_ is not self._round or round_.allocating or (round_.awaited and len(round_.reports) < round_.shards):
            return
        slots: dict[ShardId, SlotRanges] = dict(self._registry.owners)
        reports = newest_by_shard([report for report in round_.reports if report.shard in slots])
        if len(reports) == len(slots) or not round_.awaited:
            round_.allocating = True
            self._take_step(round_, self._allocate(slots, reports))

    def _take_step(self, round_: UsageRound, steps: Iterator[bool]) -> None:
        """Runs the round's computation, `steps`, up to its next pause, and schedules the rest. The round ends only
        after the last step, so that no reports are collected while allocations are still being sent.
        """
        if round_ is not self._round:
            return
        if next(steps, False):
            self._env.scheduler.call_soon(partial(self._take_step, round_, steps))
        else:
            self._round = None

    def _allocate(self, slots: dict[ShardId, SlotRanges], reports: dict[ShardId, ReplicaUsageReport]) -> Iterator[bool]:
        """Computes new allocations, and sends those that have changed.

        It yields True wherever the event loop should run. Reports may become stale meanwhile. That is safe, because a
        shard accepts a new allocation only if it still has the one that it reported.
        """
        listed = self._registry.metadata.namespaces
        # A shard's leader may have added allocations of its own since the last one that was sent.
        confirmed = {
            shard
            for shard, report in reports.items()
            if shard in self._sent
            and report.allocation.stamp[0] == self._term
            and report.allocation.stamp[1] >= self._sent[shard]
            and report.allocation.epoch == listed.epoch
        }
        settled = len(confirmed) == len(slots)
        self._idle = settled and not any(
            each.is_limited() and not is_pinned(each.number) for each in listed.by_name.values()
        )
        division = _QuotaDivision(slots, reports, settled=settled)
        by_namespace: list[list[QuotaShare]] = []
        for namespace in listed.by_name.values():
            by_namespace.append(division.shares_of(namespace))
            if len(by_namespace) % max(1, HOLDINGS_PER_STEP // max(1, len(slots))) == 0:
                yield True
        for position, shard in enumerate(slots):
            if position and position % SHARDS_PER_STEP == 0:
                yield True
            if shard in reports and shard not in self._in_flight:
                old, shares = reports[shard].allocation, tuple([each[position] for each in by_namespace])
                if shard not in confirmed or shares != old.shares:
                    stamp = self._term, old.stamp[1] + 1
                    self._send(shard, listed.allocation(stamp, shares))

    def _send(self, shard: ShardId, allocation: QuotaAllocation) -> None:
        """Proposes an allocation to a shard. The result is ignored, because the next round's report shows it."""
        self._sent[shard] = max(allocation.stamp[1], self._sent.get(shard, 0))
        self._in_flight.add(shard)
        deadline_ns = self._env.clock.monotonic_ns() + self._env.settings.limits.leader_timeout_ns
        request = Request(None, SetNamespaces(allocation), SHARD_WIDE, deadline_ns, shard=shard)
        self._submit([request], CallbackSink(lambda _: self._in_flight.discard(shard)))


class _QuotaDivision:
    """Computes every shard's share of a namespace's limits from one round of usage reports.

    All lists have one item per shard, in the order of `slots`. `settled` says that every shard has confirmed its last
    allocation.
    """

    def __init__(
        self, slots: dict[ShardId, SlotRanges], reports: dict[ShardId, ReplicaUsageReport], *, settled: bool
    ) -> None:
        self._ranges = list(slots.values())
        self._slots = [sum([hi - lo for lo, hi in ranges]) for ranges in self._ranges]
        self._holdings = [reports[shard].namespaces if shard in reports else {} for shard in slots]
        self._complete = len(reports) == len(slots)
        self._settled = settled

    def shares_of(self, namespace: Namespace) -> list[QuotaShare]:
        """Returns each shard's share of the namespace's byte limit and key limit."""
        if is_pinned(namespace.number):
            return [QuotaShare(namespace, namespace.bytes_max, namespace.keys_max)] * len(self._slots)
        nothing = ReplicaNamespaceUsage(QuotaShare(Namespace()), NamespaceTotals(0, 0, NamespaceStats()), 0, 0)
        held = [holdings.get(namespace.number, nothing) for holdings in self._holdings]
        pairs, evicts = list(zip(self._slots, held, strict=True)), namespace.eviction is not Eviction.NONE
        of_bytes = self._divide(
            namespace.bytes_max,
            [each.share.namespace.bytes_max for each in held],
            [
                QuotaClaim(
                    slots, of.share.bytes_max, of.totals.record_bytes, of.wanted_bytes, of.totals.stats.exhausted
                )
                for slots, of in pairs
            ],
            evicts=evicts,
        )
        of_keys = self._divide(
            namespace.keys_max,
            [each.share.namespace.keys_max for each in held],
            [
                QuotaClaim(slots, of.share.keys_max, of.totals.keys, of.wanted_keys, of.totals.stats.exhausted)
                for slots, of in pairs
            ],
            evicts=evicts,
        )
        return [QuotaShare(namespace, size, count) for size, count in zip(of_bytes, of_keys, strict=True)]

    def _divide(self, limit: int, known: list[int], claims: list[QuotaClaim], *, evicts: bool) -> list[int]:
        """Returns each shard's share of `limit`. `known` has the limit that each shard was last told."""
        if limit == UNLIMITED:
            return [UNLIMITED] * len(claims)
        if self._settled:
            return next_shares(limit, claims, evicts=evicts)
        is_new = set(known) == {UNLIMITED} and not any(claim.used for claim in claims)
        if self._complete and limit not in known and not is_new:
            return ideal_shares(limit, claims, evicts=evicts)
        return [
            scaled_share(limit, ranges, old_limit=old, old_share=claim.share)
            for ranges, old, claim in zip(self._ranges, known, claims, strict=True)
        ]
