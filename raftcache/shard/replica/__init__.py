"""One replica of a shard, and the reads and writes that wait on it. Nothing here knows of other replicas on the node,
or does I/O.

- `replica`: `Replica`, which ties a Raft core to its log and its state machine, and applies committed entries.
- `bookkeeping`: the records in which other components note things about a replica.
- `writes`: batches writes into log entries, and replies when they are applied.
- `write_gates`: the reasons for which a leader holds writes back before they enter the log.
- `postponed_writes`: the writes that wait for a latch or for their namespace's turn, while others pass them.
- `log_share`: limits the bytes and the time that one namespace takes of a log that it shares with others.
- `batch_results`: matches the results of a log entry to its requests.
- `reads`: linearizable reads by read index, and stale reads.
- `in_flight_limit`: how many entries or read-index rounds may be in flight.
- `parked_reads`: the reads that wait for the disk.
- `staleness`: how far a replica may be behind its leader, which a stale read reports as its age.
- `shard_clock`: the replica's estimate of the shard's time, by which keys expire.
- `pending_requests`: gives every request on the node exactly one reply, by its deadline.
- `slot_sampler`: samples the slots of requests, so that a split can halve the load.
- `tracing`: the tracing spans of requests and log entries.
"""
