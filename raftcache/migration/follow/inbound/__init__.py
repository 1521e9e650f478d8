"""`raftcache import redis://... --follow`: copies a running Redis, and then applies its writes until it is stopped.

The follower connects to Redis as a replica does. It loads Redis' snapshot, and then replays its *replication stream*: the
commands that have changed Redis since. It needs only the cluster's client ports.

    Redis ──► ReplicationLink ──► Spool ──► Replayer ──► Destination ──► BatchWriter ──► cluster
              (its own thread)                 │              ▲
                                               └► DeadlineIndex

- `follower`: the command, and the checks before it exits with 0.
- `replayer`: queues the keys of the snapshot and the commands of the stream for the cluster.
- `normalization`: rewrites both as short commands in a few standard forms.
- `deadlines`: keeps the cluster from expiring a key while Redis may still renew it.
- `destination`: checks, seals, empties and swaps the cluster's databases.
- `batches`: applies commands to one database exactly once.
- `replication`: receives the snapshot and the stream, and reconnects.
- `spool`: keeps the stream on disk until it is applied.

Imports point down this list.
"""
