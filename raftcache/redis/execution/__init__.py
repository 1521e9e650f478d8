"""Runs the commands of one slot atomically.

The leader runs the commands in memory, on the keys of its own state machine. It proposes the changes of all commands
that waited for a slot as one commit, on the condition that the keys which they read are unchanged.

- `executor`: takes a batch through its four stages: take calls, run them, commit, respond. Start here.
- `reruns`: every reason for which a call runs again, and what happens then.
- `handoff_coordinator`: makes a push and the pop of the client that it wakes commit together.
- `scheduler`: the queue of each slot, and the order in which batches get the event loop.
- `memory_queue`: the calls that wait for memory.
- `batch`: which calls commit together.
- `overlap`: lets a batch run while earlier ones of its slot commit.
- `commit_builder`: turns the changes of a batch into a commit, in parts if it is large.
- `running_call`: the progress of one leader call through its commands.
- `read_ahead`: requests the pages that a call on cold keys will need.
- `point_reads`: GET, HGET and the other commands that only look something up, which need no view.
- `inline_reader`: runs short reads at the replica of the client's node, without a batch.
- `hash_cache`: keeps the branches of large hashes decoded for those reads.
- `field_expirer`: removes the expired fields of hashes, by leader calls of its own.
"""
