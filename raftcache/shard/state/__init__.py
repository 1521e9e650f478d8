"""Moves the state of a node's replicas to disk and to other nodes.

    apply ──► memtable ──flush──► LMDB ──retain, sync──► checkpoint ──stream──► snapshot on another replica

LMDB is committed without a sync, so after a crash a replica goes back to its checkpoint, and replays the log from
there.

- `subsystem`: puts these modules together. It names their RPCs and timers.
- `flusher`: writes memtables to LMDB in short slices, and watches how full each state is.
- `checkpoints`: decides when to take a checkpoint.
- `log_compaction`: compacts the log behind a checkpoint, and keeps the node's shared log within its target.
- `log_retention`: keeps the log entries that an absent voter has missed.
- `checkpoint_space`: pauses a replica before its next checkpoint would no longer fit on the disk.
- `commit_space`: rejects a large commit whose data would not fit on the disks.
- `compaction`: replaces a database whose file is mostly unused by a compact copy.
- `repacking`: frees the half-empty pages that scattered deletes leave, when the disk is nearly full.
- `index_maintenance`: stores the Merkle trees that are still in memory, and builds and trims the expiry indexes.
- `snapshots`: streams checkpoints to followers that need them, and installs received ones.
- `interrupted_snapshots`: retains a snapshot whose transfer has broken, so that it can be resumed.
- `snapshot_space`: finds room for a received snapshot, if need be by discarding the old state.
- `headroom`: says how much disk space should stay free for splits and compactions, and how much is left for keys.
- `backups`: retains the states that a backup reads.
- `write_pacer`: slows writes that would fill the disk before a snapshot or a backup is sent.
"""
