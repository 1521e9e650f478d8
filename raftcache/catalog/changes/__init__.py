"""Pure functions that begin, advance and cancel changes of the cluster. Most take the cluster metadata and return a new
version.

A job is the record of a change that an operator or the balancer wants. The catalog's leader turns it into one
membership change per affected shard, and each shard's leader carries its change out:

    operator, balancer ──submit_job──► queued ──advance_jobs──► a change in each shard ──its leader──► history

- `job_submit`: validates and records a new job, and cancels a job.
- `job_steps`: decides the next step of every open job.
- `node_replacement`: submits the job that moves all replicas of a node to its successor.
- `disk_space`: checks that the replicas of a job fit on the disks that are to receive them.
- `rolling_restart`: records the progress of a rolling restart or upgrade.
- `steps`: the actions that a shard's leader can take for its change.
- `membership`: adds, removes and moves replicas, by learners and joint consensus.
- `split`: records the stages of a shard split.
- `split_placement`: chooses the nodes of the two shards that a split creates.
- `replica_count`: takes a shard to the cluster's number of voters, by adding or removing several at once.

Design:

- Submitting, cancelling and every step run inside the catalog's compare-and-swap. So concurrent operators are ordered,
  and a new leader of the catalog has nothing to recover.
- A job for a whole node stores no list of moves. Each step looks at what the node still holds and chooses targets then,
  because a stored plan would be wrong as soon as a target failed.
- A cancel is a request. The Raft group's log decides whether it came in time, and the job ends accordingly.
- A drained node still votes. If it wins an election it transfers the leadership again, so a drain never costs a quorum.
- A restore and a rolling restart need files and processes outside the cluster. Their commands drive them, and record
  the progress in their job.

A new kind of membership change needs a class in `catalog.shard_change`, a module like `membership` that begins it and
decides its next step, a case in `Reconciler._next_step`, and a job spec that asks for it.
"""
