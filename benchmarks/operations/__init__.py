"""Programs that each measure a repair or an operator's task.

- `backup`: the speed of save and restore, and their effect on clients.
- `console`: the cost of hot-key sampling and of the web console.
- `decommission`: the duration of a drain and a decommission.
- `events`: the cost of many elections to the event journal.
- `large_cluster`: what hundreds of nodes and thousands of shards cost each node.
- `log_repair`: what clients notice of a damaged log.
- `planner`: the moves and the CPU time of healing and balancing in a large cluster.
- `refill`: how long the replacement of a lost node takes to catch up.
- `rolling_restart`: what clients notice of a rolling restart.
- `scrub`: the CPU time of the scrub and the consistency check.
- `slow_disk`: what clients notice of a leader's slow disk.
- `slowed_node`: a node whose syncs can be slowed down, for that benchmark.
- `split`: what clients notice of a shard split, and what three more nodes bring.
"""
