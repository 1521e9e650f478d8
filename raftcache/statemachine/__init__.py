"""The deterministic state machine of one shard: log entries go in, results and stored records come out.

Nothing here does I/O, reads a clock or draws random numbers, so every replica that applies the same log reaches the
same state. A *record* is one stored key-value pair with a checksum. A log entry holds a batch of commands.

- `machine`: `StateMachine`, which applies entries, serves reads and flushes its state. Start here.
- `applier`: applies the commands of an entry in steps, each at most once.
- `stepped_commit`: applies a large Redis commit atomically, in many steps.
- `executor`: checks and executes one command or read.
- `write_back`: writes the changes from memory to the store.
- `expiry_maintenance`: fills, trims and rebuilds the expiry index, a few records at a time.
- `codec`: the binary format of log entries and of forwarded operations.
- `loading`: turns the records of a backup into the commands that load them.
- `recompute`: computes the records that log entries write on top of a damaged state, for a repair.
- `retries`: tells a true retry from another write under the same session stamp.
- `scan`: reads one page of a range scan.
- `scrub`: checks the records of a running replica, a few at a time.
- `split`: reads the records that a split copies, and builds the commands that open its new shards.
- `verification`: checks the records of a checkpoint.
- `collections`: the trees of hashes, sets, lists, sorted sets and streams, as a leader reads and changes them.
- `operations`: one class for each read and write, including expiry and eviction.
- `tables`: the replicated state: keys, leases, sessions, namespaces and the state hash.
- `idempotency`: the table of idempotency keys.
- `indexes`: structures that are derived from the records, such as the expiry index and the eviction policies.
- `merkle`: the Merkle tree over the stored keys, against which every read is verified.
- `model`: plain data types, limits and the format of records.

Imports point down this list.
"""
