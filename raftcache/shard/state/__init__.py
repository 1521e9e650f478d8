"""Moves the state of a node's replicas to disk and to other nodes.

    apply ──► memtable ──flush──► LMDB ──copy, verify──► checkpoint ──send──► snapshot on another replica

LMDB is committed without a sync, so the live state is not trusted after a crash; it is rebuilt from checkpoint and log.

- `flusher`: writes memtables to LMDB in short slices, and watches how full each state is.
- `checkpoints`: decides when to take a checkpoint, and compacts the log behind it.
- `snapshots`: sends checkpoints to followers that need them, and installs received ones.
- `backups`: makes and holds the copies of states that a backup reads.
"""
