"""Emits the events that tell operators why a shard's leader changed. Only the winner and a leader that steps down
report, so each election appears once.

Caveat: a leader steps down silently. The engine notices at its next message or campaign, up to two election timeouts
later.
"""

from raftcache.raft.messages import Role
from raftcache.shard.observer import Observer
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica


def report_role_change(replica: Replica, registry: ReplicaRegistry, observer: Observer) -> None:
    """Emits `leader_elected` or `leader_stepped_down`, with the reason, if the replica's change of role calls for one.
    Call it before the new role is recorded.
    """
    raft = replica.raft
    if raft.role is Role.CANDIDATE:
        # Thesis §3.10: a leader transfer skips the pre-vote.
        replica.called_to_lead = replica.known_role is Role.FOLLOWER
    elif raft.role is Role.LEADER:
        observer.event(
            "leader_elected", shard=replica.shard, term=raft.term, reason=_election_reason(replica, registry)
        )
    elif replica.known_role is Role.LEADER and raft.term == raft.log.last_term and not raft.leader:
        # A successor would have brought a new term, or its first entry and its name.
        reason = "no majority answered" if raft.promotable() else "its replica cannot lead any more"
        observer.event("leader_stepped_down", shard=replica.shard, term=raft.term, reason=reason)


def _election_reason(replica: Replica, registry: ReplicaRegistry) -> str:
    """Returns a phrase for operators that says why the replica has just been elected."""
    if len(replica.raft.configuration.voters) == 1:
        return "it is the only voter"
    if not replica.last_leader:
        return "no leader was heard since this replica started"
    if replica.last_leader == replica.replica_id:
        return "it had stepped down, and has a majority again"
    before = registry.node_name_of(replica.last_leader)
    return f"{before} handed over" if replica.called_to_lead else f"the leader on {before} fell silent"
