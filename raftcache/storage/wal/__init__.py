"""The write-ahead log (WAL). All replicas of a node share it, so one fdatasync makes all their writes durable.

     000000000000000a.wal              000000000000000b.wal                000000000000000c.wal
    [header|opening|batch|...|batch]  [header|opening|batch|batch|0 0 0]  [header|0 0 0 0 0 0 0]
                                                           ▲     ▲         the spare
                                                   watermark     end

The WAL is a sequence of preallocated *segment* files. Each write appends a checksummed *batch* of records. The
*watermark* is the highest position that is known to be synced. An invalid batch before it is damage. One after it is
normally a *torn tail*: an unfinished write that recovery cuts off.

If damage takes entries from a replica's log, the intact entries behind the gap are its *remnants*. The position where
the log really ended is its *floor*, and the replica votes as if its log still reached it.

- `wal`: `Wal`, the interface for the rest of the node. Start here.
- `replica_log`: the in-memory index of one replica's entries, and the cache of recent entries.
- `hard_state`: the two files with each replica's term and vote.
- `commit_hints`: the last known commit index of each replica.
- `segmented_log`: appends batches to segments, and manages their disk space.
- `segment`: creates and opens one segment file.
- `format`: the bytes of segments, batches and records.
- `recovery`: replays the segments at startup, and tells a torn tail from damage.
- `salvage`: recovers what is left of a damaged WAL.
- `segment_check`: the scrub of a segment.
- `inspection`: reads a WAL without changing it, for offline tools.
"""
