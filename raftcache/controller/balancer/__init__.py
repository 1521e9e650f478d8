"""Rebuilds the replicas of dead nodes, and spreads replicas and leaders evenly over the nodes and failure domains.

    LoadReporter (each node) ──► ClusterStats ──► ClusterView ──► plan ──► replica moves, submitted as jobs
                                                       ▲            └────► preferred leaders
                                           cluster metadata, job history

- `balancer`: runs these rounds on the catalog's leader. Everything between the reports and the write is pure.
- `load_reports`: what each node reports about its load, disk space and health.
- `cluster_stats`: the health of nodes and the load of shards, accumulated from the reports.
- `cluster_view`: the planner's input and its decisions, as plain data.
- `convert`: builds that input from the cluster metadata, and applies the decisions to it.
- `planner`: decides which replicas and leaders to move.
- `split_policy`: decides which shard the cluster splits by itself, and where.
- `auto_split`: gathers what that decision needs, and submits the split.
- `score`: the one number by which the planner compares the load of nodes.

Design:

- The balancer can do nothing that an operator cannot, so a wrong decision costs a copy of a replica and never a quorum.
- It converges. Its goals have a fixed order, no step undoes a more urgent one, and a step must gain more than noise
  could undo.
- It distrusts its own view. Its statistics last for one term of the catalog, and it rebuilds a replica only if the
  shard's leader has lost contact with it too.
- It yields to operators. Balancing waits while they change the cluster, and leaves alone the shards whose replicas they
  placed.
- It shares the event loop. `plan` is a generator, which runs in slices of a few milliseconds.
"""
