"""Runs the commands of one slot atomically.

The leader runs the commands in memory, on the keys of its own state machine. It proposes the changes of all commands
that waited for a slot as one commit, on the condition that the keys which they read are unchanged.

- `executor`: runs leader calls in batches, and runs them again after a conflict.
- `batch`: which calls commit together.
- `commit_builder`: turns their changes into a commit, in parts if it is large.
- `running_call`: the progress of one leader call through its commands.
- `field_expirer`: removes the expired fields of hashes, by leader calls of its own.
"""
