"""A replica's state on disk: its database, its checkpoint, and the snapshots that it sends and receives.

The *live state* is the database that the replica serves from. The checkpoint is one commit of that same database.

- `store`: `StateStore`, which opens, closes and replaces a replica's state, and builds the next seven parts. Start here.
- `checkpoints`: takes checkpoints, and explains why they survive a power cut.
- `verification`: verifies the state before it is opened and while it serves.
- `commit_repair`: runs the functions of `record_repair` in the background, and writes the repairs.
- `page_usage`: measures the used, retained and reusable pages of the database.
- `state_copies`: opens the streams for snapshots and backups, and makes and receives temporary copies.
- `database`: the open database, and its retained checkpoint.
- `state_directory`: loads and replaces the manifest, and numbers and deletes the databases.
- `tasks`: runs the background work of all these.
- `verification_pass`: the progress of a verification, which can continue in a newer checkpoint.
- `engine`: the interfaces that a storage engine implements for the store.
- `manifest`: the small file that says which commit is the checkpoint.
- `snapshot_file`: writes a snapshot to a temporary file.
- `incoming_snapshot`: writes a snapshot to disk while it arrives.
- `file_check`: compares a database's file on the disk with its pages in the page cache.
- `record_repair`: plans the repair of damaged records in place, and finds copies for other replicas.
- `commit_stream`: reads a retained commit as a snapshot or a backup stream.
"""
