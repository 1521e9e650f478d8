"""A replica's state on disk: its database, its checkpoint, and the snapshots that it sends and receives.

The *live state* is the database that the replica serves from. The checkpoint is one commit of that same database.

- `store`: `StateStore`, which verifies, opens, checkpoints and replaces a replica's state. Start here.
- `state_directory`: loads and replaces the manifest, and numbers and deletes the databases.
- `state_copies`: opens the streams for snapshots and backups, and makes and receives temporary copies.
- `tasks`: runs the background work of these three.
- `verification_pass`: the progress of a verification, which can continue in a newer checkpoint.
- `engine`: the interfaces that a storage engine implements for the store.
- `manifest`: the small file that says which commit is the checkpoint.
- `snapshot_file`: writes a snapshot to a temporary file.
- `incoming_snapshot`: writes a snapshot to disk while it arrives.
- `file_check`: compares a database's file on the disk with its pages in the page cache.
- `record_repair`: plans the repair of damaged records in place, and finds copies for other replicas.
- `commit_repair`: runs those functions in the background, and writes the repairs.
- `commit_stream`: reads a retained commit as a snapshot or a backup stream.
"""
