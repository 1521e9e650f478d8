"""Everything that a node keeps on disk.

The write-ahead log and the checkpoints are the source of truth. A replica's *live state* is the LMDB database that it
serves from. Its checkpoint is one synced commit of that database, to which it returns after a crash.
`docs/explanation/storage.md` gives the overview.

- `data_directory`: locks the node's data directory, and holds its identity and address book.
- `boot_ids`: a random id for each start, by which peers detect a stale copy of a data directory.
- `peer_progress`: how far the disks of other nodes are known to be, for the same purpose.
- `quarantine`: keeps the old files when a node has to start over with a new identity.
- `lmdb`: the storage engine of the live state.
- `state`: a replica's live state and checkpoints, and the sending and receiving of snapshots.
- `backup`: the format of backups, and their storage in a directory or an object store.
- `wal`: the write-ahead log that all replicas of a node share, with their terms and votes.
- `fs`: the file system interface, and helpers for small files and background work.

Imports point down this list.
"""
