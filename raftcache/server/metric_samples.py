"""Reads the current values of a node's metrics off the engine when Prometheus scrapes it."""

from raftcache.clock import NS_PER_SECOND
from raftcache.model.ids import NO_REPLICA
from raftcache.node.engine import Engine
from raftcache.node.node import Node
from raftcache.node.status import ROLE_NAMES, disk_used_bytes
from raftcache.shard.activity import ActivityCounters
from raftcache.shard.replica.replica import Replica
from raftcache.shard.state.headroom import lacking_headroom
from raftcache.statemachine.machine import StateMachine
from raftcache.statemachine.model.lease_records import LEASES, LOCKS
from raftcache.statemachine.tables.namespaces import UNLIMITED
from raftcache.storage.state.engine import StateLost
from raftcache.telemetry.samples import NamespaceSample, NodeSample, PeerSample, ShardSample
from raftcache.transport.network import PeerNetwork
from raftcache.transport.outbound import LinkState


def sample_node(node: Node, network: PeerNetwork, disk_free_bytes: int) -> NodeSample:
    """Returns the node's current gauges and counters. Outside a cluster, only the free disk space is set."""
    engine = node.engine
    if engine is None:
        return NodeSample(disk_free_bytes=disk_free_bytes)
    reads, caches = engine.pending.read_counts, engine.caching.client_caches
    machines = [each.machine for each in engine.replicas.values() if each.machine is not None]
    replicas = [_sample_replica(replica) for replica in engine.replicas.values()]
    replicas += [ShardSample(absent.shard, "stopped", False, 0, 0, 0, 0) for absent in engine.lifecycle.absent.values()]
    for sample in replicas:
        sample.owns_slots = sample.shard in engine.registry.owners
    return NodeSample(
        shards=replicas,
        namespaces=_sample_namespaces(engine, node.env.activity),
        peers=_sample_peers(network),
        disk_free_bytes=disk_free_bytes,
        disk_used_bytes=disk_used_bytes(engine),
        disk_lacking_bytes=lacking_headroom(node.env, engine.registry)[0],
        disk_full=bool(engine.core.space_guard.disk_low),
        memory_full=bool(engine.core.space_guard.memory_low),
        eviction_stalls=engine.caching.evictions.stalls,
        disk_reads=node.env.prefetcher.reads,
        disk_read_bytes=node.env.prefetcher.read_bytes,
        disk_read_wait_seconds=node.env.prefetcher.busy_ns / NS_PER_SECOND,
        loop_major_faults=node.env.prefetcher.major_faults(),
        wal_bytes=engine.log.wal.log_bytes,
        memtable_bytes=sum(each.write_back.unstored_bytes for each in machines),
        in_flight_requests=len(engine.pending),
        in_flight_bytes=engine.pending.bytes.total,
        cache_clients=len(caches.clients),
        cache_copies=caches.totals.copies,
        cache_slots=sum(len(leader.slots.recorded | leader.slots.inherited) for leader in caches.leaders.values()),
        cache_recalls=caches.totals.recalls,
        cache_revocations=caches.totals.revocations,
        cache_refusals=dict(caches.totals.refusals),
        watchers=len(engine.core.watches.watchers),
        watchers_too_slow=engine.core.watches.too_slow,
        watchers_compacted=engine.core.watches.compacted,
        watch_history_bytes=engine.core.watches.histories.held_bytes,
        backup_sent_bytes=engine.storage.backups.sent_bytes,
        backup_last_success_ms=engine.metadata.backup_status.last_success_ms,
        backup_interval_ms=engine.metadata.backup_status.interval_ms,
        backup_unconfigured=not engine.metadata.backup_status.expected_since_ms,
        backups_undeleted=engine.metadata.backup_status.undeleted,
        backup_deadline_ms=engine.metadata.backup_status.deadline_ms,
        replicas_quiesced=len(engine.replicas) - len(engine.registry.active),
        leases=_count_keys_on_leaders(engine, LEASES),
        locks=_count_keys_on_leaders(engine, LOCKS),
        lock_waits=len(engine.router.lock_waits),
        cluster_shards=len(engine.registry.owners),
        shards_without_quorum=engine.registry.shards_without_quorum(),
        shards_under_replicated=engine.registry.under_replicated_shards(),
        jobs_open=len(engine.metadata.open_jobs()),
        jobs_stalled=len(engine.topology.controller.stalled_jobs()),
        reads_served={"leader": reads.by_leader, "follower": reads.by_follower, "stale": reads.stale},
        reads_redirected=reads.redirected,
        forwarded=engine.router.forwarded,
        overloaded=engine.router.overloaded,
        idempotency_bytes=max((each.table.idempotency.index.used_bytes for each in machines), default=0),
    )


def _sample_replica(replica: Replica) -> ShardSample:
    raft = replica.raft
    lags = [raft.last_index - raft.progress[peer].match for peer in raft.configuration.voters if peer in raft.progress]
    role = ROLE_NAMES[raft.role]
    if replica.replica_id in raft.configuration.learners:
        role = "learner"
    try:
        retained_bytes = replica.state.pages.retained_bytes()
    except StateLost:
        retained_bytes = 0  # The replica meets the same error at its next tick, and is rebuilt.
    return ShardSample(
        shard=replica.shard,
        role="stopped" if replica.stopped else role,
        has_leader=raft.leader != NO_REPLICA and not replica.stopped,
        log_incomplete=raft.log_incomplete,
        verifying=replica.is_verifying and not replica.stopped,
        state_lost=replica.has_lost_state,
        retained_bytes=retained_bytes,
        term=raft.term,
        commit_index=raft.commit,
        applied_index=raft.applied,
        last_index=raft.last_index,
        leader_changes=replica.election.leader_changes,
        elections=replica.election.campaigns,
        proposals_applied=replica.commands_applied,
        proposals_failed=replica.writes.failed,
        proposals_pending=len(replica.writes),
        follower_lag_entries=max(lags, default=0) if replica.is_leader else 0,
        records=replica.machine.key_count if replica.machine is not None else 0,
        state_bytes=replica.space.state_bytes,
        full=bool(replica.space.local_refusal),
    )


def _sample_namespaces(engine: Engine, activity: ActivityCounters) -> dict[str, NamespaceSample]:
    """Returns each namespace's sample by name. Its size covers only the shards that this node leads."""
    led = _led_machines(engine)
    samples, space = {}, engine.caching.space_limiter.own_report()
    for name, namespace in engine.metadata.namespaces.by_name.items():
        used, counted = [each.namespaces.usage(namespace.number) for each in led], activity.of(namespace.number)
        samples[name] = NamespaceSample(
            used_bytes=sum(each.record_bytes for each in used),
            keys=sum(each.keys for each in used),
            hits=counted.hits,
            misses=counted.misses,
            evictions=counted.evictions,
            expirations=counted.expirations,
            bytes_max=namespace.bytes_max if namespace.bytes_max < UNLIMITED else 0,
            keys_max=namespace.keys_max if namespace.keys_max < UNLIMITED else 0,
            space_limited=space is not None and namespace.number in space.reached,
            eviction_sampled=space is not None and namespace.number in space.sampled,
        )
    return samples


def _sample_peers(network: PeerNetwork) -> list[PeerSample]:
    return [
        PeerSample(
            peer=str(status.node),
            connected=status.state is LinkState.UP,
            round_trip_seconds=status.round_trip_ns / NS_PER_SECOND,
            send_failures=status.traffic.messages_dropped,
            queue_bytes=status.queued_bytes,
            sent_bytes=status.traffic.bytes_sent,
            received_bytes=status.traffic.bytes_received,
        )
        for status in network.status()
    ]


def _count_keys_on_leaders(engine: Engine, namespace: int) -> int:
    """Returns the number of keys in `namespace`, summed over the open shards that this node leads."""
    return sum(machine.keys_in(namespace) for machine in _led_machines(engine))


def _led_machines(engine: Engine) -> list[StateMachine]:
    """Returns the state machines of the open shards that this node leads."""
    return [each.machine for each in engine.replicas.values() if each.machine and each.is_leader and each.is_open]
