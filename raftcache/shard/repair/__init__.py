"""Finds damaged data on a running node, and repairs it from intact copies.

- `subsystem`: puts these modules together. It names their RPCs and timers.
- `scrub`: rereads all stored data at a bounded rate, to find damage early.
- `checkpoint_verification`: verifies the checkpoint of a running replica, after its start and for the scrub.
- `log_repair`: copies what is still needed out of damaged segments of the write-ahead log, and deletes them.
- `log_refill`: fetches the entries that a damaged log has lost from the other replicas, even without a leader. It
  also copies the log of a replica without a state to one that can lead.
- `consistency_check`: compares the state hashes of a shard's replicas, and rebuilds a replica that differs.
- `record_repair`: fetches single damaged records from other replicas.
- `record_recomputation`: computes a record from the log, if no replica has stored an intact copy of it.
- `state_repair`: verifies the state of a running replica, and repairs it from the best copy that the node has.
- `recovery_progress`: what a node is still doing after its start, and how long that will take.
- `slot_diff`: finds out in which slots replicas differ, for diagnosis.

A replica whose log has lost entries keeps a *vote floor*: the term and index that its log had reached. While its log
ends below that floor, the log is *incomplete*: the replica does not campaign, and votes as if it still had those
entries. Intact entries behind the gap are its *remnants*. The log is complete again when a checkpoint covers the gap,
when a leader refills it like that of any follower, or through `log_refill`.
"""
