"""Records each replica's changes of role and leader, and emits the events that tell operators about them.

Only the winner and a leader that steps down give a reason, so each election is explained once.

Caveat: a leader steps down silently. The engine notices at its next message or campaign, up to two election timeouts
later.
"""

from raftcache.raft.ready import RaftRole
from raftcache.shard.observer import Observer
from raftcache.shard.raft_groups.registry import ReplicaRegistry
from raftcache.shard.replica.replica import Replica


def on_role_change(replica: Replica, registry: ReplicaRegistry, observer: Observer, now_ns: int) -> None:
    """Records the replica's new role, and emits `leader_elected` or `leader_stepped_down` if one of them applies."""
    raft, election = replica.raft, replica.election
    if raft.role is RaftRole.CANDIDATE:
        # Thesis §3.10: a leader transfer skips the pre-vote.
        election.by_transfer = election.role is RaftRole.FOLLOWER
        election.campaigns += 1
    elif raft.role is RaftRole.LEADER:
        observer.event(
            "leader_elected", shard=replica.shard, term=raft.term, reason=_election_reason(replica, registry)
        )
    elif election.role is RaftRole.LEADER and raft.term == raft.log.last_term and not raft.leader:
        # A successor would have brought a new term, or its first entry and its name.
        reason = "no majority responded" if raft.promotable() else "its replica can no longer lead"
        observer.event("leader_stepped_down", shard=replica.shard, term=raft.term, reason=reason)
    election.role, election.role_since_ns = raft.role, now_ns


def on_leader_change(replica: Replica, observer: Observer) -> None:
    """Records that the replica sees another leader, or none, and emits `leader_changed`."""
    raft, election = replica.raft, replica.election
    election.previous_leader = election.leader or election.previous_leader
    election.leader = raft.leader
    election.leader_changes += 1
    observer.event("leader_changed", shard=replica.shard, term=raft.term, leader=raft.leader)


def _election_reason(replica: Replica, registry: ReplicaRegistry) -> str:
    """Returns a phrase for operators that says why the replica has just been elected."""
    if len(replica.raft.configuration.voters) == 1:
        return "it is the only voter"
    if not replica.election.previous_leader:
        return "this replica has not heard from a leader since it started"
    if replica.election.previous_leader == replica.replica_id:
        return "it had stepped down, and has a majority again"
    before = registry.node_name_of(replica.election.previous_leader)
    return (
        f"{before} transferred its leadership"
        if replica.election.by_transfer
        else f"the leader on {before} stopped responding"
    )
