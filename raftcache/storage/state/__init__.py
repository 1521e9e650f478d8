"""A replica's state on disk: its live state, its checkpoints, and the snapshots that it sends and receives.

The *live state* is the database that the replica serves from. A *checkpoint* is a verified, durable copy of it at one
log index. A *snapshot* is a checkpoint on its way to another replica.

- `store`: `StateStore`, which opens, checkpoints, sends and installs a replica's state. Start here.
- `engine`: the interfaces that a storage engine implements for the store.
- `checkpoints`: writes, lists, reads and prunes the checkpoint directories.
- `checkpoint_file`: the header and digest of a checkpoint.
- `checkpoint_result`: the outcomes of making or receiving a checkpoint.
- `checkpoint_check`: the scrub of a checkpoint's files.
- `incoming_snapshot`: writes a received snapshot to disk.
- `clean_marker`: the file that lets a live state be reused after a clean shutdown.
"""
