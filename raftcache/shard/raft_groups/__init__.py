"""Runs many Raft groups on one node. All of their replicas share one write-ahead log, and one fdatasync covers them
all.

Which replicas there are:
- `registry`: the replicas on this node, and the known owner and leader of every slot.
- `ready_queue`: the replicas that have work to do.
- `lifecycle`: opens, creates, rebuilds and destroys replicas.
- `state_verification`: verifies the checkpoints of opened replicas before they are used.
- `bootstrap`: writes the initial state of a new shard.
- `replica_gc`: confirms that a replica has left its group before its files are deleted.
- `quiesce`: stops the ticks of idle groups.
- `coalesced_heartbeats`: the one message per pair of nodes that replaces the heartbeats of quiesced groups.

The shared log:
- `log_writer`: group commit, with one write and one fdatasync for all replicas.
- `log_reserve`: what is still written when the log is full.
- `log_latency`: measures whether the disk is slow or hangs.
- `space_guard`: refuses writes when the disk or the memory is full.

Who leads:
- `leader_transfer`: moves leaderships to preferred replicas, and away from unhealthy or stopping nodes.
- `peer_health`: polls the other nodes for their free space and log latency.
- `election_events`: tells operators why a leader changed.

Raft elects any replica, and would leave one node leading every shard after a restart. So each shard has a *preferred*
leader, the first replica that the cluster metadata lists, and leaders transfer to it one shard at a time.

Raft does not notice a bad disk, because heartbeats need none. So a node whose disk is full, slow or hanging transfers
its leaderships away, and does not campaign while it hangs. With a full disk or memory it refuses writes, and goes on
reading and voting. All of this ends by itself when the disk recovers.
"""
